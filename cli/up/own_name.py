"""Find the name of a node that joins by token and has no `--name`: its host's, or a numbered one if that is taken.

The run is asked once. The answer is stored in the node's output folder, so that the node keeps its name and its files.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import sys
from pathlib import Path

from adpsgd_node.config import runtime_dir
from adpsgd_node.daemon.config.credentials import credentials_of
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.control.admin import hold_name
from adpsgd_node.daemon.membership.membership_io import JOIN_TIMEOUT_S, summarize_error
from adpsgd_node.daemon.membership.resolve import SeedResolver
from adpsgd_node.errors import HandshakeError, JoinError, NameInUseError, TransportError, WireError
from adpsgd_node.ids import Address, valid_name
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.net.transport import Method, Transport
from adpsgd_node.settings.seed import parse_seed
from adpsgd_node.text import printable, read_text
from adpsgd_node.wire.node_name import decode_node_name, encode_node_name

NAME_FILE = "name"
"""Holds the host's name, and after a blank the node's."""
MAX_FILE_BYTES = 1024
ASK_AGAIN_S = 1.0


def own_name(config: NodeConfig) -> str:
    """Return the name under which this node joins; `config.name` is the host's. Raises `JoinError`."""
    folders = [config.output] if config.output is not None else sorted(config.folder.parent.glob("*"))
    for name in filter(None, (_stored_name(folder, config.name) for folder in folders)):
        with contextlib.suppress(NameInUseError):  # that node is running, so this is a further one
            hold_name(runtime_dir(), config.run, name).close()
            return name
    name = asyncio.run(_ask_run(config))
    folder = config.output or config.folder.with_name(name)
    with contextlib.suppress(OSError):  # the node reports a folder that it cannot write to
        folder.mkdir(parents=True, exist_ok=True)
        (folder / NAME_FILE).write_text(f"{config.name} {name}\n")
    return name


def _stored_name(folder: Path, host: str) -> str:
    """Return the name that a node of this host has stored in a folder; empty if none has."""
    try:
        stored_host, name = read_text(folder / NAME_FILE, MAX_FILE_BYTES).split()
    except (OSError, ValueError):
        return ""
    return name if stored_host == host and valid_name(name) else ""


async def _ask_run(config: NodeConfig) -> str:
    """Ask the seeds for a name until one answers."""
    network, loop = config.network, asyncio.get_running_loop()
    transport = GrpcTransport(Address("127.0.0.1:0"), credentials=credentials_of(network, config.name))
    resolver = SeedResolver([parse_seed(seed) for seed in network.seeds], random.Random())
    until, said = loop.time() + (network.join_timeout_s or math.inf), False
    try:
        while True:
            seeds, unresolved = await resolver.resolve() if resolver.needed else (resolver.plain, ())
            failures: list[TransportError | WireError] = []
            for seed in seeds:
                try:
                    return await _ask_seed(transport, seed, config.name)
                except (TransportError, WireError) as error:
                    failures.append(error)
            why = "; ".join([*map("{}: {}".format, seeds, map(summarize_error, failures)), *unresolved])
            if failures and all(isinstance(error, HandshakeError) for error in failures):
                raise JoinError(
                    f"the run does not accept this join token ({printable(why)}). If the run's key was replaced, "
                    "`adpsgd-node invite` prints a new token on a machine of the run"
                )
            advice = "Check that the first machine runs, and that its port is open; --seeds gives another address of it"
            if loop.time() >= until:
                raise JoinError(
                    f"no node of the run has answered within {network.join_timeout_s:g} s (--join-timeout): "
                    f"{printable(why)}. {advice}"
                )
            if not said:
                said = True
                print(f"adpsgd-node: waiting for the run ({printable(why)}). {advice}", file=sys.stderr)
            await asyncio.sleep(ASK_AGAIN_S)
    finally:
        resolver.close()
        await transport.close(grace_s=0.0)


async def _ask_seed(transport: Transport, seed: Address, wanted: str) -> str:
    return decode_node_name(await transport.call(seed, Method.NAME, encode_node_name(wanted), timeout_s=JOIN_TIMEOUT_S))

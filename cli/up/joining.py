"""Turn `--invite` or a join token into ordinary settings. Settings that the user has given stay as they are.

One such setting is the name of a node that joins by token without `--name`. The node gets its host's name, or a
numbered one if that name is taken. The run is asked for the name only once: the answer is stored in the node's output
folder, so that the node keeps its name and its files when it starts again.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import random
import socket
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from adpsgd_node.checkpoint.folders.run_folder import record_of
from adpsgd_node.checkpoint.run_file import RunRecord
from adpsgd_node.config import JOIN_VARIABLE, compose, given_settings, join_text, mapped_address, runtime_dir
from adpsgd_node.daemon.config.credentials import credentials_of, open_files
from adpsgd_node.daemon.config.join_token import MAX_TOKEN_LENGTH, JoinToken, decode_token, has_token
from adpsgd_node.daemon.config.private_folder import KEY_FILE, prepare_key_folder, usual_key_file
from adpsgd_node.daemon.config.settings import DEFAULT_LISTEN, HTTP_PORT_OFFSET, NodeConfig, split_address
from adpsgd_node.daemon.control.admin import hold_name
from adpsgd_node.daemon.control.node_files import record_end
from adpsgd_node.daemon.membership.membership_io import JOIN_TIMEOUT_S, summarize_error
from adpsgd_node.daemon.membership.own_address import is_own_host, without_own_bridges
from adpsgd_node.daemon.membership.resolve import SeedResolver
from adpsgd_node.daemon.problem_advice import MAY_HAVE_FINISHED
from adpsgd_node.errors import (
    ConfigError,
    HandshakeError,
    JoinError,
    NameInUseError,
)
from adpsgd_node.ids import Address, RunId, valid_name
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.net.probe import SILENCE, first_answer, reachable_first
from adpsgd_node.net.tls.run_key import RunKey, new_key, write_keys
from adpsgd_node.net.transport import Method, Transport
from adpsgd_node.settings.address import parse_seed
from adpsgd_node.system.file_sync import write_atomically
from adpsgd_node.text import printable, read_text
from adpsgd_node.wire.membership import decode_node_name, encode_node_name

PORT = split_address("listen", DEFAULT_LISTEN)[1]

Given = dict[str, object]

NAME_FILE = "name"
"""File in the output folder that holds the host's name, a blank, and the node's name."""
MAX_FILE_BYTES = 1024
ASK_AGAIN_S = 1.0


def read_token(text: str, source: str) -> JoinToken:
    """Return the token in a text, or in the file that the text names. Raises `ConfigError`.

    source: `--join`, or the environment variable.
    """
    path = Path(os.path.expanduser(text))
    if not os.path.exists(path):
        if not has_token(text):  # the text may be a token without its beginning, so it is not shown
            raise ConfigError(
                f"{source} is neither a whole join token nor the path of a file that exists: copy the whole line "
                "again; `adpsgd-node invite` prints it on a machine of the run"
            )
        return decode_token(text, source)
    try:
        return decode_token(read_text(path, 4 * MAX_TOKEN_LENGTH), str(path))
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot read the join token in {path}: {getattr(error, 'strerror', error)}") from None


def token_warnings(join: str | None) -> list[str]:
    """Return a warning if other users of this machine can read the join token. join: the value of `--join`."""
    path = Path(os.path.expanduser(join or join_text()))
    if join and not os.path.exists(path):
        return [f"other users of this machine can read the token in --join: give it in {JOIN_VARIABLE} or a file"]
    return [f"{fact}: {fix}" for fact, fix in open_files([path])]


def with_key(file: Path | None, given: Mapping[str, object], token: JoinToken | None) -> Given:
    """Return the options of a node that invites others, or that joins by `token`; write its key file if there is none.

    file: the settings file. Raises `ConfigError`.
    """
    named = given_settings(NodeConfig, file, given)
    if given.get("seeds") == "":  # continues a run from this machine, although its token is still in the environment
        named["seeds"] = ()
    defaults: Given = {"listen": f"0.0.0.0:{PORT}", "key_file": KEY_FILE}
    inviter: tuple[str, ...] = ()
    if token is not None:
        # A file of its own for each run. After `key rotate` it has the new key, and the same command still works.
        defaults |= {**token.settings, "key_file": f"run-{token.keys[0].fingerprint}.key"}
        if "seeds" not in named:
            addresses = without_own_bridges(token.addresses)
            inviter = addresses[:1]  # a further address may be that of this node, from its last start
            defaults["seeds"] = ",".join(asyncio.run(reachable_first([*map(Address, addresses)])))
    if named.get("insecure") or "tls_cert" in named:
        other = "--insecure" if named.get("insecure") else "--tls-cert"
        raise ConfigError(
            f"{'--invite' if token is None else JOIN_VARIABLE} protects the run with a key, so it cannot be used with "
            f"{other}: leave out one of the two"
        )
    output = compose(NodeConfig, file, _with_defaults(given, defaults, named)).folder
    defaults["key_file"] = str(usual_key_file(output, str(defaults["key_file"])))
    if token is None:
        defaults |= _of_held_run(compose(NodeConfig, file, _with_defaults(given, defaults, named)), named)
    options = _with_defaults(given, defaults, named)
    network = compose(NodeConfig, file, options).network
    if not network.advertise and (mapped := mapped_address(split_address("listen", network.listen)[1])):
        options["advertise"] = mapped
    elif (
        token is not None
        and not named.keys() & {"listen", "advertise"}
        and not _has_usual_port(inviter or network.seeds)
    ):
        options["listen"] = "0.0.0.0:0"
    assert network.key_file is not None, "it has a default here"
    _provide_key(network.key_file, (new_key(),) if token is None else token.keys)
    return options


def _with_defaults(given: Mapping[str, object], defaults: Given, named: Given) -> Given:
    return {**given, **{name: value for name, value in defaults.items() if name not in named}}


def _of_held_run(config: NodeConfig, named: Given) -> Given:
    """Return the name and the key with which this machine has trained the run, if it has joined that by a token.

    With another name the node would not find its checkpoints, and with another key the run's tokens would not work.
    """
    found: Given = {}
    record = _record_of(config)
    if "name" not in named and (record is None or config.output is not None):
        for name in _stored_names(config):
            if record := _record_of(replace(config, name=name)):
                found["name"] = name
                break
    if record is None:
        return found
    # The working directory may have been moved. And a stored record may not say which key is the run's.
    keys = [Path(record.key_file), usual_key_file(config.folder, Path(record.key_file).name)]
    if not record.key_file and not Path(KEY_FILE).exists():
        keys = sorted(Path().glob("run-*.key"), key=os.path.getmtime, reverse=True)
    key = next(filter(Path.is_file, keys), None)
    return found if key is None else found | {"key_file": str(key)}


def _record_of(config: NodeConfig) -> RunRecord | None:
    """Return the record of the run that a node has stored, or with `--per-gpu` the node of its first GPU."""
    for folder in (config.folder, (config.output or config.folder.parent) / f"{config.name}-gpu0"):
        if (record := record_of(folder, RunId(config.run))) is not None:
            return record
    return None


def _has_usual_port(seeds: tuple[str, ...]) -> bool:
    """Return whether the usual ports are free for this node, also after a seed on this machine has started again."""
    if any(seed.port == PORT and is_own_host(seed.host) for seed in map(parse_seed, seeds)):
        return False
    try:
        for port in (PORT, PORT + HTTP_PORT_OFFSET):
            socket.create_server(("", port)).close()
    except OSError:
        return False
    return True


def _provide_key(path: Path, keys: tuple[RunKey, ...]) -> None:
    """Write the key file unless it exists."""
    try:
        if not path.exists():
            prepare_key_folder(path)
            write_keys(path, keys, replace=False)
    except ConfigError as error:
        if not path.exists():  # else another node in this folder has written it just now
            raise ConfigError(f"{error}. Give another place for the run's key with --key-file") from None


def own_name(config: NodeConfig) -> str:
    """Return the name under which this node joins; `config.name` is the host's. Raises `JoinError`."""
    for name in _stored_names(config):
        with contextlib.suppress(NameInUseError):  # that node is running, so this is a further one
            hold_name(runtime_dir(), config.run, name).close()
            return name
    try:
        name = asyncio.run(_ask_run(config))
    except JoinError as error:  # there is no daemon yet, which would record this
        record_end(config.run, config.name, error.exit_code, str(error))
        raise
    folder = config.output or config.folder.with_name(name)
    with contextlib.suppress(OSError):  # the node reports a folder that it cannot write to
        folder.mkdir(parents=True, exist_ok=True)
        store_name(folder, config.name, name)
    return name


def store_name(folder: Path, host: str, name: str) -> None:
    """Note that the node of this host has this name and folder. Raises `OSError`."""
    with write_atomically(folder / NAME_FILE) as file:
        file.write(f"{host} {name}\n".encode())


def _stored_names(config: NodeConfig) -> list[str]:
    """Return the names under which nodes of this host have joined the run; `config.name` is the host's."""
    folders = [config.output] if config.output is not None else sorted(config.folder.parent.glob("*"))
    return [name for folder in folders if (name := stored_name(folder, config.name))]


def stored_name(folder: Path, host: str) -> str:
    """Return the name that a node of this host has stored in a folder; empty if none has."""
    stored_host, name = _read_name(folder)
    return name if stored_host == host else ""


def last_host(folder: Path) -> str:
    """Return the host whose node has last stored its name in a folder; empty if none has."""
    return _read_name(folder)[0]


def _read_name(folder: Path) -> tuple[str, str]:
    """Return the host and the node that a folder names; empty texts if its file is missing or damaged."""
    try:
        text = read_text(folder / NAME_FILE, MAX_FILE_BYTES)
        host, name = text.split()
    except (OSError, ValueError):
        return "", ""
    return (host, name) if text.endswith("\n") and valid_name(name) else ("", "")


async def _ask_run(config: NodeConfig) -> str:
    """Ask the seeds for a name until one answers."""
    network, loop = config.network, asyncio.get_running_loop()
    transport = GrpcTransport(Address("127.0.0.1:0"), credentials=credentials_of(network, config.name))
    resolver = SeedResolver([parse_seed(seed) for seed in network.seeds], random.Random())
    until, said = loop.time() + (network.join_timeout_s or math.inf), False
    try:
        while True:
            seeds, unresolved = await resolver.resolve() if resolver.needed else (resolver.plain, ())
            name, failures = await first_answer(seeds, lambda seed: _ask_seed(transport, seed, config.name))
            if name:
                return name
            why = "; ".join([*map("{}: {}".format, seeds, map(summarize_error, failures)), *unresolved])
            if failures and all(isinstance(error, HandshakeError) for error in failures):
                raise JoinError(
                    f"the run does not accept this join token ({printable(why)}). If the run's key was replaced, "
                    "`adpsgd-node invite` prints a new token on a machine of the run"
                )
            advice = "Check that the first machine runs, and that its port is open; --seeds gives another address of it"
            if SILENCE in why:
                advice = "--seeds gives another address of the first machine"
            advice += f". {MAY_HAVE_FINISHED}"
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

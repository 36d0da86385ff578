"""Choose the name and the folder with which a machine of a new host name continues the run on its volume.

A node's name and folder follow its host's name, which a launcher changes whenever it replaces the machine. So a node
without a folder of its own takes the name and the folder of a stopped node, and is then that node's next start.
"""

from __future__ import annotations

import asyncio
import random
import re
from dataclasses import dataclass
from pathlib import Path

from adpsgd_cli.up.joining import store_name, stored_name
from adpsgd_node.checkpoint.lock import has_locks, lock_file
from adpsgd_node.checkpoint.run_folder import RunFolder, read_folder
from adpsgd_node.daemon.config.credentials import credentials_of
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.membership.resolve import SeedResolver
from adpsgd_node.daemon.run.other_start import ask_without_joining
from adpsgd_node.errors import ConfigError, TransportError, WireError
from adpsgd_node.ids import Address, valid_name
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.settings.address import parse_seed
from adpsgd_node.system.shared_locks import are_locks_shared
from adpsgd_node.wire.model import OfferResponse

CLAIM_FILE = ".claim"
"""Locked by the machine that takes a folder, so that machines which start together take different ones."""


@dataclass(frozen=True, slots=True)
class StoredNode:
    """The folder of one node, or with `--per-gpu` those of one machine's nodes."""

    name: str
    folders: list[RunFolder]

    @property
    def path(self) -> Path:
        return self.folders[0].path

    @property
    def samples(self) -> int:
        return max(folder.samples for folder in self.folders)

    @property
    def generation(self) -> int:
        """How often the run was reset."""
        return max(folder.record.state.generation for folder in self.folders)

    @property
    def in_use(self) -> bool:
        return any(folder.in_use for folder in self.folders)


@dataclass(frozen=True, slots=True)
class NameChoice:
    name: str
    warning: str = ""


def choose_name(config: NodeConfig, *, is_named: bool, per_gpu: bool) -> NameChoice:
    """Return the name under which a node starts. Raises `ConfigError` if only the user can know which is right.

    is_named: whether the user has given `config.name`; otherwise it is the host's.
    """
    own, stored = NameChoice(config.name), _stored_nodes(config, per_gpu=per_gpu)
    if any(node.name == config.name and (node.samples or node.in_use) for node in stored):
        return own
    for node in [] if is_named else stored:
        if stored_name(node.path, config.name) == node.name and not node.in_use:  # taken at an earlier start
            return NameChoice(node.name)

    candidates = _of_present_run(stored)
    if not candidates or candidates[0].name == config.name:
        return own
    newest = candidates[0]
    if is_named:
        return own if config.network.seeds or not newest.samples else NameChoice(config.name, _left_unused(newest))

    answers = asyncio.run(_ask_seeds(config)) if config.network.seeds else []
    if any(_has_caught_up(answer, newest) for answer in answers):
        return own
    # The folder of a running node is not locked here if it is a copy from that node's machine.
    running = {_machine_of(answer.source.name, per_gpu=per_gpu) for answer in answers}
    for node in candidates:
        is_free = node.name not in running and not node.in_use
        has_other_layout = per_gpu and node.path.name == node.name  # no node of a GPU would have that folder
        if is_free and not has_other_layout and _claim(node, config):
            return NameChoice(node.name, _taken(node, config))
    seed_has_folder = any(node.name in running for node in candidates)
    return own if seed_has_folder else NameChoice(config.name, _none_is_free(newest))


def _stored_nodes(config: NodeConfig, *, per_gpu: bool) -> list[StoredNode]:
    """Return the nodes of the run that have their folders beside this node's."""
    found: dict[str, list[RunFolder]] = {}
    for path in sorted((config.output or config.folder.parent).glob("*/")):
        try:
            folder = read_folder(path, lambda _: None)  # a node reports its own damaged files
        except OSError:  # another user's folder
            continue
        name = _machine_of(path.name, per_gpu=per_gpu)
        if folder is not None and folder.record.run_id == config.run and valid_name(name):
            found.setdefault(name, []).append(folder)
    return [StoredNode(name, folders) for name, folders in found.items()]


def _machine_of(name: str, *, per_gpu: bool) -> str:
    return re.sub(r"-gpu\d+$", "", name) if per_gpu else name


def _of_present_run(stored: list[StoredNode]) -> list[StoredNode]:
    """Return the nodes that hold the run since its last reset, or hold that reset; the furthest comes first."""
    generation = max((node.generation for node in stored), default=0)
    present = [node for node in stored if node.generation == generation and (node.samples or generation)]
    return sorted(present, key=lambda node: -node.samples)


def _has_caught_up(answer: OfferResponse, node: StoredNode) -> bool:
    """Return whether a running peer has all the training that a folder holds, or a run that has replaced it."""
    return answer.has_model and (answer.run.generation, answer.trained_samples) >= (node.generation, node.samples)


async def _ask_seeds(config: NodeConfig) -> list[OfferResponse]:
    """Ask each seed once what it has, and return the answers of those that belong to the run."""
    transport = GrpcTransport(Address("127.0.0.1:0"), credentials=credentials_of(config.network, config.name))
    resolver = SeedResolver([parse_seed(seed) for seed in config.network.seeds], random.Random())

    async def ask(seed: Address) -> OfferResponse | None:
        try:
            return await ask_without_joining(transport, seed, config)
        except (TransportError, WireError):  # the node reports that when it joins
            return None

    try:
        seeds = (await resolver.resolve())[0] if resolver.needed else resolver.plain
        return [answer for answer in await asyncio.gather(*map(ask, seeds)) if answer is not None]
    finally:
        resolver.close()
        await transport.close(grace_s=0.0)


def _claim(node: StoredNode, config: NodeConfig) -> bool:
    """Reserve a folder that no node has locked, until this process ends; return False if another machine was quicker.

    Raises `ConfigError` if the missing lock does not prove that the folder's node has stopped.
    """
    choices = (
        f"If {node.name} has stopped, continue its training with --name {node.name}, and give each further machine "
        f"another name. To leave that folder alone, give --name {config.name}"
    )
    try:
        # Without any locks, nodes use leases, which all machines see.
        if has_locks(node.path) and not are_locks_shared(node.path):
            raise ConfigError(
                f"{node.path} holds the run {config.run!r}, but this machine cannot tell whether another one still "
                f"trains there, as the file system may not share its locks. Nothing was changed. {choices}"
            )
        if lock_file(node.path / CLAIM_FILE) is None:
            return False
        store_name(node.path, config.name, node.name)
    except OSError as error:
        raise ConfigError(
            f"{node.path} holds the run {config.run!r}, but this node cannot write there: {error.strerror}. {choices}"
        ) from None
    return True


def _taken(node: StoredNode, config: NodeConfig) -> str:
    return (
        f"this machine has no checkpoint under its host name, so it takes the place of the stopped node {node.name}, "
        f"with its folder {node.path}. To keep a machine apart from such folders, give --name {config.name}"
    )


def _left_unused(node: StoredNode) -> str:
    return (
        f"this node starts the run untrained, although {node.path} has {node.samples} samples of its training. To "
        f"continue from there, stop this node, and start it with --name {node.name}"
    )


def _none_is_free(node: StoredNode) -> str:
    return (
        f"{node.path} holds this run, but is in use, or was written without --per-gpu, so this node gets a new folder. "
        "Unless --seeds leads to a node of the run, this node starts the run untrained"
    )

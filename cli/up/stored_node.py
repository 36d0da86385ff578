"""Find the nodes that have stored a run beside a starting node's folder, and ask which of them still run."""

from __future__ import annotations

import asyncio
import random
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from adpsgd_cli.up.joining import last_host
from adpsgd_node.checkpoint.folders.address_file import read_address
from adpsgd_node.checkpoint.folders.run_folder import RunFolder, read_folder
from adpsgd_node.core.joining.adoption import is_other_start
from adpsgd_node.daemon.config.credentials import credentials_of
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.membership.resolve import SeedResolver
from adpsgd_node.daemon.run.other_start import ask_without_joining
from adpsgd_node.errors import TransportError, WireError
from adpsgd_node.ids import Address, valid_name
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.settings.address import parse_seed
from adpsgd_node.wire.model import OfferResponse

MAX_ASKED = 64
"""Most stored nodes that are asked whether they run, the furthest first."""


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
    def host(self) -> str:
        """The name of the host that has last used these folders."""
        return last_host(self.path) or self.name


@dataclass(frozen=True, slots=True)
class Answers:
    """What the running nodes of the run have answered."""

    seeds: Sequence[OfferResponse] = ()
    others: Sequence[OfferResponse] = ()

    def names(self, *, per_gpu: bool) -> set[str]:
        return {machine_of(answer.source.name, per_gpu=per_gpu) for answer in (*self.seeds, *self.others)}

    def belongs_to_another_start(self, node: StoredNode) -> bool:
        """Return whether a node has stored an older training of the same name, which the seeds' run need not join."""
        state = node.folders[0].record.state
        return self.seed_has(node) and any(is_other_start(state, answer.run) for answer in self.seeds)

    def seed_has(self, node: StoredNode) -> bool:
        """Return whether a seed has all the training that a node has stored, or a run that has replaced it."""
        return any(
            (answer.run.generation, _samples_of(answer)) >= (node.generation, node.samples) for answer in self.seeds
        )


def _samples_of(answer: OfferResponse) -> int:
    return answer.trained_samples if answer.has_model else answer.checkpoint_samples


def find_nodes(config: NodeConfig, *, per_gpu: bool) -> list[StoredNode]:
    """Return the nodes of the run that have their folders where this node has its own; the furthest comes first."""
    found: dict[str, list[RunFolder]] = {}
    for path in sorted((config.output or config.folder.parent).glob("*/")):
        try:
            folder = read_folder(path, lambda _: None)  # a node reports its own damaged files
        except OSError:  # another user's folder
            continue
        name = machine_of(path.name, per_gpu=per_gpu)
        if folder is not None and folder.record.run_id == config.run and valid_name(name):
            found.setdefault(name, []).append(folder)
    return sorted((StoredNode(name, folders) for name, folders in found.items()), key=lambda node: -node.samples)


def machine_of(name: str, *, per_gpu: bool) -> str:
    return re.sub(r"-gpu\d+$", "", name) if per_gpu else name


def ask_running(config: NodeConfig, nodes: Sequence[StoredNode]) -> Answers:
    """Ask each seed once what it has, and each of these nodes at its last address."""
    addresses = [address for node in nodes if (address := read_address(node.path))][:MAX_ASKED]
    return asyncio.run(_ask(config, addresses)) if config.network.seeds or addresses else Answers()


async def _ask(config: NodeConfig, addresses: Sequence[Address]) -> Answers:
    transport = GrpcTransport(Address("127.0.0.1:0"), credentials=credentials_of(config.network, config.name))
    resolver = SeedResolver([parse_seed(seed) for seed in config.network.seeds], random.Random())

    async def ask(address: Address) -> OfferResponse | None:
        try:
            return await ask_without_joining(transport, address, config)
        except (TransportError, WireError):  # the node reports that when it joins
            return None

    async def ask_all(asked: Sequence[Address]) -> list[OfferResponse]:
        return [answer for answer in await asyncio.gather(*map(ask, asked)) if answer is not None]

    try:
        seeds = (await resolver.resolve())[0] if resolver.needed else resolver.plain
        others = [address for address in addresses if address not in seeds]
        return Answers(*await asyncio.gather(ask_all(seeds), ask_all(others)))
    finally:
        resolver.close()
        await transport.close(grace_s=0.0)

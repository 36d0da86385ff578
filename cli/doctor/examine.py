"""Run all checks. The seeds come before memory and disk, as they know the size of the run's model."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Sequence

from adpsgd_cli.doctor.code import check_code
from adpsgd_cli.doctor.file import check_clock, check_credentials, check_folders, check_secrets
from adpsgd_cli.doctor.finding import CheckResult, Severity
from adpsgd_cli.doctor.imports import check_imports
from adpsgd_cli.doctor.machine import check_bbr, check_descriptors, check_disk, check_memory, check_shared_memory
from adpsgd_cli.doctor.port import ConnectionListener, check_name, check_ports
from adpsgd_cli.doctor.reachability import check_reachability, measure
from adpsgd_cli.doctor.seed import SeedNode, ask_seeds
from adpsgd_node.checkpoint.extra_files import MAX_SPEC_BYTES, SPEC_FILE, decode_specs
from adpsgd_node.checkpoint.folders.run_folder import find_folders
from adpsgd_node.core.tensor import TensorSpec
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.errors import CheckpointError
from adpsgd_node.ids import Address
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.settings.address import is_loopback, split_address


async def examine(
    config: NodeConfig, command: Sequence[str], step_s: float | None, accumulation: int = 1
) -> AsyncIterator[CheckResult]:
    """Yield the findings on a node that would be started with these settings.

    command: the arguments with which python would run the script; empty: the user has named none.
    step_s, accumulation: as for `measure`.
    """
    for finding in check_name(config):
        yield finding
    for finding in (*check_folders(config), *check_imports(command)):
        yield finding
    finding, credentials = check_credentials(config)
    yield finding
    for finding in (*check_secrets(config.network), *check_clock(config.network)):
        yield finding
    nodes: tuple[SeedNode, ...] = ()
    if credentials is not None:
        ports = await check_ports(config.network, credentials)
        for finding in ports:
            yield finding
        free = ports[0].outcome is not Severity.FAILED
        transport = GrpcTransport(Address("127.0.0.1:0"), credentials=credentials)
        try:
            seeds = await ask_seeds(config, transport)
            nodes = seeds.nodes
            for finding in seeds.findings:
                yield finding
            for node in nodes:
                for finding in await measure(node, config, transport, step_s, accumulation):
                    yield finding
            if nodes and command:
                for finding in await check_code(nodes[0], config, transport, command):
                    yield finding
            async for finding in _way_back(config, nodes, transport, can_listen=free):
                yield finding
        finally:
            await transport.close(grace_s=0.0)
    tensors = next((node.tensors for node in nodes if node.tensors), ()) or _kept_model(config)
    if config.network.outbound_only or not is_loopback(split_address(config.network.listen)[0]):
        for finding in check_bbr():
            yield finding
    yield check_memory(tensors, config.exchange.chunk_bytes)
    yield check_shared_memory()
    yield check_descriptors()
    yield check_disk(config, tensors)


async def _way_back(
    config: NodeConfig, nodes: Sequence[SeedNode], transport: GrpcTransport, *, can_listen: bool
) -> AsyncIterator[CheckResult]:
    """Listen on the node's port, and ask each seed to connect to it."""
    if not nodes or not can_listen:
        return
    listener = ConnectionListener()
    async with listener.listening_on(config.network.listen) as port:
        for node in nodes:
            async for finding in check_reachability(node, config, transport, listener, port):
                yield finding


def _kept_model(config: NodeConfig) -> tuple[TensorSpec, ...]:
    """Return the tensors of this node's newest checkpoint; empty if it has none."""
    with contextlib.suppress(CheckpointError, OSError):  # the node reports it when it starts
        for folder in find_folders(config.folder, lambda _: None):
            if folder.checkpoint is not None and folder.record.run_id == config.run:
                content = folder.checkpoint.read_extra(SPEC_FILE, MAX_SPEC_BYTES)
                return decode_specs(content) if content else ()
    return ()

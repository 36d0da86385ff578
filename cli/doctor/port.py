"""Check that the daemon's addresses are free, and listen there while a seed tries to connect."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Iterator

from adpsgd_cli.doctor.finding import CheckResult, Severity
from adpsgd_node.config import runtime_dirs
from adpsgd_node.daemon.config.credentials import read_token
from adpsgd_node.daemon.config.settings import NetworkConfig, NodeConfig, split_address
from adpsgd_node.daemon.control.admin import hold_name
from adpsgd_node.daemon.control.http import HttpServer, HttpSources
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.ids import Address
from adpsgd_node.net.acceptor import listening_sockets
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.grpc_transport import GrpcTransport

NO_PAGES = HttpSources(metrics=lambda: b"", unready=lambda: "not started", status=lambda: "", status_json=dict)


def check_name(config: NodeConfig) -> Iterator[CheckResult]:
    """Check that no node of this name runs here already."""
    try:
        for folder in runtime_dirs():
            hold_name(folder, config.run, config.name).close()
    except AdpsgdError as error:
        yield CheckResult(
            "name",
            Severity.FAILED,
            str(error),
            f"to see what the running node does, type: adpsgd-node explain {config.name}",
        )


async def check_ports(network: NetworkConfig, credentials: Credentials) -> list[CheckResult]:
    """Check that the ports are free, by starting the daemon's own servers for a moment."""
    peers = GrpcTransport(network.listen, credentials=credentials)
    pages = HttpServer(
        *split_address("http", network.http_address), NO_PAGES, token=read_token(network.http_token_file)
    )
    try:
        return [
            await _bound("port", "--listen", peers.serve({}, {})),
            await _bound("HTTP port", "--http", pages.start()),
        ]
    finally:
        await pages.close()
        await peers.close(grace_s=0.0)


class ConnectionListener:
    """Listens on the node's address, and records when a peer connects."""

    def __init__(self) -> None:
        self._connected = asyncio.Event()

    async def wait_for_connection(self, timeout_s: float) -> bool:
        """Wait for a connection since the last call. Returns False if none comes in time."""
        with contextlib.suppress(TimeoutError):  # no peer has connected
            async with asyncio.timeout(timeout_s):
                await self._connected.wait()
        connected = self._connected.is_set()
        self._connected.clear()
        return connected

    @contextlib.asynccontextmanager
    async def listening_on(self, listen: Address) -> AsyncIterator[int]:
        """Listen on this address inside the `with` block; yields the port. Raises `OSError`."""
        sockets = listening_sockets(*split_address("listen", listen))  # as the node does, so 0.0.0.0 includes IPv6
        servers = [await asyncio.start_server(self._on_connection, sock=one) for one in sockets]
        try:
            yield int(sockets[0].getsockname()[1])
        finally:
            for server in servers:
                server.close()

    def _on_connection(self, _: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connected.set()
        writer.close()


async def _bound(check: str, option: str, binding: Awaitable[Address]) -> CheckResult:
    """Return whether a server can bind its address, by waiting for `binding`, its start."""
    try:
        address = await binding
    except AdpsgdError as error:
        return CheckResult(check, Severity.FAILED, str(error))
    return CheckResult(check, Severity.FINE, f"{address} is free ({option})")

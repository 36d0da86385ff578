"""Accept gRPC and bulk connections on one port, so that one open or forwarded port is enough.

gRPC's server cannot take over an accepted socket. So it listens on a private port on loopback, and this module passes
the bytes of gRPC's connections on. A bulk connection begins with `PREAMBLE`, and is handed over whole: no byte of a
model is copied here.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable
from typing import Any, cast

from adpsgd_node.net.acceptor import Acceptor
from adpsgd_node.net.bulk.listener import PREAMBLE
from adpsgd_node.net.option import LinkConfig

PRIVATE_HOST = "127.0.0.1"
FLUSH_S = 5.0
"""Time for one side to take the last bytes of the other, which has closed its connection."""
LAST_BYTES_S = 0.2
"""The same when the node ends."""


class SharedPort:
    """The port of `--listen`."""

    def __init__(self, config: LinkConfig, adopt_bulk: Callable[[socket.socket, str], None]) -> None:
        """adopt_bulk: takes over a bulk connection after its preamble, with the host that it comes from."""
        self.private_port = 0
        """Where gRPC's server listens."""
        self.knocks = 0
        """Connections that were closed without a byte, as those of `Membership/DialBack` are."""
        self.calls = 0
        """Connections from other machines that were passed on to gRPC."""
        self._handshake_s = config.handshake_s
        self._adopt_bulk = adopt_bulk
        # Each connection takes three descriptors, and half of all are left for checkpoints.
        self._acceptor = Acceptor(self._serve, min(config.max_connections, os.sysconf("SC_OPEN_MAX") // 6))
        self._callers: dict[str, str] = {}

    def listen(self, host: str, port: int) -> int:
        """Begin to accept connections; return the port. Raises `OSError`."""
        return self._acceptor.listen(host, port)

    def caller(self, peer: str) -> str | None:
        """Return whose connection gRPC knows as `peer`, in the same notation; None if it is not one of this port."""
        return self._callers.get(peer)

    def stop_listening(self) -> None:
        """Refuse new connections; the open ones go on."""
        self._acceptor.stop_listening()

    async def close(self) -> None:
        """Close all connections, after they have passed on the last bytes of gRPC's server."""
        await self._acceptor.close(LAST_BYTES_S)

    async def _serve(self, accepted: socket.socket, address: tuple[Any, ...]) -> None:
        """Pass a connection on, by its first byte."""
        with accepted, contextlib.suppress(OSError):  # a timeout is one, too
            async with asyncio.timeout(self._handshake_s):
                first = await asyncio.get_running_loop().sock_recv(accepted, 1)
            if not first:
                self.knocks += 1
            elif first == PREAMBLE:
                self._adopt_bulk(socket.socket(fileno=accepted.detach()), address[0])
            else:
                self.calls += address[0] != accepted.getsockname()[0]
                await self._pass_to_grpc(accepted, first, _notation(address))

    async def _pass_to_grpc(self, accepted: socket.socket, first: bytes, caller: str) -> None:
        """Pass bytes in both directions until one side closes its connection."""
        loop = asyncio.get_running_loop()
        outer, inner = _Side(), _Side()
        outer.other, inner.other = inner, outer
        peer = ""
        try:
            private, _ = await loop.create_connection(lambda: inner, PRIVATE_HOST, self.private_port)
            peer = _notation(private.get_extra_info("sockname"))
            self._callers[peer] = caller
            inner.write(first)
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await loop.connect_accepted_socket(lambda: outer, socket.socket(fileno=accepted.detach()))
            await asyncio.wait((outer.lost, inner.lost), return_when=asyncio.FIRST_COMPLETED)
            outer.close()
            inner.close()
            await asyncio.wait((outer.lost, inner.lost), timeout=FLUSH_S)
        finally:
            if self._callers.get(peer) is caller:  # else another connection has got that port meanwhile
                del self._callers[peer]
            outer.abort()
            inner.abort()


class _Side(asyncio.Protocol):
    """One of two connections, each of which sends what the other receives, and no faster."""

    def __init__(self) -> None:
        self.other: _Side
        self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._transport: asyncio.Transport | None = None
        self._early = b""
        """What gRPC's server has sent before this side was set up."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self.write(self._early)

    def data_received(self, data: bytes) -> None:
        self.other.write(data)

    def pause_writing(self) -> None:
        if self.other._transport is not None:
            self.other._transport.pause_reading()

    def resume_writing(self) -> None:
        if self.other._transport is not None:
            self.other._transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - gRPC reports why a call has failed
        self.lost.set_result(None)

    def write(self, data: bytes) -> None:
        """Send bytes, or drop them if the connection is closed."""
        if self._transport is None:
            self._early += data
        elif not self._transport.is_closing():
            self._transport.write(data)

    def close(self) -> None:
        """Close the connection once all is sent."""
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close the connection at once."""
        if self._transport is not None and not self.lost.done():
            self._transport.abort()


def _notation(address: tuple[Any, ...]) -> str:
    """Return the address of a socket as gRPC writes it, such as `ipv4:127.0.0.1:50000`."""
    host, port = address[:2]
    return f"ipv6:[{host}]:{port}" if ":" in host else f"ipv4:{host}:{port}"

"""Accept gRPC and bulk connections on one port, so that one open or forwarded port is enough.

gRPC's server cannot take over an accepted socket. So it listens on a private port on loopback, and this module passes
the bytes of gRPC's connections on. A bulk connection begins with `PREAMBLE`, and is handed over whole: no byte of a
model is copied here.

A node that listens on loopback without a key must also keep out the other users of this machine (`may_call`). The
kernel knows which user owns each socket (sock_diag(7)). It is asked for every call, as a port that one user has given
up may belong to another a moment later. Root is let in: it can read the node's memory anyway.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import ipaddress
import logging
import os
import socket
import struct
from collections.abc import Callable
from typing import Any, cast

from adpsgd_node.net.acceptor import Acceptor
from adpsgd_node.net.bulk.listener import PREAMBLE
from adpsgd_node.net.channel import LinkConfig
from adpsgd_node.settings.address import is_loopback

PRIVATE_HOST = "127.0.0.1"
FLUSH_S = 5.0
"""Time for one side to take the last bytes of the other, which has closed its connection."""
LAST_BYTES_S = 0.2
"""The same when the node ends."""

OTHER_USER = (
    "the two nodes belong to different users of this machine: to train together, start both with the same --key-file, "
    "or with --insecure"
)

_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _REQUEST = 4, 20, 1
_ESTABLISHED, _LISTEN = 1, 10
_HEADER = struct.Struct("=IHHII")
_ANSWER = struct.Struct("=xB62xI")
"""State and user of a `struct inet_diag_msg`."""

_End = tuple[str, int]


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


def may_call(caller: _End, port: int, listen_host: str) -> bool | None:
    """Return whether the socket `caller` is of this user. None: it is closed. port, listen_host: what it has called."""
    if _kernel() is None:
        return True
    hosts = (host for host in _hosts(listen_host) if (":" in host) == (":" in caller[0]))
    return next(
        (user in (0, os.geteuid()) for host in hosts for user in _user(caller, (host, port), _ESTABLISHED)), None
    )


def listens_for_other_user(host: str, port: int) -> bool:
    """Return whether another user listens at this address, which a node of this user may have had before."""
    if not is_loopback(host) or _kernel() is None:
        return False
    return any(user not in (0, os.geteuid()) for one in _hosts(host) for user in _user((one, port), (one, 0), _LISTEN))


def _hosts(host: str) -> tuple[str, ...]:
    return ("127.0.0.1", "::1") if host == "localhost" else (host,)


@functools.lru_cache(16)  # every call repeats the same few hosts
def _packed(host: str) -> bytes:
    return ipaddress.ip_address(host).packed


def _user(own: _End, other: _End, state: int, kernel: socket.socket | None = None) -> list[int]:
    """Return the user of the TCP socket with these two ends; none if there is no such socket in this state."""
    kernel = kernel or _kernel()
    assert kernel is not None
    family = socket.AF_INET6 if ":" in own[0] else socket.AF_INET
    request = (
        struct.pack("=BBxxI", family, socket.IPPROTO_TCP, 1 << state)
        + struct.pack("!HH16s16s", own[1], other[1], _packed(own[0]), _packed(other[0]))
        + struct.pack("=Iq", 0, -1)  # any interface, no cookie
    )
    kernel.send(_HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _REQUEST, 0, 0) + request)
    answer = kernel.recv(4096)  # the kernel has answered within `send`
    if _HEADER.unpack_from(answer)[1] != _SOCK_DIAG_BY_FAMILY:
        return []
    found, user = _ANSWER.unpack_from(answer, _HEADER.size)
    return [user] if found == state else []  # one that is closing counts as root's


@functools.cache
def _kernel() -> socket.socket | None:
    """Return the socket that answers. It stays open, as others could use up all descriptors. None: nothing answers."""
    with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", 0)) as known:
        kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, _NETLINK_SOCK_DIAG)
        if _user(known.getsockname(), ("127.0.0.1", 0), _LISTEN, kernel) == [os.geteuid()]:
            return kernel
    logging.getLogger(__name__).warning(
        "other users of this machine can read and change the model, as its kernel does not say whose a connection is "
        "(CONFIG_INET_TCP_DIAG). To keep them out, start all nodes with the same --key-file"
    )
    return None

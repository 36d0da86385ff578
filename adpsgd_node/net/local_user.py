"""Keep other users of this machine out of a node that listens on loopback without a key.

The kernel knows whose each socket is (sock_diag(7)). It is asked for every call, as a port that one user has given up
may be another's a moment later. Root is let in: it can read the node's memory anyway.
"""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import logging
import os
import socket
import struct

from adpsgd_node.settings.address import is_loopback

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

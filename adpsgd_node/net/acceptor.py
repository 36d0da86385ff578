"""Listen on a TCP port, and serve each connection in a task of its own, up to a limit.

If the port cannot be bound, `why_not_bound` translates the error into a message for the user.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Callable, Coroutine
from typing import Any

from adpsgd_node.settings.address import is_wildcard

BACKLOG = 1024
ACCEPT_AGAIN_S = 0.1
"""Pause after the process has run out of file descriptors; by then one may be free."""

Serve = Callable[[socket.socket, tuple[Any, ...]], Coroutine[None, None, None]]
"""Serves a connection, which comes from the given address, and closes it."""

_WHY = {
    errno.EADDRINUSE: "another process listens there",
    errno.EADDRNOTAVAIL: "this machine has no such address",
    errno.EACCES: "ports below 1024 need a privilege this process lacks",
}


class Acceptor:
    """The listening sockets of one port, and the tasks of its connections."""

    def __init__(self, serve: Serve, limit: int) -> None:
        """limit: most connections at a time; further ones are closed at once."""
        self._serve = serve
        self._limit = limit
        self._servers: list[socket.socket] = []
        self._tasks: set[asyncio.Task[None]] = set()

    def __len__(self) -> int:
        return len(self._tasks)

    def listen(self, host: str, port: int) -> int:
        """Listen on all addresses of `host`; return the port, which the system chooses for 0. Raises `OSError`."""
        self._servers = listening_sockets(host, port)
        for server in self._servers:
            server.setblocking(False)
            self._watch(server)
        return int(self._servers[0].getsockname()[1])

    def adopt(self, accepted: socket.socket, address: tuple[Any, ...]) -> None:
        """Serve a connection, which may have come to another port."""
        if len(self._tasks) >= self._limit:
            accepted.close()
            return
        accepted.setblocking(False)
        task = asyncio.get_running_loop().create_task(self._serve(accepted, address), name="accepted connection")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def stop_listening(self) -> None:
        """Close the port; the open connections go on."""
        while self._servers:
            server = self._servers.pop()
            asyncio.get_running_loop().remove_reader(server)
            server.close()

    async def close(self, grace_s: float = 0.0) -> None:
        """Close the port, and those connections that have not ended after `grace_s`."""
        self.stop_listening()
        if self._tasks:  # also without a grace time: a task that has not begun could not close its socket
            await asyncio.wait(self._tasks, timeout=grace_s)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _watch(self, server: socket.socket) -> None:
        if server in self._servers:
            asyncio.get_running_loop().add_reader(server, self._accept, server)

    def _accept(self, server: socket.socket) -> None:
        """Accept the connections that wait."""
        try:
            for _ in range(BACKLOG):
                self.adopt(*server.accept())
        except (BlockingIOError, ConnectionAbortedError):
            return
        except OSError:
            asyncio.get_running_loop().remove_reader(server)
            asyncio.get_running_loop().call_later(ACCEPT_AGAIN_S, self._watch, server)


def listening_sockets(host: str, port: int) -> list[socket.socket]:
    """Return listening sockets for the addresses of a host that this machine has, all with one port.

    As with gRPC, `0.0.0.0` and `::` both stand for all addresses of IPv4 and IPv6. Raises `OSError`.
    """
    if is_wildcard(host):
        both = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if both else socket.AF_INET
        return [socket.create_server(("", port), family=family, backlog=BACKLOG, dualstack_ipv6=both)]
    servers: list[socket.socket] = []
    found = {address: family for family, *_, address in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)}
    for (address, _, *scope), family in found.items():
        try:
            servers.append(socket.create_server((address, port, *scope), family=family, backlog=BACKLOG))
        except OSError as error:
            if error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):  # such as ::1 on a machine without IPv6
                continue
            for server in servers:
                server.close()
            raise
        port = servers[0].getsockname()[1]
    if not servers:
        raise OSError(errno.EADDRNOTAVAIL, "no such address")
    return servers


def why_not_bound(error: OSError) -> str:
    """Return why listening has failed with this error."""
    if isinstance(error, socket.gaierror):
        return "the host name does not resolve"
    # From Python 3.13 on asyncio gives no number where it could bind none of the host's addresses.
    return _WHY.get(error.errno or errno.EADDRNOTAVAIL, error.strerror or str(error))

"""Serve and call a daemon's admin methods over a unix socket that only its user can open."""

from __future__ import annotations

import asyncio
import enum
import os
import socket
import struct
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from adpsgd_node.errors import AdpsgdError, BindError, DeadlineError, RemoteError, UnreachableError, WireError
from adpsgd_node.settings.address import MAX_SOCKET_PATH_BYTES
from adpsgd_node.system.utf8 import as_utf8

SERVICE = "adpsgd.v1.Admin"
MAX_CALLS = 16
"""Calls answered at one time; further ones are refused."""
MAX_REQUEST_BYTES = 16 << 10
MAX_ANSWER_BYTES = 8 << 20
"""A status lists all members; gRPC's own limit of 4 MiB would be too small for the largest run."""
CLOSE_GRACE_S = 0.2
"""Time for running calls to end when the daemon stops, in seconds: a call that waits for a checkpoint then still gets
an error."""


class AdminMethod(enum.Enum):
    """Methods that the CLI can call; the value is the method's name in the published schema."""

    STATUS = "Status"
    DRAIN = "Drain"
    CHECKPOINT = "Checkpoint"
    SET_TARGET = "SetTarget"
    EXPORT = "Export"
    SET = "Set"
    INVITE = "Invite"


AdminHandler = Callable[[bytes], Awaitable[bytes]]
"""Answers one call. The text of an `AdpsgdError` that it raises is sent to the caller."""


class AdminServer:
    """Serves a daemon's admin methods."""

    def __init__(self, path: Path, handlers: Mapping[AdminMethod, AdminHandler]) -> None:
        self.path = path
        self._handlers = handlers
        self._server: grpc.aio.Server | None = None
        self._calls = 0

    @property
    def busy(self) -> bool:
        """Whether a call is being answered."""
        return self._calls > 0

    async def start(self) -> None:
        """Bind the socket, replacing one that a dead daemon left. Raises `BindError`."""
        if len(os.fsencode(self.path)) > MAX_SOCKET_PATH_BYTES:
            raise BindError(
                f"the path of the socket to which commands such as `adpsgd-node status` connect, {self.path}, is "
                f"longer than {MAX_SOCKET_PATH_BYTES} bytes: set the environment variable XDG_RUNTIME_DIR to a folder "
                "with a shorter path"
            )
        self.path.unlink(missing_ok=True)
        options = [("grpc.max_receive_message_length", MAX_REQUEST_BYTES)]
        server = grpc.aio.server(maximum_concurrent_rpcs=MAX_CALLS, options=options)
        methods = {
            method.value: grpc.unary_unary_rpc_method_handler(self._wrap_handler(handler))
            for method, handler in self._handlers.items()
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, methods),))
        try:
            server.add_insecure_port(f"unix:{self.path}")
            await server.start()
            self.path.chmod(0o600)
        except (RuntimeError, OSError) as error:
            raise BindError(
                f"cannot create {self.path}, the socket to which commands such as `adpsgd-node status` connect: "
                f"{error}; set the environment variable XDG_RUNTIME_DIR to a writable folder"
            ) from error
        self._server = server

    async def close(self) -> None:
        """Stop answering and remove the socket."""
        server, self._server = self._server, None
        if server is not None:
            await server.stop(CLOSE_GRACE_S)
            self.path.unlink(missing_ok=True)

    def _wrap_handler(self, handler: AdminHandler) -> Any:
        """Return a gRPC handler that answers with `handler`, and sends the text of its errors to the caller."""

        async def answer(request: bytes, context: grpc.aio.ServicerContext) -> bytes:
            self._calls += 1
            try:
                return await handler(request)
            except WireError as error:
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, as_utf8(str(error)))
            except AdpsgdError as error:
                await context.abort(grpc.StatusCode.FAILED_PRECONDITION, as_utf8(str(error)))
            except asyncio.CancelledError:
                await context.abort(grpc.StatusCode.UNAVAILABLE, "the daemon is shutting down")
            finally:
                self._calls -= 1
            raise AssertionError("abort raises")

        return answer


async def ask_admin(path: Path, method: AdminMethod, request: bytes, timeout_s: float) -> bytes:
    """Call one method of the daemon that listens on the socket `path`. Returns its answer.

    Raises `RemoteError` with the daemon's message, `UnreachableError` if no daemon answers, or `DeadlineError`.
    """
    # A connection of its own: gRPC would else reuse that of the last call, or its failure, whatever is at `path` now.
    options = [("grpc.max_receive_message_length", MAX_ANSWER_BYTES), ("grpc.use_local_subchannel_pool", 1)]
    async with grpc.aio.insecure_channel(f"unix:{path}", options=options) as channel:
        try:
            answer: bytes = await channel.unary_unary(f"/{SERVICE}/{method.value}")(request, timeout=timeout_s)
        except grpc.aio.AioRpcError as error:
            raise _failure(path, timeout_s, error) from error
    return answer


def daemon_pid(path: Path) -> int:
    """Return the process id of the daemon that listens on a socket; 0 if its process is not visible from here.

    A daemon in a container has another id inside it. Raises `UnreachableError`.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        try:
            probe.connect(os.fspath(path))
        except OSError as error:
            raise UnreachableError(
                f"no node answers at {path}, so this node has probably ended: run `adpsgd-node explain`, which "
                f"says why ({error.strerror})"
            ) from error
        credentials = struct.Struct("3i")  # pid, uid, gid
        pid, _, _ = credentials.unpack(probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, credentials.size))
    return int(pid)


def _failure(path: Path, timeout_s: float, error: grpc.aio.AioRpcError) -> AdpsgdError:
    """Return the error to raise for a failed call, with what the user can do."""
    match error.code():
        case grpc.StatusCode.DEADLINE_EXCEEDED:
            return DeadlineError(
                f"the node at {path} did not answer within {timeout_s:g} s: run `adpsgd-node explain`, which says "
                "what this node does"
            )
        case grpc.StatusCode.INVALID_ARGUMENT | grpc.StatusCode.FAILED_PRECONDITION:
            return RemoteError(
                error.details() or "the node refused this command without giving a reason: see `adpsgd-node logs`"
            )
        case _:
            return UnreachableError(
                f"no node answers at {path}, so this node has probably ended: run `adpsgd-node explain`, which "
                f"says why ({error.details()})"
            )

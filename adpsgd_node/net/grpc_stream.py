"""Implement both ends of a `Stream` over one gRPC call, and convert gRPC's exceptions to the project's errors."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import grpc
import grpc.aio

from adpsgd_node.errors import (
    DeadlineError,
    RemoteError,
    StreamBrokenError,
    TransportError,
    UnreachableError,
)
from adpsgd_node.ids import Address
from adpsgd_node.net.transport import Message, Stream
from adpsgd_node.wire import limits

BREAK_NOTICE_S = 0.2
"""gRPC first reports to a server that the caller has ended its side, and only then whether the call broke. The
answering end waits this many seconds for such a report before it treats the end as clean."""

RPC_FAILURES = (grpc.aio.AioRpcError, grpc.aio.BaseError, asyncio.InvalidStateError)
"""Exceptions that operations on a gRPC call may raise, apart from `CancelledError`."""

_DETAIL_CHARACTERS = 300
_OTHER_SERVER = "Failed parsing HTTP/2"
"""Part of gRPC's error for a server that does not speak gRPC."""
_NO_CONNECTION = "failed to connect to all addresses"
"""How gRPC begins a list of nested reasons, of which the last one says what happened."""

_UNREACHABLE = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)  # CANCELLED: the peer is shutting down


class CallerStream(Stream):
    """The end of a stream that this node opened."""

    def __init__(
        self,
        call: grpc.aio.StreamStreamCall,
        name: str,
        *,
        on_released: Callable[[], None],
        on_unreachable: Callable[[], None],
    ) -> None:
        """`on_released` is called once the call has ended, `on_unreachable` if it had no connection, or lost it."""
        self._call = call
        self._name = name
        self._on_unreachable = on_unreachable
        call.add_done_callback(lambda _: on_released())

    async def send(self, message: Message) -> None:
        _check_size(message, self._name)
        try:
            await self._call.write(bytes(message))  # gRPC accepts only bytes; bytes are not copied here
        except asyncio.CancelledError as error:
            raise self._cancellation(error) from None
        except RPC_FAILURES as error:
            raise await self._failure(error) from error

    async def receive(self) -> bytes | None:
        try:
            message = await self._call.read()
        except asyncio.CancelledError as error:
            raise self._cancellation(error) from None
        except RPC_FAILURES as error:
            raise await self._failure(error) from error
        return None if message is grpc.aio.EOF else message

    async def end(self) -> None:
        try:
            await self._call.done_writing()
        except asyncio.CancelledError as error:
            raise self._cancellation(error) from None
        except RPC_FAILURES:
            # The peer ended or broke the stream first; `receive` says which.
            return

    def cancel(self) -> None:
        self._call.cancel()

    async def _failure(self, error: BaseException) -> StreamBrokenError:
        """Return the error to raise when an operation on the call has failed, by the call's status if it has one."""
        if not isinstance(error, grpc.aio.AioRpcError) and self._call.done():  # its status says why
            error = await status_of(self._call)
        if isinstance(error, grpc.aio.AioRpcError) and error.code() is grpc.StatusCode.UNAVAILABLE:
            self._on_unreachable()
        return broken_stream(self._name, error)

    def _cancellation(self, error: asyncio.CancelledError) -> BaseException:
        """Return what to raise: the task's own cancellation, or a broken stream when only the call was cancelled."""
        return error if task_is_cancelled() else broken_stream(self._name, None)


class AnswerStream(Stream):
    """The end of a stream that a peer opened; used by one handler, in a task of its own."""

    def __init__(self, context: grpc.aio.ServicerContext, name: str) -> None:
        self._context = context
        self._name = name
        self._ended = False
        self.broken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done once the stream is broken from either end; the context must not be touched after that."""

    async def send(self, message: Message) -> None:
        _check_size(message, self._name)
        self._raise_if_broken()
        try:
            await self._context.write(bytes(message))
        except RPC_FAILURES as error:
            raise broken_stream(self._name, error) from error

    async def receive(self) -> bytes | None:
        if self._ended:
            return None
        self._raise_if_broken()
        try:
            message = await self._context.read()
        except asyncio.CancelledError:
            self.cancel()  # a message may have been lost with the read
            raise
        except RPC_FAILURES as error:
            raise broken_stream(self._name, error) from error
        if message is not grpc.aio.EOF:
            return message  # type: ignore[no-any-return]
        await self._wait_for_break()
        self._ended = True
        return None

    async def end(self) -> None:
        raise AssertionError(f"{self._name}: only the caller calls end(); this side ends when its handler returns")

    def cancel(self) -> None:
        if not self.broken.done():
            self.broken.set_result(None)

    async def finish(self) -> None:
        """Do nothing: gRPC ends the stream when the handler returns."""

    def _raise_if_broken(self) -> None:
        if self.broken.done():
            raise StreamBrokenError(f"stream {self._name} is broken")

    async def _wait_for_break(self) -> None:
        """Raise `StreamBrokenError` if the stream has not ended but broken."""
        await asyncio.wait((self.broken,), timeout=BREAK_NOTICE_S)
        self._raise_if_broken()


def _check_size(message: Message, name: str) -> None:
    assert len(message) <= limits.MAX_MESSAGE_BYTES, f"{name}: a message of {len(message)} bytes"


def failed_call(peer: Address, method: str, error: BaseException) -> TransportError:
    """Return the error for a unary call that failed with `error`."""
    what = f"cannot reach {peer}"
    if not isinstance(error, grpc.aio.AioRpcError):
        return UnreachableError(f"{what}: {_shorten(str(error)) or 'the connection was closed'}")
    code, detail = error.code(), _shorten(error.details() or "")
    if code in _UNREACHABLE:
        return UnreachableError(f"{what}: {detail or 'no connection'}")
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return DeadlineError(f"{what}: no answer in time")
    return RemoteError(f"{peer} answered with an error ({method}: {code.name}): {detail}")


def broken_stream(stream: str, error: BaseException | None) -> StreamBrokenError:
    """Return the error for a stream that ended before its protocol did."""
    if not isinstance(error, grpc.aio.AioRpcError):
        why = _shorten(str(error)) if error else "its call was cancelled"
        return StreamBrokenError(f"the connection was interrupted ({stream}: {why})")
    code, detail = error.code(), _shorten(error.details() or "")
    if code in _UNREACHABLE:
        return StreamBrokenError(f"the connection was interrupted ({stream}: {code.name}: {detail})")
    return StreamBrokenError(f"the other node answered with an error: {detail} ({stream}: {code.name})")


async def status_of(call: grpc.aio.Call) -> grpc.aio.AioRpcError:
    """Wait until a call has ended. Returns its final status as the error that gRPC would raise."""
    metadata = grpc.aio.Metadata()
    return grpc.aio.AioRpcError(await call.code(), metadata, metadata, details=await call.details())


def task_is_cancelled() -> bool:
    """Return whether the running task itself is being cancelled.

    gRPC also raises `CancelledError` in a task that waits on a call when another task cancels that call. Such a task
    must see a broken stream instead.
    """
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _shorten(text: str) -> str:
    """Return the part of gRPC's error text that says what happened, at most `_DETAIL_CHARACTERS` long."""
    if _OTHER_SERVER in text:
        return "another kind of server answers there, such as a status page: use the port of that node's --listen"
    if text.startswith(_NO_CONNECTION):
        text = text.rpartition(": ")[2].rstrip("]")
    return text if len(text) <= _DETAIL_CHARACTERS else text[:_DETAIL_CHARACTERS] + "..."

"""Serve a transport's handlers as gRPC methods.

A handler runs in its own task, and its peer never cancels it: when a call breaks, a stream's handler sees
`StreamBrokenError` at its next use, and a unary handler runs to its end, though its answer reaches nobody.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any

import grpc
import grpc.aio

from adpsgd_node.errors import AdpsgdError, ImpersonationError, WireError
from adpsgd_node.net.bulk.listener import BulkListener
from adpsgd_node.net.bulk.pool import BulkAnswerStream, metadata_value
from adpsgd_node.net.bulk.pooled_server import PooledServer
from adpsgd_node.net.grpc_stream import AnswerStream
from adpsgd_node.net.transport import (
    CALLER,
    PROVEN_NAMES,
    TRAINING,
    TRAINING_KEY,
    Method,
    StreamHandler,
    StreamMethod,
    UnaryHandler,
)
from adpsgd_node.system.utf8 import as_utf8

HANDLER_END_S = 5.0
"""How long the handler of a broken call may take to end by itself before it is cancelled."""

_log = logging.getLogger(__name__)


class HandlerSet:
    """The handlers of one server, and the tasks that run them."""

    def __init__(
        self,
        unary: Mapping[Method, UnaryHandler],
        streams: Mapping[StreamMethod, StreamHandler],
        *,
        prove_names: bool = False,
        listener: BulkListener | None = None,
        caller: Callable[[str], str | None] = str,
        refusal: Callable[[], str] = str,
    ) -> None:
        """`prove_names`: check callers' names by their certificates (`net.transport`). `listener`: for bulk streams.

        `caller`: returns the value of `CALLER` for the peer of one of gRPC's connections; None: refuse its calls.
        `refusal`: returns why `CALLER` is not served; empty if it is.
        """
        self._caller = caller
        self._refusal = refusal
        self._unary = unary
        self._streams = streams
        self._prove_names = prove_names
        self._pooled_server = PooledServer(listener)
        self._calls: set[asyncio.Future[bytes]] = set()
        self._stream_tasks: set[asyncio.Future[None]] = set()

    def grpc_handlers(self) -> list[grpc.GenericRpcHandler]:
        """Return one gRPC handler per service; messages stay bytes."""
        services: dict[str, dict[str, grpc.RpcMethodHandler]] = defaultdict(dict)
        for method, unary_handler in self._unary.items():
            service, name = method.value.removeprefix("/").split("/")
            services[service][name] = grpc.unary_unary_rpc_method_handler(self._wrap_unary(unary_handler, method))
        for stream_method, stream_handler in self._streams.items():
            service, name = stream_method.value.removeprefix("/").split("/")
            answer = self._wrap_stream(stream_handler, stream_method)
            services[service][name] = grpc.stream_stream_rpc_method_handler(answer)
        return [grpc.method_handlers_generic_handler(service, methods) for service, methods in services.items()]

    def close_pooled(self) -> None:
        """Accept no further stream on the open pooled connections: each new one needs its own gRPC call."""
        self._pooled_server.close()

    async def end(self) -> None:
        """Wait for the handlers that still run after the server has stopped; unary ones are cancelled first."""
        for call in self._calls:
            call.cancel()
        running: tuple[asyncio.Future[Any], ...] = (*self._calls, *self._stream_tasks)
        if running:
            await asyncio.wait(running, timeout=2 * HANDLER_END_S)

    def _wrap_unary(self, handler: UnaryHandler, method: Method) -> Any:
        """Return the gRPC handler of a unary method, which runs `handler` in a task of its own."""

        async def answer(request: bytes, context: grpc.aio.ServicerContext) -> bytes:
            await self._admit(context)
            task = asyncio.ensure_future(handler(request))
            self._calls.add(task)
            task.add_done_callback(self._calls.discard)
            try:
                await asyncio.wait((task,))
            except asyncio.CancelledError:
                await _let_end(task)
                raise
            await _abort_if_failed(task, context, method.value)
            return task.result()

        return answer

    def _wrap_stream(self, handler: StreamHandler, method: StreamMethod) -> Any:
        """Return the gRPC handler of a stream method.

        It runs `handler` for the call's own stream, or for each stream on the pooled connection that the caller has
        asked for.
        """

        async def answer(_: object, context: grpc.aio.ServicerContext) -> None:
            await self._admit(context)
            # Send metadata before the handler starts: if it were cancelled within its first write, gRPC would not know
            # whether metadata was sent. Then `abort` would fail, and the caller would wait until its deadline.
            offer, coming = self._pooled_server.offer(context)
            try:
                await context.send_initial_metadata(offer)
            except BaseException:
                for each in coming:
                    each.cancel()  # revokes the ticket
                raise
            if not coming:
                name = f"{method.value} from {CALLER.get()}"
                await self._serve(handler, method, context, AnswerStream(context, name))
                return
            try:
                connection, opened_at = await self._pooled_server.wait_for_connection(coming), time.monotonic()
            except TimeoutError:
                # gRPC would take it for a bug, and print a traceback if the caller has gone.
                text = "the calling node did not open the connection that it asked for"
                await context.abort(grpc.StatusCode.ABORTED, text)
            try:
                await self._serve(handler, method, context, self._pooled_server.stream(connection, opened_at))
                while await self._pooled_server.another_stream(connection):
                    await self._serve(handler, method, context, self._pooled_server.stream(connection, opened_at))
            finally:
                connection.cancel()

        return answer

    async def _serve(
        self,
        handler: StreamHandler,
        method: StreamMethod,
        context: grpc.aio.ServicerContext,
        stream: AnswerStream | BulkAnswerStream,
    ) -> None:
        """Run the handler of one stream. Any failure ends the gRPC call."""
        task = asyncio.ensure_future(handler(stream))
        self._stream_tasks.add(task)
        task.add_done_callback(self._stream_tasks.discard)
        try:
            await asyncio.wait((task, stream.broken), return_when=asyncio.FIRST_COMPLETED)
            await _abort_if_failed(task, context, method.value)
            if stream.broken.done():
                await context.abort(grpc.StatusCode.ABORTED, "the answering node closed the stream early")
            await stream.finish()
        finally:
            # The task still runs here if the peer, its connection or this server went away, or if the handler broke the
            # stream. gRPC frees the context after this, so the task must end first.
            stream.cancel()
            await _let_end(task)

    async def _admit(self, context: grpc.aio.ServicerContext) -> None:
        """Set `CALLER`, `TRAINING`, and `PROVEN_NAMES` if certificates prove names, for this call; or end it."""
        caller = self._caller(context.peer())
        CALLER.set(caller or "")  # set for this call's task; the handler's task copies it
        if why := "this port is private: call the node at the port of --listen" if caller is None else self._refusal():
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, why)
        TRAINING.set(metadata_value(context.invocation_metadata(), TRAINING_KEY) or "")
        if self._prove_names:
            names = context.auth_context().get("x509_subject_alternative_name", ())
            PROVEN_NAMES.set(frozenset(name.decode(errors="replace") for name in names))


async def _let_end(task: asyncio.Future[Any]) -> None:
    """Wait until `task` has ended, and cancel it after `HANDLER_END_S`. Its result is ignored."""
    if not task.done():
        try:
            await asyncio.wait((task,), timeout=HANDLER_END_S)
        finally:
            task.cancel()
        await asyncio.wait((task,))
    if not task.cancelled():
        task.exception()  # or else asyncio logs that it was never retrieved


async def _abort_if_failed(task: asyncio.Future[Any], context: grpc.aio.ServicerContext, method: str) -> None:
    """If the task has failed, end the call with a status and text that tell the caller why."""
    if not task.done():
        return
    if task.cancelled():
        await context.abort(grpc.StatusCode.CANCELLED, "the answering node is shutting down")
    error = task.exception()
    match error:
        case None:
            return
        case WireError():
            why = str(error)
            if not isinstance(error, ImpersonationError):
                why = f"it could not read this message; install the same version of adpsgd-node on both nodes ({why})"
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, why)
        case AdpsgdError():
            await context.abort(grpc.StatusCode.ABORTED, as_utf8(str(error)))
        case _:
            _log.error(
                "a bug in adpsgd-node interrupted a request of another node (%s); nothing needs to be done: this "
                "node and its training go on",
                method,
                exc_info=error,
            )
            why = f"internal error {type(error).__name__} in the answering node; see its log"
            await context.abort(grpc.StatusCode.INTERNAL, why)

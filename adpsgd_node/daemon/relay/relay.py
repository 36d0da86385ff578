"""Relay calls to outbound-only nodes: let them wait here, connect their callers, and pass on what both send."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field

from adpsgd_node.core.relay import ANSWER_S, WAIT_S, Switchboard
from adpsgd_node.daemon.exchange.throttle import Throttle
from adpsgd_node.daemon.runtime.task import Tasks, Watch, end
from adpsgd_node.errors import AdpsgdError, StreamBrokenError, TransportError
from adpsgd_node.ids import RunId
from adpsgd_node.net.transport import PROVEN_NAMES, Message, Stream, broken_after, check_caller_name
from adpsgd_node.wire.relay import (
    MAX_PART_BYTES,
    TICKET_BYTES,
    RelayJoin,
    RelayRequest,
    decode_relay_join,
    decode_relay_request,
    encode_relay_data,
    encode_relay_ticket,
)

SILENCE_S = 120.0
"""A call in which neither node sends anything for so long is ended. An exchange allows no longer pauses either,
except those of D-PSGD and A-PSGD, which are then begun again."""

Passing = asyncio.Future[asyncio.Task[None]]
"""Will hold the task that passes on messages between the two streams of a call."""


@dataclass(slots=True)
class _Direction:
    """What one end has sent and the other has not received: one message at most."""

    message: bytes | None = None
    ended: bool = False


@dataclass(slots=True)
class _Connection:
    changed: Watch = field(default_factory=Watch)
    broken: bool = False


class LocalStream(Stream):
    """One end of the stream."""

    def __init__(self, connection: _Connection, incoming: _Direction, outgoing: _Direction) -> None:
        self._connection = connection
        self._incoming = incoming
        self._outgoing = outgoing

    async def send(self, message: Message) -> None:
        await self._connection.changed.until(lambda: self._connection.broken or self._outgoing.message is None)
        if self._connection.broken:
            raise StreamBrokenError("the other end has closed the stream")
        self._outgoing.message = bytes(message)
        self._connection.changed.notify()

    async def receive(self) -> bytes | None:
        incoming = self._incoming
        await self._connection.changed.until(
            lambda: self._connection.broken or incoming.ended or incoming.message is not None
        )
        if self._connection.broken:
            raise StreamBrokenError("the other end has closed the stream")
        message, incoming.message = incoming.message, None
        self._connection.changed.notify()
        return message

    async def end(self) -> None:
        self._outgoing.ended = True
        self._connection.changed.notify()

    def cancel(self) -> None:
        self._connection.broken = True
        self._connection.changed.notify()


def local_streams() -> tuple[LocalStream, LocalStream]:
    """Return the two ends of a new stream."""
    connection, one_way, other_way = _Connection(), _Direction(), _Direction()
    return LocalStream(connection, one_way, other_way), LocalStream(connection, other_way, one_way)


@dataclass(frozen=True, slots=True)
class _Meeting:
    """The first stream of a call, until the second one comes."""

    stream: Stream
    passing: Passing


class Relay:
    """The relay of one node. No handler waits for a call of its own, only for calls of the two nodes (invariant 3)."""

    def __init__(self, run_id: RunId, throttle: Throttle, tasks: Tasks, leaving: Callable[[], bool]) -> None:
        """throttle: limits what relayed calls take of this node's processor time and bandwidth. While this node is
        `leaving`, only its own calls are accepted; calls that run go on.
        """
        self._run_id = run_id
        self._throttle = throttle
        self._tasks = tasks
        self._switchboard = Switchboard()
        self._meetings: dict[bytes, _Meeting] = {}
        self._watch = Watch()
        self._leaving = leaving
        self._closed = False

    def close(self) -> None:
        """Accept no more waiting nodes and no more calls. Calls that run go on."""
        self._closed = True
        self._watch.notify()

    async def wait(self, data: bytes) -> bytes:
        """Answer a node that waits for calls: with a ticket as soon as there is one, or without after a while."""
        node = self._request(data).source
        number = self._switchboard.wait(node, _now())
        if number is None:
            raise TransportError("too many nodes wait for calls here")
        await self._watch.until(lambda: self._closed or self._switchboard.has_answer(node, number), WAIT_S)
        return encode_relay_ticket(self._switchboard.answer(node, number, _now()))

    async def call(self, data: bytes) -> bytes:
        """Call a node that waits here; return the caller's ticket."""
        request = self._request(data)
        if self._closed or self._leaving():
            raise TransportError("this node is leaving the run")
        return encode_relay_ticket(self._call(request.source, request.callee))

    def call_from_here(self, own: str, callee: str) -> tuple[Stream, bytes]:
        """Call a node that waits here from this node itself, named `own`; return its stream to the relay and a ticket.

        Raises `TransportError` if the callee does not wait here.
        """
        ticket = self._call(own, callee)
        near, far = local_streams()
        self._tasks.start(f"relay a call to {callee}", self._serve_here(far))
        return near, ticket

    def _call(self, caller: str, callee: str) -> bytes:
        """Register a call, and wake the callee; return the ticket. Raises `TransportError`."""
        ticket = secrets.token_bytes(TICKET_BYTES)
        if why := self._switchboard.call(caller, callee, ticket, _now()):
            raise TransportError(why)
        self._watch.notify()
        return ticket

    async def _serve_here(self, stream: LocalStream) -> None:
        """Serve this node's own stream of a call."""
        PROVEN_NAMES.set(None)  # no certificate proves this node's name to itself
        try:
            await self.serve(stream)
        except BaseException as error:
            stream.cancel()
            if not isinstance(error, AdpsgdError):  # the caller reports an AdpsgdError
                raise
        else:
            await stream.end()

    async def serve(self, stream: Stream) -> None:
        """Serve one of the two streams of a call, until the call is over."""
        join = await self._admit(stream)
        passing = self._meet(stream, join.ticket)
        try:
            await asyncio.wait({passing}, timeout=ANSWER_S)
            if not passing.done():
                raise StreamBrokenError("the other node did not answer the call")
            await asyncio.wait({passing.result()})
            if passing.result().cancelled():
                raise StreamBrokenError("the other node has lost its connection to this relay")
            passing.result().result()  # raises what has ended the call early
        finally:
            self._meetings.pop(join.ticket, None)
            self._switchboard.end(join.ticket)
            if passing.done():
                await end(passing.result())  # else it would use this stream after its handler has ended

    async def _admit(self, stream: Stream) -> RelayJoin:
        """Receive and check the first message of a stream."""
        async with broken_after(ANSWER_S, "the node that connected sent nothing"):
            message = await stream.receive()
        join = decode_relay_join(message or b"")
        check_caller_name(join.source)
        if not self._switchboard.join(join.ticket, join.source, _now()):
            raise StreamBrokenError("this ticket is unknown or has expired")
        return join

    def _request(self, data: bytes) -> RelayRequest:
        """Decode and check a request."""
        request = decode_relay_request(data)
        check_caller_name(request.source)
        if self._closed or request.run_id != self._run_id:
            raise TransportError("this node is leaving the run" if self._closed else "this node is in another run")
        return request

    def _meet(self, stream: Stream, ticket: bytes) -> Passing:
        """Return what will hold the task that passes on messages, once both streams of a call are here."""
        meeting = self._meetings.pop(ticket, None)
        if meeting is None:
            self._meetings[ticket] = _Meeting(stream, asyncio.get_running_loop().create_future())
            return self._meetings[ticket].passing
        meeting.passing.set_result(asyncio.create_task(self._pass(meeting.stream, stream), name="relay a call"))
        return meeting.passing

    async def _pass(self, one: Stream, other: Stream) -> None:
        """Pass on messages in both directions, until both nodes have ended their streams."""
        try:
            async with asyncio.timeout(SILENCE_S) as silence, asyncio.TaskGroup() as group:
                for source, target in ((one, other), (other, one)):
                    group.create_task(self._throttle.meter(self._copy(source, target, silence)))
        except TimeoutError:
            raise StreamBrokenError(f"neither node sent anything for {SILENCE_S:g} s") from None
        except BaseExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def _copy(self, source: Stream, target: Stream, silence: asyncio.Timeout) -> None:
        """Pass on the messages of one node, one at a time, so that this node never holds more."""
        await target.send(encode_relay_data(b""))  # says that the source is here
        while (message := await source.receive()) is not None:
            if len(message) > MAX_PART_BYTES:
                raise StreamBrokenError(
                    f"the node that relays this call passes on at most {MAX_PART_BYTES} bytes at once, but got "
                    f"{len(message)}; if this happens again, install the same version of adpsgd-node on all nodes"
                )
            if not silence.expired():
                silence.reschedule(_now() + SILENCE_S)
            if not isinstance(source, LocalStream) and not isinstance(target, LocalStream):
                await self._throttle.give(len(message))  # a call of this node itself counts what it sends
            await target.send(message)


def _now() -> float:
    return asyncio.get_running_loop().time()

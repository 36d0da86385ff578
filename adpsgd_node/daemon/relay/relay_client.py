"""Make and answer calls through a relay: a member that passes calls on to a node that nobody can dial.

`RelayClient` waits at relays for calls, calls other nodes that wait there, and opens the streams of these calls. With
it, `RelayedCalls` answers the calls of other nodes while nobody can dial this node, and `RelayedTransport` extends a
transport by calls to such nodes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field

from adpsgd_node.core.joining.mismatch import unreadable
from adpsgd_node.core.membership.member import Member
from adpsgd_node.core.relay import ANSWER_S, PAUSE_S, WAIT_S, RelayChoice, callee_of, next_relay
from adpsgd_node.daemon.relay.relay import Relay
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.errors import (
    AdpsgdError,
    DeadlineError,
    RemoteError,
    StreamBrokenError,
    TransportError,
    UnreachableError,
    WireError,
)
from adpsgd_node.ids import Address, RunId
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.relayed_stream import RelayedStream
from adpsgd_node.net.transport import PROVEN_NAMES, Method, Stream, StreamHandler, StreamMethod, Transport, UnaryHandler
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.relay import (
    RelayJoin,
    RelayRequest,
    decode_relay_ticket,
    encode_relay_join,
    encode_relay_request,
)

JOIN_S = 3 * ANSWER_S
"""Time until the other node has come to the relay, and both have completed the TLS handshake, in seconds."""

MAX_ANSWERED = 8
"""Most calls that are answered at one time. Further ones expire at the relay: it may have made them up."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayClient:
    """The relays that one node uses."""

    own: str
    """Name of this node."""
    run_id: RunId
    transport: Transport
    credentials: Credentials
    live: Callable[[], Collection[Member]]
    """Returns the live members."""
    own_relay: Relay | None = None
    """This node's own relay; None: this node is outbound-only, and has none."""
    _choice: RelayChoice = field(default_factory=RelayChoice)

    def relays(self, callee: str) -> list[Member]:
        """Return the relays through which to call a node, the best one first."""
        return self._choice.relays(callee, self.live(), _now())

    async def wait(self, relay: Member) -> bytes:
        """Wait for a call; return its ticket, or nothing if none came for a while. Raises `TransportError`."""
        began = _now()
        try:
            ticket = await self._ask(relay, Method.RELAY_WAIT, "", WAIT_S + ANSWER_S)
        except TransportError:
            self._choice.failed(relay.name, _now())
            raise
        if not ticket and _now() - began < ANSWER_S:  # else this node would ask it again and again
            self._choice.failed(relay.name, _now())
        return ticket

    async def call(self, relay: Member, callee: str, method: Method | StreamMethod) -> RelayedStream:
        """Open a stream to a node that waits at this relay; its first message names the method.

        Raises `TransportError`.
        """
        if self.own_relay is not None and relay.name == self.own:
            inner, ticket = self.own_relay.call_from_here(self.own, callee)
            stream, _ = await self._join(inner, relay, ticket, callee)
        else:
            stream, _ = await self.join(relay, await self._call_through(relay, callee), callee)
        try:
            await stream.send(method.value.encode())
        except BaseException:
            stream.cancel()  # else the relay would keep the call open
            raise
        return stream

    async def join(self, relay: Member, ticket: bytes, callee: str = "") -> tuple[RelayedStream, frozenset[str]]:
        """Open this node's stream of a call; return it, and the names in the certificate of the other node.

        callee: the node that must answer; empty: this node answers. Raises `TransportError`.
        """
        inner = await self.transport.open(relay.address, StreamMethod.RELAY_CARRY)
        return await self._join(inner, relay, ticket, callee)

    async def _join(
        self, inner: Stream, relay: Member, ticket: bytes, callee: str
    ) -> tuple[RelayedStream, frozenset[str]]:
        """Meet the other node of a call over `inner`, this node's stream to the relay; return the same as `join`."""
        joined = False
        try:
            async with asyncio.timeout(JOIN_S):
                await inner.send(encode_relay_join(RelayJoin(self.own, ticket)))
                if await inner.receive() is None:
                    raise StreamBrokenError("the relay ended the call")
                stream = RelayedStream(inner, self.credentials, callee=callee)
                names = await stream.handshake()
                joined = True
                return stream, names
        except TimeoutError:
            raise StreamBrokenError(f"{relay.name} did not connect the two nodes within {JOIN_S:g} s") from None
        except WireError as error:
            raise StreamBrokenError(unreadable(error, relay.name)) from error
        except (OSError, ValueError) as error:  # no file descriptor is left, or a wrong name
            raise StreamBrokenError(str(error)) from error
        finally:
            if not joined:
                inner.cancel()

    async def _call_through(self, relay: Member, callee: str) -> bytes:
        """Call a node that waits at another node's relay; return the ticket."""
        try:
            return await self._ask(relay, Method.RELAY_CALL, callee, ANSWER_S)
        except RemoteError:  # the relay works, but the node does not wait there
            raise
        except TransportError:
            self._choice.failed(relay.name, _now())
            raise

    async def _ask(self, relay: Member, method: Method, callee: str, timeout_s: float) -> bytes:
        """Make a call to a relay; return the ticket in its answer."""
        request = encode_relay_request(RelayRequest(self.run_id, self.own, callee))
        answer = await self.transport.call(relay.address, method, request, timeout_s=timeout_s)
        try:
            return decode_relay_ticket(answer)
        except WireError as error:
            raise TransportError(unreadable(error, relay.name)) from error


def _now() -> float:
    return asyncio.get_running_loop().time()


class RelayedCalls:
    """Waits at a relay while another node may need one to call this node."""

    def __init__(
        self,
        client: RelayClient,
        tasks: Tasks,
        unary: Mapping[Method, UnaryHandler],
        streams: Mapping[StreamMethod, StreamHandler],
        *,
        needed: Callable[[], bool],
    ) -> None:
        """unary, streams: the handlers of the calls that are taken. needed: returns whether to wait for calls."""
        self._client = client
        self._tasks = tasks
        self._unary = {method.value.encode(): handler for method, handler in unary.items()}
        self._streams = {method.value.encode(): handler for method, handler in streams.items()}
        self._needed = needed
        self._waiting = self._closed = False
        self._answered = 0
        self._log = EventLog("relay")

    def close(self) -> None:
        """Answer no more calls. Those that are being answered go on."""
        self._closed = True

    def neighbors_changed(self) -> None:
        """Begin to wait for calls if that is necessary."""
        if self._needed() and not (self._waiting or self._closed):
            self._waiting = True
            self._tasks.start("wait for calls at a relay", self._wait())

    async def _wait(self) -> None:
        """Wait for calls, and answer each in a task of its own."""
        relay = None
        try:
            while self._needed() and not self._closed:
                relay = next_relay(self._client.relays(self._client.own), relay)
                if relay is None:
                    await asyncio.sleep(PAUSE_S)  # then those that have failed are tried again
                    continue
                try:
                    ticket = await self._client.wait(relay)
                except TransportError as error:
                    self._log.debug("cannot wait for calls", relay=relay.id, cause=error)
                    continue  # with the next relay, as this one is left out for a while
                if ticket and self._answered < MAX_ANSWERED and not self._closed:
                    self._answered += 1
                    self._tasks.start(f"answer a call through {relay.name}", self._answer(relay, ticket))
        finally:
            self._waiting = False

    async def _answer(self, relay: Member, ticket: bytes) -> None:
        """Answer one call."""
        stream = None
        try:
            stream, names = await self._client.join(relay, ticket)
            if self._client.credentials.proves_names:
                PROVEN_NAMES.set(names)
            await self._serve(stream)
            await stream.close()
        except (AdpsgdError, TimeoutError) as error:
            self._log.debug("a call through a relay ended early", relay=relay.id, cause=error)
        except Exception as error:
            self._log.exception(
                "a bug in adpsgd-node interrupted a request of another node; nothing needs to be done: this node and "
                "its training go on",
                error,
            )
        finally:
            self._answered -= 1
            if stream is not None:
                stream.cancel()

    async def _serve(self, stream: RelayedStream) -> None:
        """Serve a call by the handler of the method that its first message names."""
        async with asyncio.timeout(ANSWER_S):
            method = await stream.receive() or b""
        if (handler := self._streams.get(method)) is not None:
            await handler(stream)
        elif (answer := self._unary.get(method)) is not None:
            async with asyncio.timeout(ANSWER_S):
                request = await stream.receive() or b""
            await stream.send(await answer(request))
        else:
            raise WireError(f"{method[:80]!r} cannot be called through a relay")


class RelayedTransport(Transport):
    """Carries calls to an address of the form `relay/NAME` through a relay, and passes on all others."""

    def __init__(self, client: RelayClient) -> None:
        self._client = client
        self._inner = client.transport

    async def serve(
        self, unary: Mapping[Method, UnaryHandler], streams: Mapping[StreamMethod, StreamHandler]
    ) -> Address:
        return await self._inner.serve(unary, streams)

    async def call(self, peer: Address, method: Method, request: bytes, *, timeout_s: float) -> bytes:
        if not (callee := callee_of(peer)):
            return await self._inner.call(peer, method, request, timeout_s=timeout_s)
        try:
            async with asyncio.timeout(timeout_s):
                stream = await self._open(callee, method)
                try:
                    await stream.send(request)
                    answer = await stream.receive()
                except BaseException:
                    stream.cancel()
                    raise
        except TimeoutError:
            raise DeadlineError(f"{callee} did not answer in time through a relay") from None
        except WireError as error:
            raise StreamBrokenError(unreadable(error, callee)) from error
        await stream.close()
        if answer is None:
            raise StreamBrokenError(f"{callee} ended the call without an answer")
        return answer

    async def open(self, peer: Address, method: StreamMethod, *, bulk: bool = False) -> Stream:
        if callee := callee_of(peer):
            return await self._open(callee, method)
        return await self._inner.open(peer, method, bulk=bulk)

    def expect(self, peer: Address, name: str) -> None:
        self._inner.expect(peer, name)

    async def close(self, *, grace_s: float) -> None:
        await self._inner.close(grace_s=grace_s)

    async def _open(self, callee: str, method: Method | StreamMethod) -> RelayedStream:
        """Open a stream to a node through the first relay at which it waits."""
        why = "no member can relay calls"
        for relay in self._client.relays(callee):
            try:
                return await self._client.call(relay, callee, method)
            except TransportError as error:
                why = str(error)
        raise UnreachableError(f"cannot reach {callee} through another node: {why}")

"""Simulate one node's exchanges: the daemon's exchange engine with simulated streams, timers and parameters.

`SimulatedInitiation` and `SimulatedResponse` put a stream and a `Watchdog` around `core.exchange.initiator` and
`core.exchange.responder`.

`SimulatedReplica` holds the node's parameters as integers, and records everything that changed them. Half of a
difference is rounded towards zero, so the two sides of an exchange change by exact negatives, as with IEEE floats
(invariant 1). Sums over nodes can be compared exactly: a drift is a bug, never rounding.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial

from adpsgd_node.core.exchange.chunk_check import TOO_FAR
from adpsgd_node.core.exchange.engine import AskReconciled, ExchangeEngine, ExchangeHost, Terms
from adpsgd_node.core.exchange.frame import (
    AbortReason,
    Accept,
    Chunk,
    Close,
    CodecName,
    Decline,
    DeclineReason,
    ExchangeEnd,
    Open,
    Outcome,
    Reconcile,
    Reconciled,
    ReconcileEnd,
    Role,
)
from adpsgd_node.core.exchange.initiator import Initiator, SendChunk, SendClose, StreamBroke, chunks_of_exchange
from adpsgd_node.core.exchange.journal import ExchangeKey
from adpsgd_node.core.exchange.quarantine import Offence, OffenceKind, Quarantine
from adpsgd_node.core.exchange.rate import PeerRate, PeerRates
from adpsgd_node.core.exchange.responder import Merged, Responder
from adpsgd_node.core.membership import Member
from adpsgd_node.ids import PROTOCOL_VERSION, Address, NodeId, RunId, SchemaHash
from adpsgd_node.sim.clock import Timer
from adpsgd_node.sim.cluster.setup import ExchangeCounters, ExchangeSetup
from adpsgd_node.sim.cluster.transport import Process, SimulatedTransport, StreamEnd, StreamEvent
from adpsgd_node.wire.limits import MAX_WINDOW

_RUN = RunId("simulation")
_SCHEMA = SchemaHash(bytes(32))
_CHUNK_BYTES = 16
QUARANTINE_PACE = 20.0
"""How many times shorter a quarantine is than on a real node, because simulated runs are short."""
LONGEST_WAIT_S = 2.0
"""Longest time in seconds for which an inbound exchange waits before it is accepted or declined."""

START_RANGE = 1 << 40
STEP_RANGE = 1 << 30
"""Largest initial value, and largest change by one step: so large that rounding to integers does not matter."""


def encoded(value: int) -> bytes:
    """Encode a chunk's value as it is sent to a peer."""
    return value.to_bytes(_CHUNK_BYTES, "big", signed=True)


def decoded(content: bytes | memoryview) -> int:
    """Decode what `encoded` returned."""
    return int.from_bytes(content, "big", signed=True)


class SimulatedReplica:
    """The parameters of one process, one integer per chunk."""

    def __init__(self, chunk_count: int, rng: random.Random) -> None:
        self.values = [rng.randrange(-START_RANGE, START_RANGE) for _ in range(chunk_count)]
        self.exchanged: dict[NodeId, list[int]] = {}
        """What exchanges with each peer, in either role, added to each chunk, minus what was reverted."""
        self._own = list(self.values)  # the values without any exchange

    def step(self, rng: random.Random) -> None:
        """Change every chunk at random, as an optimizer step does."""
        self.write([value + rng.randrange(-STEP_RANGE, STEP_RANGE) for value in self.values])

    def write(self, values: Sequence[int]) -> None:
        """Give the chunks these values, outside of any exchange."""
        self._own = [own + new - old for own, new, old in zip(self._own, values, self.values, strict=True)]
        self.values = list(values)

    def merge(self, peer: NodeId, index: int, theirs: int, mine: int, scale: float) -> None:
        """Move a chunk from `mine` half-way to `theirs`, or by the fraction `scale` of that."""
        self._move(peer, index, self.delta(theirs - mine, scale))

    def revert(self, peer: NodeId, index: int, theirs: int, mine: int, scale: float) -> None:
        """Undo a `merge` with the same arguments."""
        self._move(peer, index, -self.delta(theirs - mine, scale))

    def delta(self, difference: int, scale: float) -> int:
        """Return half of a difference times `scale`; the negative difference gives the exact negative."""
        if scale != 1.0:
            difference = int(difference * scale)
        return difference // 2 if difference >= 0 else -(-difference // 2)

    def is_consistent(self) -> bool:
        """Return whether steps and exchanges explain every value."""
        moved = [sum(column) for column in zip(*self.exchanged.values(), strict=True)] or [0] * len(self.values)
        return self.values == [own + delta for own, delta in zip(self._own, moved, strict=True)]

    def exchanged_with(self, peer: NodeId) -> Sequence[int]:
        """Return what exchanges with one peer added to each chunk."""
        return self.exchanged.get(peer) or [0] * len(self.values)

    def _move(self, peer: NodeId, index: int, delta: int) -> None:
        self.values[index] += delta
        self.exchanged.setdefault(peer, [0] * len(self.values))[index] += delta


class SimulatedInitiation:
    """One outbound exchange; calls `ended` once, when it is over."""

    def __init__(self, node: ExchangeNode, address: Address, open_: Open, ended: Callable[[ExchangeEnd], None]):
        self.peer = open_.responder
        self.exchange_id = open_.exchange_id
        self.began = node.now
        self._node = node
        self._ended = ended
        self._exchange: Initiator[int] = Initiator(open_, node.setup.window, self._apply)
        self._watchdog = node.watchdog(self.peer, self._late)
        self._end = node.transport.open(node.process, address)
        self._end.take = self.take
        self._end.send(open_)
        if (
            open_.exchange_id % 2 == 0 and not open_.count
        ):  # sending chunks before the `Accept` is allowed for whole models
            self._send(self._exchange.begin())

    def take(self, event: StreamEvent) -> None:
        """Process one event of the stream."""
        if self._exchange.result is not None:
            return
        self._watchdog.heard(event)
        self._send(self._exchange.take(event))
        if self._exchange.result is not None:
            self._finish(self._exchange.result)

    def break_off(self, cause: str) -> None:
        """Cancel the stream; the exchange then ends in a separate event, not within this call."""
        self._end.cancel()
        self._node.process.after(0.0, self.take, StreamBroke(cause))

    def _late(self, complaint: str) -> None:
        if not self._end.cancelled_by_peer:
            self._node.counts.late(self.began)
        self.take(StreamBroke(complaint))

    def _send(self, items: Iterable[SendChunk | SendClose]) -> None:
        """Send chunks of this node's model, or the end of the exchange."""
        for item in items:
            match item:
                case SendChunk(index, applied_through):
                    value = self._node.replica.values[self._exchange.first + index]
                    self._exchange.remember_sent(index, value)
                    self._end.send(Chunk(index, applied_through, encoded(value)))
                    self._note("sends chunk", index, applied_through)
                case SendClose(applied_through):
                    self._end.send(Close(applied_through))
                    self._end.finish()
                    self._note("sends Close", applied_through, applied_through)

    def _apply(self, index: int, chunk: Chunk, mine: int) -> bool:
        """Move a chunk of the model towards the answered one. mine: its value when it was sent. False: refused."""
        if self._node.guard_refuses(self.peer):
            self._note("refuses chunk", index, self._exchange.applied)
            return False
        self._node.replica.merge(self.peer, index, decoded(chunk.data), mine, chunk.scale)
        self._note("applies chunk", index, index + 1)
        return True

    def _finish(self, ended: ExchangeEnd) -> None:
        self._watchdog.stop(complete=ended.outcome is Outcome.COMPLETE)
        self._end.cancel()  # has no effect if the peer has closed it already
        self._ended(ended)

    def _note(self, what: str, number: int, applied: int) -> None:
        if self._node.trace is not None:
            self._node.note(f"{self._node.id}/{self.exchange_id} {what} {number}, applied through {applied}")


@dataclass(frozen=True, slots=True)
class SimulatedUndo:
    """What is needed to revert one averaged chunk."""

    index: int
    theirs: int
    mine: int
    scale: float


class SimulatedResponse:
    """One inbound exchange that the engine has accepted."""

    def __init__(self, node: ExchangeNode, end: StreamEnd, open_: Open) -> None:
        self.began = node.now
        self._node = node
        self._end = end
        self._exchange: Responder[SimulatedUndo, Chunk] = Responder(node.engine, open_, MAX_WINDOW, self._merge)
        self.key = self._exchange.key
        self._watchdog = node.watchdog(self.key.initiator, self._late)
        end.take = self.take
        end.send(Accept(0))

    def take(self, event: StreamEvent) -> None:
        """Process one event of the stream."""
        if self._exchange.result is not None:
            return
        self._watchdog.heard(event)
        if (answer := self._exchange.take(event)) is not None:
            self._end.send(answer)
        if self._exchange.result is not None:
            self._finish()

    def break_off(self, cause: str) -> None:
        """Cancel the stream; the exchange then ends in a separate event, not within this call."""
        self._end.cancel()
        self._node.process.after(0.0, self.take, StreamBroke(cause))

    def _late(self, complaint: str) -> None:
        if not self._end.cancelled_by_peer:
            self._node.counts.late(self.began)
        self.take(StreamBroke(complaint))

    def _merge(self, index: int, chunk: Chunk) -> Merged[SimulatedUndo, Chunk] | AbortReason:
        """Average a received chunk with this node's, and return the answer and how to undo it, or why it is refused."""
        if self._node.guard_refuses(self.key.initiator):
            self._note("refuses chunk", index)
            return AbortReason.NON_FINITE_THEIRS
        theirs, mine, scale = decoded(chunk.data), self._node.replica.values[index], self._node.scale()
        if self._node.chunk_undecodable():
            self._note("cannot read the codes of chunk", index)
            # neither side moves the chunk, so there is nothing to undo
            return Merged(SimulatedUndo(index, theirs, mine, 0.0), Chunk(chunk.index, 0, encoded(mine), TOO_FAR))
        self._node.replica.merge(self.key.initiator, index, theirs, mine, scale)
        self._note("merges chunk", index)
        return Merged(SimulatedUndo(index, theirs, mine, scale), Chunk(chunk.index, 0, encoded(mine), scale))

    def _finish(self) -> None:
        """Close the stream, or cancel it if the exchange broke, and tell the node that the exchange is over."""
        ended = self._exchange.result
        assert ended is not None
        self._watchdog.stop(complete=ended.outcome is Outcome.COMPLETE)
        if ended.cause:
            self._end.cancel()
        else:
            self._end.close()
        self._node.response_ended(self, ended)

    def _note(self, what: str, index: int) -> None:
        if self._node.trace is not None:  # most runs write no transcript: save them the formatting
            self._node.note(f"{self.key} {what} {index}")


class Watchdog:
    """Calls `complain` once if a peer is too slow, measured by its earlier rate, as `daemon.exchange.pace` does."""

    def __init__(self, process: Process, rate: PeerRate, total_bytes: int, complain: Callable[[str], None]) -> None:
        self._process = process
        self._rate = rate
        self._total_bytes = total_bytes
        self._complain = complain
        self._limits = rate.deadlines(total_bytes, total_bytes)
        self._began = self._last = process.clock.now
        self._due: float | None = min(self._limits.idle_s, self._limits.whole_s) + self._began
        process.after(self._due - self._began, self._look)

    def heard(self, event: StreamEvent) -> None:
        """Record that an event arrived. As in the daemon, the time until a stream breaks is no measurement."""
        if self._due is not None and not isinstance(event, StreamBroke):
            now = self._process.clock.now
            self._rate.waited(now - self._last)
            self._last = now
            self._due = min(self._began + self._limits.whole_s, now + self._limits.idle_s)

    def stop(self, *, complete: bool) -> None:
        """Stop watching; a `complete` exchange is included in the peer's measured rate."""
        self._due = None
        if complete:
            self._rate.completed(self._total_bytes, self._process.clock.now - self._began)

    def _look(self) -> None:
        """Complain if a time limit of the exchange has passed; otherwise check again when the next one ends."""
        now = self._process.clock.now
        if self._due is None:
            return
        if now < self._due:
            self._process.after(self._due - now, self._look)
            return
        self._due = None
        self._rate.timed_out()
        whole = now >= self._began + self._limits.whole_s
        self._complain(
            f"not done after {self._limits.whole_s:.3g} s" if whole else f"no message for {self._limits.idle_s:.3g} s"
        )


class ExchangeNode(ExchangeHost[SimulatedUndo]):
    """The exchanges of one process, a limited number in each direction."""

    replica_type = SimulatedReplica

    def __init__(
        self,
        process: Process,
        transport: SimulatedTransport,
        setup: ExchangeSetup,
        counters: ExchangeCounters,
        rng: random.Random,
        address_of: Callable[[NodeId], Address | None],
        trace: Callable[[str], None] | None = None,
        optional_rng: random.Random | None = None,
    ) -> None:
        """optional_rng: random source for the optional features of `setup`.

        It is separate so that transcripts without these features stay the same.
        """
        self.id = process.life.id
        self.process = process
        self.transport = transport
        self.setup = setup
        self.counts = counters
        self.trace = trace
        self.replica = self.replica_type(setup.chunk_count, rng)
        self.engine: ExchangeEngine[SimulatedUndo] = ExchangeEngine(self.id, _RUN, self)
        self.outbound: dict[NodeId, SimulatedInitiation] = {}
        self.inbound: dict[ExchangeKey, SimulatedResponse] = {}
        self.served_at = -1.0
        """Time at which this node last completed an exchange that a peer had started."""
        self.ready = False
        self.stopping = False
        self._rng = rng
        self._optional_rng = optional_rng or random.Random(0)
        self._quarantine = Quarantine()
        self._replacing = False  # whether `replace_model` is running
        self._address_of = address_of
        self._rates = PeerRates()
        self._reconciling_timer = Timer(process.at, self._reconcile_due)
        process.accept = self._accept
        process.reconcile = self._reconcile

    @property
    def now(self) -> float:
        return self.process.clock.now

    @property
    def busy(self) -> bool:
        """Whether an exchange runs here, in either role."""
        return bool(self.outbound or self.inbound)

    def note(self, text: str) -> None:
        """Add a line to the transcript."""
        if self.trace is not None:
            self.trace(f"{self.id} {text}")

    def guard_refuses(self, peer: NodeId) -> bool:
        """Return whether this node refuses the next chunk of a peer; drawn at random."""
        refuses = self._rng.random() < self.setup.refusals
        if refuses and self.setup.quarantines:
            self._quarantine.offended(peer, Offence(OffenceKind.NON_FINITE, 0), self.now * QUARANTINE_PACE)
        return refuses

    def chunk_undecodable(self) -> bool:
        """Return whether a chunk cannot be decoded; drawn at random."""
        return self._drawn(self.setup.undecodable)

    def quarantine_of(self, peer: NodeId) -> str:
        """Return why a peer is in quarantine; empty if it is not."""
        return self._quarantine.why(peer, self.now * QUARANTINE_PACE)

    def may_exchange_with(self, peer: NodeId) -> bool:
        """Return whether an exchange with a peer may be started."""
        return self.engine.may_begin(peer) and not self.quarantine_of(peer)

    def scale(self) -> float:
        """Return the fraction of a difference that a responder applies; clipped at random."""
        return 1.0 if self._rng.random() >= self.setup.clips else self._rng.random()

    def watchdog(self, peer: NodeId, complain: Callable[[str], None]) -> Watchdog:
        """Return a watchdog that calls `complain` if an exchange with `peer` is too slow from now on."""
        return Watchdog(self.process, self._rates.of(peer), self.setup.chunk_count * _CHUNK_BYTES, complain)

    # Called by the exchange engine

    def is_live(self, peer: NodeId) -> bool:
        return self._address_of(peer) is not None

    def revert(self, key: ExchangeKey, undo: SimulatedUndo) -> None:
        self.replica.revert(key.initiator, undo.index, undo.theirs, undo.mine, undo.scale)

    def reconciled(self, role: Role, peer: NodeId, end: ReconcileEnd) -> None:
        # What this side has applied of the broken exchange stays, so its sum may differ from the peer's.
        given_up = end is ReconcileEnd.EVICTED and not self.is_live(peer)
        if role is Role.RESPONDER and (given_up or self._replacing):
            self.counts.evicted.add(frozenset((self.id, peer)))
        self.counts.reconciled[end] += 1
        self.note(f"reconciling with {peer} ended: {end.value}")

    # Called by the simulation

    def begin(self) -> None:
        """Get the first model."""
        self.ready = True

    def step(self, rng: random.Random) -> None:
        self.replica.step(rng)

    def completed(self, open_: Open) -> Open:
        """Return the opening of an exchange with what a subclass adds to it."""
        return open_

    def judge(self, open_: Open) -> Decline | None:  # noqa: ARG002 - for subclasses
        """Return a subclass's reason to decline an exchange that could begin."""
        return None

    def initiate(self, peer: Member, ended: Callable[[Outcome], None]) -> None:
        """Start an exchange with a peer; `ended` gets its outcome."""
        assert len(self.outbound) < self.setup.at_once, "too many outbound exchanges at a time"
        self.counts.started += 1
        exchange_id = self.engine.begin(peer.id)
        part = range(0)
        if self._drawn(self.setup.parts):
            part = chunks_of_exchange(self._optional_rng.random(), self.setup.chunk_count, exchange_id)
        open_ = Open(
            protocol=PROTOCOL_VERSION,
            run_id=_RUN,
            schema=_SCHEMA,
            initiator=self.id,
            responder=peer.id,
            exchange_id=exchange_id,
            codec=CodecName.FP32,
            chunk_bytes=_CHUNK_BYTES,
            chunk_count=self.setup.chunk_count,
            step=0,
            first=part.start,
            count=len(part),
        )
        self.note(f"{self.id}/{exchange_id} opens with {peer.id}")
        ended_with = partial(self.initiation_ended, peer.id, ended)
        self.outbound[peer.id] = SimulatedInitiation(self, peer.address, self.completed(open_), ended_with)

    def replace_model(self) -> None:
        """At random, replace the model by a larger one that keeps the current values."""
        if not self._drawn(self.setup.replacements):
            return
        self.note("replaces its model")
        self.break_off("the model was replaced")
        self._replacing = True  # tells `reconciled` that what only this side has applied stays
        self.engine.model_replaced()
        self._replacing = False

    def break_off(self, cause: str) -> None:
        """Break off all exchanges."""
        for initiation in self.outbound.values():
            initiation.break_off(cause)
        for response in self.inbound.values():
            response.break_off(cause)

    def peer_dead(self, peer: NodeId) -> None:
        """Break off all exchanges with a member that was declared dead."""
        if peer in self.outbound:
            self.outbound[peer].break_off(f"{peer} is held dead")
        for key, response in list(self.inbound.items()):
            if key.initiator == peer:
                response.break_off(f"{peer} is held dead")

    def peer_over(self, peer: NodeId) -> None:
        """Forget a process that has left or was replaced by a later one of the same node."""
        self.peer_dead(peer)
        self.engine.peer_over(peer)
        self._rates.forget(peer)
        self._quarantine.forget(peer)

    def response_ended(self, response: SimulatedResponse, ended: ExchangeEnd) -> None:
        """Record that an inbound exchange is over."""
        del self.inbound[response.key]
        self.engine.inbound_ended(response.key)
        self.counts.ended(self.now - response.began)
        if ended.outcome is Outcome.COMPLETE:
            self.served_at = self.now
        self.note(f"{response.key} ends here as {ended.outcome.value}" + (f": {ended.cause}" if ended.cause else ""))

    def reason_to_decline(self, open_: Open) -> Decline | None:
        """Return the answer that declines an exchange; None to accept it."""
        terms = Terms(
            self_id=self.id,
            run_id=_RUN,
            schema=_SCHEMA,
            chunk_bytes=_CHUNK_BYTES,
            chunk_count=self.setup.chunk_count,
            ready=self.ready,
            poisoned=False,
            stopping=self.stopping,
            inbound=len(self.inbound),
            max_inbound=self.setup.max_inbound,
        )
        return self.engine.decide(open_, terms, self.quarantine_of(open_.initiator), self.judge)

    def opened(self, end: StreamEnd, event: StreamEvent, *, waited: bool = False) -> None:
        """Process the first event on a stream that a peer opened."""
        if not isinstance(event, Open):
            end.cancel()
            return
        if not waited and self._drawn(self.setup.waits) and self.reason_to_decline(event) is None:
            unread: list[StreamEvent] = []
            end.take = unread.append
            wait_s = self._optional_rng.uniform(0.0, LONGEST_WAIT_S)
            self.process.after(wait_s, self._decide_again, end, event, unread)
            return
        key = ExchangeKey(event.initiator, event.exchange_id)
        decline = self.reason_to_decline(event)
        if decline is not None:
            self.note(f"{key} is declined: {DeclineReason(decline.reason).name.lower()}")
            end.send(decline)
            end.close()
            return
        self.note(f"{key} is accepted")
        self.inbound[key] = SimulatedResponse(self, end, event)

    def _decide_again(self, end: StreamEnd, event: StreamEvent, unread: list[StreamEvent]) -> None:
        """Accept or decline an exchange that has waited, then process what arrived meanwhile."""
        end.take = partial(self.opened, end)
        self.opened(end, event, waited=True)
        for each in unread:
            end.take(each)

    def _drawn(self, probability: float) -> bool:
        """Return True with this probability."""
        return probability > 0 and self._optional_rng.random() < probability

    def _accept(self, end: StreamEnd) -> None:
        """Serve a stream that a peer has opened: its first event is passed to `opened`."""
        end.take = partial(self.opened, end)

    def _reconcile(self, reconcile: Reconcile) -> Reconciled:
        """Answer a peer that asks to reconcile a broken exchange."""
        reconciled = self.engine.reconcile(reconcile)
        if reconcile.responder == self.id:
            key = ExchangeKey(reconcile.initiator, reconcile.exchange_id)
            told = f"{reconciled.outcome.name.lower()}, reverts {reconciled.reverted}"
            self.note(f"{key} is reconciled at {reconcile.applied_through}: {told}")
        return reconciled

    def initiation_ended(self, peer: NodeId, ended: Callable[[Outcome], None], how: ExchangeEnd) -> None:
        """Record how an exchange that this node started has ended, then call `ended` with the outcome."""
        initiation = self.outbound.pop(peer)
        self.counts.outcomes[how.outcome] += 1
        self.counts.ended(self.now - initiation.began)
        self.note(
            f"{self.id}/{initiation.exchange_id} ends as {how.outcome.value}, applied {how.applied}"
            + (f": {how.cause}" if how.cause else "")
        )
        self.engine.ended(initiation.peer, how, self.now)
        self._reconciling_timer.set(self.engine.deadline())
        self.process.after(0.0, ended, how.outcome)

    def _reconcile_due(self) -> None:
        """Ask peers to reconcile broken exchanges, now that the engine's deadline has passed."""
        for ask in self.engine.expire(self.now):
            self._ask(ask)
        self._reconciling_timer.set(self.engine.deadline())

    def _ask(self, ask: AskReconciled) -> None:
        """Ask a peer to reconcile a broken exchange, and pass its answer to the engine."""
        address = self._address_of(ask.reconcile.responder)
        assert address is not None, "the engine asks only live peers"

        def answered(answer: Reconciled | None) -> None:
            if answer is None:
                self.engine.unanswered(ask.reconcile, self.now, timed_out=True)
                self._reconciling_timer.set(self.engine.deadline())
            else:
                self.engine.answered(ask.reconcile, answer.outcome)

        self.transport.call(self.process, address, ask.reconcile, ask.timeout_s, answered)

"""Run a node's exchanges over network streams, by the rules of `core.exchange.engine`.

`ExchangeIO` starts exchanges, and answers those of peers. If a stream breaks, the responder may have applied deltas
that the initiator has not. `Reconciler` then tells the responder which chunks the initiator has applied, at the times
that the engine chooses. The responder undoes the others, so that no exchange stays half-done (invariant 2).
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from dataclasses import replace
from typing import Any

from adpsgd_node.core.algorithms.ad_psgd import LONG_EXCHANGE_S
from adpsgd_node.core.exchange.encoding import Encoding
from adpsgd_node.core.exchange.engine import AskReconciled, ExchangeEngine, ExchangeHost, Terms
from adpsgd_node.core.exchange.frame import (
    Accept,
    Decline,
    DeclineReason,
    ExchangeEnd,
    Open,
    Outcome,
    ReconcileEnd,
    Role,
)
from adpsgd_node.core.exchange.initiator import chunks_of_exchange
from adpsgd_node.core.exchange.journal import ExchangeKey, Journal
from adpsgd_node.core.exchange.rate import PeerRate, PeerRates
from adpsgd_node.core.gain.rule import OuterRule
from adpsgd_node.daemon.config.settings import DEFAULT_WINDOW, ExchangeConfig
from adpsgd_node.daemon.exchange.chunk_averager import ChunkAverager, Undo
from adpsgd_node.daemon.exchange.chunk_checks import ChunkChecks
from adpsgd_node.daemon.exchange.conversation import Conversation
from adpsgd_node.daemon.exchange.exchange_context import DeclinedError, ExchangeContext, wait_for_recent_parameters
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.pace import OPEN_WAIT_S, ExchangeDeadlines
from adpsgd_node.daemon.exchange.sides import Initiation, Response
from adpsgd_node.daemon.runtime.task import Tasks, Watch
from adpsgd_node.errors import DeadlineError, TransportError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, Address, NodeId, RunId
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.net.transport import (
    BULK_BYTES,
    Method,
    Stream,
    StreamMethod,
    Transport,
    broken_after,
    check_caller_name,
)
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.framing import (
    decode_frame,
    decode_reconcile,
    decode_reconciled,
    encode_frame,
    encode_reconcile,
    encode_reconciled,
)

__all__ = ["ExchangeContext", "ExchangeIO"]

AHEAD_BYTES = 1 << 18
"""Models up to this size in fp32 are sent before the peer has accepted the exchange. On a local network, where
a declined exchange wastes little, models up to `BULK_BYTES` are, as that saves both daemons a wake-up."""


class ExchangeIO(ExchangeHost[Undo]):
    """The exchanges of one node. Call `set_model_buffer` with a model buffer, set `ready`, then call `initiate`."""

    def __init__(
        self,
        identity: NodeId,
        run_id: RunId,
        transport: Transport,
        config: ExchangeConfig,
        context: ExchangeContext,
        tasks: Tasks,
    ) -> None:
        self.ready = False
        """Whether this node has the run's model and takes part in exchanges; else it declines those of peers."""
        self.poisoned = False
        """Whether this node's parameters are not finite, so that peers' exchanges are declined."""
        self.closed = False
        """Whether this node's process ends, as it also does after the run, without having left it."""
        self.paused = False
        """Decline peers' exchanges as busy for now. The caller must not start any itself."""
        self.max_inbound = config.max_inbound
        """Number of peers' exchanges that may run at the same time; further ones are declined as busy."""
        self._one_at_a_time = False
        self.waits_for_admission = False
        """Whether an exchange started here waits for the peer to admit it, as long as the peer lives (D-PSGD)."""
        self._identity = identity
        self._run_id = run_id
        self._transport = transport
        self._config = config
        self._context = context
        self._engine: ExchangeEngine[Undo] = ExchangeEngine(identity, run_id, self)
        self._changed = Watch()
        """Notified whenever an exchange has begun, ended or been reconciled, when a peer has died, and when
        `one_at_a_time` changes."""
        self._reconciling = Reconciler(self._engine, transport, context.address_of, tasks)
        self._chunk_checks = ChunkChecks(config.clip_exchange, context.quarantined)
        self._rates = PeerRates()
        self.model_buffer: ModelBuffer | None = None
        self.averager: ChunkAverager | None = None
        self._exclusive = False
        """Whether the exchange that this node has started must be the only one between it and that peer.

        If two nodes call each other at once, both exchanges move each chunk half of the way, so the models swap places.
        A short exchange soon has another try. But long ones end together, and so begin together again, and quantized
        ones add noise each time, until the models diverge.
        """
        self._latest_s = 0.0
        """`ExchangeReport.transfer_s` of the latest complete exchange, in either role."""
        self._asking = 0
        """Number of exchanges that peers have started and that run or wait for admission."""
        self._streams: dict[NodeId, set[Stream]] = {}
        """Streams of all exchanges that run or wait for admission, in both roles."""
        self._opening: dict[NodeId, asyncio.Timeout] = {}
        """For each exchange that this node has started and that has no stream yet, the means to end it."""

    def set_model_buffer(self, model_buffer: ModelBuffer, own: Sequence[int] = ()) -> None:
        """Use this model buffer for all further exchanges.

        Exchanges on an earlier model buffer are lost with that buffer, as after a restart. `own` has the positions of
        the module buffers that each node keeps to itself.
        """
        self.break_off()
        self.model_buffer, self.averager = model_buffer, ChunkAverager(model_buffer, own)
        self._engine.model_replaced()
        self._chunk_checks.set_model(model_buffer.layout, self.averager.spans)

    @property
    def one_at_a_time(self) -> bool:
        """Whether exchanges of this node must not overlap. After training, overlapping ones bring models less close."""
        return self._one_at_a_time

    @one_at_a_time.setter
    def one_at_a_time(self, value: bool) -> None:
        self._one_at_a_time = value
        self._changed.notify()

    async def wait_for_others(self) -> None:
        """Wait for the exchanges that peers have started, if `one_at_a_time`."""
        await self._changed.until(lambda: not (self.one_at_a_time and self.inbound))

    @property
    def is_mostly_idle(self) -> bool:
        """Whether most chunks of the model stay as they are on all nodes."""
        return self.averager is not None and 2 * len(self.averager.distances.idle) > len(self.averager.spans)

    @property
    def elements(self) -> int:
        """Number of values in the model; 0: there is no model yet."""
        return 0 if self.model_buffer is None else self.model_buffer.layout.elements

    @property
    def journal(self) -> Journal[Undo]:
        """Chunks applied here for initiators that have not acknowledged them yet."""
        return self._engine.journal

    @property
    def inbound(self) -> Collection[ExchangeKey]:
        """Running exchanges that peers started."""
        return self._engine.inbound.keys()

    def break_off(self) -> None:
        """Break all running exchanges, as this node's parameters must not be sent to others any more."""
        for streams in self._streams.values():
            for stream in list(streams):
                stream.cancel()

    @property
    def initiating(self) -> bool:
        """Whether an exchange that this node started is running."""
        return bool(self._engine.outbound)

    @property
    def running(self) -> int:
        """Number of running exchanges, in both roles."""
        return len(self._engine.inbound) + len(self._engine.outbound)

    @property
    def unreconciled(self) -> int:
        """Number of interrupted exchanges not reconciled yet, in both roles, including those with dead peers."""
        return len(self._engine.unreconciled) + max(0, len(self.journal) - len(self.inbound))

    def may_exchange_with(self, peer: NodeId) -> bool:
        """Return whether the last exchange with this peer is over and reconciled, and the peer is not in quarantine."""
        return self._engine.may_begin(peer) and not self.quarantine_of(peer) and not self._context.held()

    def freeze(self, frozen: bool) -> None:
        """True: average the parameters as the trainer last published them; False: with all exchanges since then."""
        if self.averager is not None:
            self.averager.frozen = frozen

    def set_outer_rule(self, rule: OuterRule) -> None:
        """Set the rule of the outer steps that precede exchanges."""
        if self.averager is not None:
            self.averager.outer_momentum.set(rule)

    def quarantine_of(self, peer: NodeId) -> str:
        """Return why this node has paused exchanges with this peer; empty when it has not."""
        return self._chunk_checks.why(peer, asyncio.get_running_loop().time())

    def paused_with(self, peer: NodeId) -> bool:
        """Return whether exchanges with this peer are paused, by either of the two nodes."""
        return self._chunk_checks.paused_with(peer, asyncio.get_running_loop().time())

    @property
    def quarantined(self) -> int:
        """Number of peers in quarantine."""
        return self._chunk_checks.quarantined(asyncio.get_running_loop().time())

    def refused_by_peers(self) -> str:
        """Return a sentence if several peers refuse this node's parameters, else an empty string."""
        return self._chunk_checks.problem(asyncio.get_running_loop().time())

    def last_message(self, peer: NodeId) -> float:
        """Return the event-loop time of a peer's last message in an exchange; -inf: there is none, or it broke off."""
        return self._rates.last_message(peer)

    def is_local(self, peer: NodeId) -> bool:
        """Return whether exchanges have shown that a peer is on the local network."""
        return self._rates.of(peer).local

    def bytes_per_s(self, peer: NodeId) -> float:
        """Return the speed of the fastest exchange with a peer, in each direction; 0 if there was none."""
        return self._rates.of(peer).best_bytes_per_s

    def peer_dead(self, peer: NodeId) -> None:
        """Break the running exchanges with a member that counts as dead."""
        if (opening := self._opening.pop(peer, None)) is not None:
            opening.reschedule(0)  # the transport would wait much longer, and this node would call no other meanwhile
        for stream in list(self._streams.get(peer, ())):
            stream.cancel()
        self._changed.notify()  # `wait_until_quiet` waits only for live peers

    def peer_over(self, peer: NodeId) -> None:
        """Forget a peer's process that has left the run or was restarted."""
        self.peer_dead(peer)
        self._engine.peer_over(peer)
        self._chunk_checks.forget(peer)
        self._rates.forget(peer)

    async def initiate(
        self, peer: NodeId, address: Address, coding: Encoding, *, fraction: float = 1.0
    ) -> ExchangeReport:
        """Exchange with one peer; report and return how it ended. An interrupted one is reconciled in the background.

        fraction: part of the model's chunks to exchange, up to 1.
        """
        assert self.waits_for_admission or not self._engine.outbound, "one outbound exchange at a time"
        assert self.may_exchange_with(peer)
        self._exclusive = not self.waits_for_admission and (coding.bits > 0 or self._latest_s > LONG_EXCHANGE_S)
        if self._exclusive and any(key.initiator == peer for key in self.inbound):
            return ExchangeReport(role=Role.INITIATOR, peer=peer, outcome=Outcome.DECLINED)
        exchange_id = self._engine.begin(peer)
        try:
            work = self._initiate(peer, address, exchange_id, coding, fraction)
            report: ExchangeReport = await self._context.throttle.meter(work)
        finally:
            if peer in self._engine.outbound:  # it ended before anything was sent
                self._engine.ended(peer, ExchangeEnd(Outcome.UNREACHABLE, 0), asyncio.get_running_loop().time())
            self._changed.notify()
        self._report(report)
        return report

    async def _initiate(
        self, peer: NodeId, address: Address, exchange_id: int, coding: Encoding, fraction: float
    ) -> ExchangeReport:
        """Open a stream and exchange over it; tell the engine how that ended."""
        assert self.model_buffer is not None
        assert self.averager is not None
        averager, loop = self.averager, asyncio.get_running_loop()
        try:
            async with asyncio.timeout(None) as opening:
                self._opening[peer] = opening
                await wait_for_recent_parameters(self.model_buffer)
                started, first_step = loop.time(), self.model_buffer.header.step
                bulk = 4 * self.model_buffer.layout.elements >= BULK_BYTES
                stream = await self._transport.open(address, StreamMethod.EXCHANGE, bulk=bulk)
        except (TransportError, TimeoutError) as error:
            cause = f"{peer.name} does not run any more" if opening.expired() else str(error)
            return ExchangeReport(role=Role.INITIATOR, peer=peer, outcome=Outcome.UNREACHABLE, cause=cause)
        finally:
            self._opening.pop(peer, None)
        open_, rate = self._open(peer, exchange_id, coding, fraction), self._rates.of(peer)
        initiation = Initiation(
            stream,
            open_,
            averager,
            self._chunk_checks.of(peer),
            window=self._window(rate, open_, coding),
            ahead=self._may_send_ahead(open_, rate),
            repeats=coding.repeats,
            pace=self._pace(rate, waits_for_admission=self.waits_for_admission),
            throttle=self._context.throttle,
        )
        self._streams.setdefault(peer, set()).add(stream)
        try:
            await initiation.run()
        finally:
            self._drop(peer, stream)
            self._engine.ended(peer, initiation.end, loop.time())
            self._reconciling.set_timer()
        self._check_own_chunks(initiation, averager)
        self._context.chunks_answered(initiation.chunks)
        return initiation.report(seconds=loop.time() - started, steps_during=self.model_buffer.header.step - first_step)

    def _may_send_ahead(self, open_: Open, rate: PeerRate) -> bool:
        """Return whether to send chunks before the peer accepts: if they are few, and it usually accepts at once.

        Values that wait at a busy peer get old, and averaging old values raises the loss.
        """
        most_bytes = BULK_BYTES if rate.local else AHEAD_BYTES
        few = 4 * self.elements <= most_bytes and not (open_.count or open_.pieces or open_.bits or open_.own)
        return few and rate.known and rate.accepts_at_once and not self.waits_for_admission

    def _open(self, peer: NodeId, exchange_id: int, coding: Encoding, fraction: float) -> Open:
        """Return the first message of an exchange."""
        assert self.model_buffer is not None
        assert self.averager is not None
        layout = self.model_buffer.layout
        part = chunks_of_exchange(fraction, len(layout.chunks), exchange_id)
        whole = len(part) == len(layout.chunks)
        slow = coding.for_slow_link or self._latest_s > LONG_EXCHANGE_S
        copied, staleness = self._context.age(peer)
        return Open(
            protocol=PROTOCOL_VERSION,
            run_id=self._run_id,
            schema=layout.schema,
            initiator=self._identity,
            responder=peer,
            exchange_id=exchange_id,
            codec=coding.codec,
            chunk_bytes=layout.chunk_bytes,
            chunk_count=len(layout.chunks),
            step=self.model_buffer.header.step,
            progress=self._context.progress(),
            clip=self._config.clip_exchange,
            round=self._context.round(),
            bits=0 if self._config.clip_exchange else coding.bits,  # clipping needs norms, which quantized chunks hide
            first=part.start,
            count=0 if whole else len(part),
            own=self.own_digest(),
            copied=copied,
            staleness=staleness,
            gain=self._context.signal(part),
            # In a round of D-PSGD no step runs, so no values get old, and its duration includes the wait for peers.
            pieces=self.averager.pieces if whole and slow and not self.waits_for_admission else 0,
        )

    def own_digest(self) -> bytes:
        """Return the digest of the buffers that this node keeps to itself; empty: all buffers are averaged."""
        return self.averager.own.digest if self.averager is not None and self._context.keeps_own() else b""

    def _report(self, report: ExchangeReport) -> None:
        """Report an exchange to the checks of received chunks and to the rest of the daemon."""
        self._chunk_checks.ended(report, asyncio.get_running_loop().time())
        if report.outcome is Outcome.COMPLETE:
            self._latest_s = report.transfer_s
        elif report.outcome is Outcome.BROKEN:
            self._rates.of(report.peer).last_message = -math.inf
        self._context.report(report)

    async def converse(self, stream: Stream) -> None:
        """Serve one inbound exchange."""
        await self._context.throttle.meter(self._converse(stream))

    async def _converse(self, stream: Stream) -> None:
        """Read the first message; then take part in the exchange once it is admitted, or decline it."""
        async with broken_after(OPEN_WAIT_S, "the node that connected sent nothing"):
            message = await stream.receive()
        if message is None:
            return
        frame = decode_frame(message)
        if not isinstance(frame, Open):
            raise WireError(f"the first message of an exchange must be Open, but {type(frame).__name__} came")
        check_caller_name(frame.initiator.name)
        if self._chunk_checks.pardons(frame.initiator, frame.copied, asyncio.get_running_loop().time()):
            self._context.pardoned()
        decline = self._reason_to_decline(frame, self._asking)
        if decline is None:
            with contextlib.suppress(DeclinedError):  # tells the schedule that this exchange does not take place
                async with self._admission(frame, stream) as waited:
                    if waited:  # the reasons to decline may have changed
                        decline = self._reason_to_decline(frame, self._asking - 1)
                    if decline is not None:
                        raise DeclinedError
                    await self._respond(stream, frame, len(message))
        if decline is None:
            return
        await stream.send(encode_frame(decline))
        outcome = Outcome.DECLINED if decline.reason is DeclineReason.BUSY else Outcome.REFUSED
        self._report(ExchangeReport(role=Role.RESPONDER, peer=frame.initiator, outcome=outcome, decline=decline))

    @contextlib.asynccontextmanager
    async def _admission(self, open_: Open, stream: Stream) -> AsyncIterator[bool]:
        """Wait until a peer's exchange may run; run it inside the context. If the peer dies, this is cancelled."""
        initiator = open_.initiator
        self._asking += 1
        self._streams.setdefault(initiator, set()).add(stream)
        try:
            async with self._context.admission(initiator, open_.round) as waited:
                yield waited
        finally:
            self._asking -= 1
            self._drop(initiator, stream)

    def _collides(self, initiator: NodeId) -> bool:
        """Return whether an exchange with `initiator` would overlap one that this node has started.

        If two nodes call each other, the one whose name sorts first declines, so that its own exchange runs.
        """
        return any(peer != initiator or self._identity.name < initiator.name for peer in self._engine.outbound)

    def _reason_to_decline(self, open_: Open, others: int) -> Decline | None:
        """Return the reason to decline an exchange, or None. `others`: number of other exchanges that peers started."""
        model_buffer = self.model_buffer
        mutual = self._exclusive and open_.initiator in self._engine.outbound
        only_one = self.one_at_a_time or (mutual and self._collides(open_.initiator))
        terms = Terms(
            self_id=self._identity,
            run_id=self._run_id,
            schema=model_buffer.layout.schema if model_buffer else None,
            chunk_bytes=model_buffer.layout.chunk_bytes if model_buffer else 0,
            chunk_count=len(model_buffer.layout.chunks) if model_buffer else 0,
            ready=self.ready,
            poisoned=self.poisoned,
            stopping=self.stopping,
            # With one exchange at a time, one that this node has started counts too.
            inbound=others + (only_one and self._collides(open_.initiator)),
            max_inbound=1 if only_one else self.max_inbound,
            paused=self.paused or self._context.held(),
        )
        why = self._chunk_checks.why(open_.initiator, asyncio.get_running_loop().time())
        return self._engine.decide(open_, terms, why, self._context.judge)

    # Callbacks of the engine

    def is_live(self, peer: NodeId) -> bool:
        """Return whether a peer's process is alive, according to membership."""
        return self._context.address_of(peer) is not None

    def revert(self, key: ExchangeKey, undo: Undo) -> None:
        """Undo the averaging of one chunk."""
        del key
        assert self.averager is not None, "the chunk was applied to a model buffer"
        self.averager.revert(undo.code, undo.chunk, undo.theirs, undo.mine, undo.scale)

    def reconciled(self, role: Role, peer: NodeId, end: ReconcileEnd) -> None:
        """Report how the reconciliation of an interrupted exchange ended."""
        del role, peer
        self._context.reconciled(end)
        self._changed.notify()

    def chunks_applied(self, role: Role, key: ExchangeKey, chunks: int) -> None:
        """Report how many chunks of an exchange stay applied on this side."""
        self._context.chunks_applied(role, key, chunks)

    async def _respond(self, stream: Stream, open_: Open, open_bytes: int) -> None:
        """Accept a peer's exchange and take part in it. `open_bytes`: size of the `Open` message."""
        assert self.model_buffer is not None
        assert self.averager is not None
        loop = asyncio.get_running_loop()
        averager, started, first_step = self.averager, loop.time(), self.model_buffer.header.step
        chunk_check = self._chunk_checks.of(open_.initiator)
        chunk_check.tighten(open_.clip)
        chunk_check.share = self._context.share(open_.initiator)
        pace = self._pace(self._rates.of(open_.initiator))
        if open_.pieces and (open_.count or open_.pieces != averager.pieces):  # the peer cuts its model differently
            open_ = replace(open_, pieces=0)
        own = bool(open_.own) and open_.own == self.own_digest()
        response = Response(
            stream,
            open_,
            open_bytes,
            averager,
            chunk_check,
            self._engine,
            pace=pace,
            throttle=self._context.throttle,
            without_own=own,
        )
        try:
            # The initiator has just measured its own change. After a wait, this node's would cover other steps, the two
            # would look less alike than they are, and the gain would be too high.
            is_recent = not self.model_buffer.stale(self.model_buffer.first_read)
            gain = self._context.signal(open_.chunks) if is_recent else None
            await response.wait_for_turn(to_answer=True)  # before `Accept`, from which the initiator measures the link
            await wait_for_recent_parameters(self.model_buffer)
            gain = response.accept_signal = gain or self._context.signal(open_.chunks)
            accept = Accept(
                first_step,
                self._context.progress(),
                self._context.round(),
                own=own,
                gain=gain,
                pieces=open_.pieces > 0,
            )
            await response.run(encode_frame(accept))
        finally:
            self._engine.inbound_ended(response.exchange.key)
            self._changed.notify()
            self._check_own_chunks(response, averager)
            steps_during = self.model_buffer.header.step - first_step
            self._report(response.report(seconds=loop.time() - started, steps_during=steps_during))
        if response.end.cause:
            stream.cancel()

    def _check_own_chunks(self, conversation: Conversation, averager: ChunkAverager) -> None:
        """Report a chunk of this node that an exchange found not finite, unless the model buffer was replaced since."""
        if averager is self.averager and (ruined := conversation.own_fault()) is not None:
            self._context.poisoned(ruined)

    def _window(self, rate: PeerRate, open_: Open, coding: Encoding) -> int:
        """Return how many chunks or pieces may wait for a peer's answers."""
        if self._config.window is not None:
            return self._config.window
        window = rate.window(DEFAULT_WINDOW, self._config.chunk_bytes)
        if self.waits_for_admission or not (open_.pieces or coding.for_slow_link):  # see `_open` for D-PSGD
            return window
        total_bytes = coding.value_bytes * self.elements * len(open_.chunks) / open_.chunk_count
        return min(window, rate.needed_window(len(open_.spans), total_bytes))

    def _pace(self, rate: PeerRate, *, waits_for_admission: bool = False) -> ExchangeDeadlines:
        """Return the deadlines of an exchange with a peer of this speed."""
        assert self.model_buffer is not None
        layout = self.model_buffer.layout
        total_bytes = 4 * layout.elements
        message_bytes = min(total_bytes, layout.chunk_bytes)
        return ExchangeDeadlines(rate, total_bytes, message_bytes, waits_for_admission=waits_for_admission)

    def _drop(self, peer: NodeId, stream: Stream) -> None:
        """Forget the stream of an exchange that has ended."""
        streams = self._streams[peer]
        streams.discard(stream)
        self._changed.notify()
        if not streams:
            del self._streams[peer]

    async def reconcile(self, request: bytes) -> bytes:
        """Answer an initiator's `Reconcile`: undo the chunks that it did not apply, and end the exchange for good."""
        reconcile = decode_reconcile(request)
        check_caller_name(reconcile.initiator.name)
        reconciled = self._engine.reconcile(reconcile)
        self._changed.notify()
        return encode_reconciled(reconciled)

    @property
    def stopping(self) -> bool:
        """Whether this node leaves or ends, so that peers' exchanges are declined."""
        return self.closed or self._context.leaving()

    async def drain(self, timeout_s: float) -> bool:
        """Accept no more exchanges, then wait as `wait_until_quiet` does."""
        self.closed = True
        return await self.wait_until_quiet(timeout_s)

    async def wait_until_quiet(self, timeout_s: float) -> bool:
        """Wait until no exchange runs, in either role, and all with live peers are reconciled; False: time ran out."""
        return await self._changed.until(
            lambda: not self.running and not self._engine.has_unreconciled_live_peer(), timeout_s
        )


class Reconciler:
    """The calls and timers that reconcile one node's interrupted exchanges."""

    def __init__(
        self,
        engine: ExchangeEngine[Any],
        transport: Transport,
        address_of: Callable[[NodeId], Address | None],
        tasks: Tasks,
    ) -> None:
        self._engine = engine
        self._transport = transport
        self._address_of = address_of
        self._tasks = tasks
        self._timer: asyncio.TimerHandle | None = None
        self._log = EventLog("exchange")

    def set_timer(self) -> None:
        """Set the timer to the engine's next deadline. Call this after each change that may move the deadline."""
        if self._timer is not None:
            self._timer.cancel()
        due = self._engine.deadline()
        self._timer = None if due is None else asyncio.get_running_loop().call_at(due, self._expire)

    def _expire(self) -> None:
        """Ask the responders that the engine names, and set the timer again."""
        for ask in self._engine.expire(asyncio.get_running_loop().time()):
            reconcile = ask.reconcile
            name = f"reconcile exchange {reconcile.exchange_id} with {reconcile.responder}"
            self._tasks.start(name, self._ask(ask))
        self.set_timer()

    async def _ask(self, ask: AskReconciled) -> None:
        """Ask a responder to undo what this node has not applied of an interrupted exchange, and pass its answer, or
        that none came, to the engine.
        """
        reconcile, address = ask.reconcile, self._address_of(ask.reconcile.responder)
        name = reconcile.responder.name
        now = asyncio.get_running_loop().time
        try:
            if address is None:
                raise TransportError(f"{name} does not run any more")
            answer = await self._transport.call(
                address, Method.SETTLE, encode_reconcile(reconcile), timeout_s=ask.timeout_s
            )
            outcome = decode_reconciled(answer).outcome
        except (TransportError, WireError) as error:
            if isinstance(error, WireError):
                self._log.warning(
                    f"could not read an answer of {name}; this node asks again, and training goes on. "
                    "If this message repeats, install the same version of adpsgd-node on both nodes",
                    peer=reconcile.responder,
                    error=error,
                )
            self._engine.unanswered(reconcile, now(), timed_out=isinstance(error, DeadlineError))
            self.set_timer()
            return
        if self._engine.answered(reconcile, outcome) is ReconcileEnd.EVICTED:
            self._log.info(
                f"no action needed: averaging the model with {name} was interrupted, which may have "
                "changed the models of both nodes slightly; both models can still be used, and training goes on",
                peer=reconcile.responder,
                exchange=reconcile.exchange_id,
                applied_here=reconcile.applied_through,
            )

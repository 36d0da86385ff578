"""Connect simulated processes by TCP streams and by calls: messages arrive in order, late, or never.

A lost message is sent again and delays those behind it, until the sender gives up. Each end notices at a different time
that its stream broke, or not at all; messages in flight may be lost or still arrive.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from adpsgd_node.core.exchange.frame import Frame, Reconcile, Reconciled
from adpsgd_node.core.exchange.initiator import StreamBroke, StreamEnded
from adpsgd_node.ids import Address
from adpsgd_node.sim.clock import Clock
from adpsgd_node.sim.cluster.membership import MemberProcess
from adpsgd_node.sim.cluster.network import Network

FIRST_RESEND_S = 0.2
LARGEST_RESEND_S = 0.4
GIVE_UP_S = 15.0
"""Seconds without a delivery after which a sender breaks its stream."""
LATEST_NOTICE_S = 1.0
"""Longest time in seconds until an end notices that its stream broke, if it notices at all."""
LATEST_STRAGGLER_S = 3.0
"""Longest delay in seconds of a message that was in flight when its stream broke, if it arrives at all."""
LATEST_REPLAY_S = 5.0
"""Longest time in seconds after which a proxy repeats a broken stream or a call."""

StreamEvent = Frame | StreamEnded | StreamBroke


class Process:
    """Delivers messages and timers to one process: later if it is paused, never if it has ended."""

    def __init__(self, life: MemberProcess, clock: Clock) -> None:
        self.life = life
        self.clock = clock
        self.vanished = False
        """Whether its machine is gone too: then nothing answers at its address, not even with a connection reset."""
        self.ends: dict[StreamEnd, None] = {}
        """Its ends of open streams, in the order in which they were created."""
        self.accept: Callable[[StreamEnd], None] = lambda end: end.cancel()
        """Serves a stream that a peer opened."""
        self.reconcile: Callable[[Reconcile], Reconciled] | None = None
        """Answers a peer's `Reconcile`."""
        self._late: list[Callable[[], object]] = []  # timers that came due while the process was paused

    @property
    def running(self) -> bool:
        return self.life.running

    def deliver(self, action: Callable[..., object], *arguments: object) -> None:
        """Deliver something that arrived: now, or when the process resumes."""
        if not self.life.running:
            return
        if self.life.paused:
            self.life.unread.append(lambda: self.deliver(action, *arguments))
        else:
            action(*arguments)

    def at(self, time: float, action: Callable[..., object], *arguments: object) -> None:
        """Call `action(*arguments)` in this process at `time`."""
        self.clock.at(time, self._fire, action, arguments)

    def after(self, seconds: float, action: Callable[..., object], *arguments: object) -> None:
        """Call `action(*arguments)` in this process after `seconds`."""
        self.at(self.clock.now + seconds, action, *arguments)

    def run_overdue_timers(self) -> None:
        """Run the timers that came due while the process was paused."""
        late, self._late = self._late, []
        for action in late:
            action()

    def _fire(self, action: Callable[..., object], arguments: tuple[object, ...]) -> None:
        """Run a timer that is due: now, or when the process resumes."""
        if not self.life.running:
            return
        if self.life.paused:
            self._late.append(lambda: self._fire(action, arguments))
        else:
            action(*arguments)


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamFaults:
    """Probabilities with which streams break by themselves."""

    reset: float = 0.0
    """Probability that a message breaks its stream instead of arriving in order."""
    unnoticed: float = 0.2
    """Probability that one end of a broken stream is not notified."""
    replay: float = 0.0
    """Probability that the frames of a broken stream, or a call, are delivered twice, as a proxy's retries do."""


class StreamEnd:
    """One end of a stream. Its owner sets `take`, which gets every frame, and finally `StreamEnded` or
    `StreamBroke`."""

    def __init__(self, stream: SimulatedStream, process: Process | None, address: Address) -> None:
        self.address = address
        self.process = process
        self.take: Callable[[StreamEvent], None] = lambda _event: None
        self.open = True
        self.finished = False
        """Whether it was closed in good order: frames that still arrive are then ignored, not answered with a reset."""
        self.backlog: deque[StreamEvent] = deque()
        self.last_arrival = 0.0
        self.stalled_since = 0.0
        self.stream = stream

    @property
    def cancelled_by_peer(self) -> bool:
        """Whether the other end has broken the stream. If its notice is lost, only a deadline can close this end."""
        other = self.stream.other(self)
        return not (other.open or other.finished)

    def send(self, event: Frame) -> None:
        """Send one frame."""
        self.stream.send(self, event)

    def finish(self) -> None:
        """Announce that no more frames follow those already sent."""
        self.stream.send(self, StreamEnded())

    def close(self) -> None:
        """Announce that no more frames follow, and read nothing more; for the serving end."""
        self.finish()
        self._shut()
        self.finished = True

    def cancel(self) -> None:
        """Break the stream. The other end is notified, unless the notice is lost."""
        if self.open:
            self._shut()
            self.backlog.clear()
            self.stream.tell_broken(self)

    def abandon(self) -> None:
        """Close this end without a notice, because its process has ended."""
        self.open = False
        self.backlog.clear()

    def receive(self, event: StreamEvent) -> None:
        """Process a frame or notice that arrived."""
        if not self.open:
            if not self.finished and not isinstance(event, StreamBroke):
                self.stream.tell_broken(self)  # as a closed socket answers
            return
        if isinstance(event, StreamBroke) or (isinstance(event, StreamEnded) and self.stream.is_caller(self)):
            self._shut()
        self.take(event)

    def _shut(self) -> None:
        """Close this end, which its process then no longer lists as open."""
        self.open = False
        if self.process is not None:
            self.process.ends.pop(self, None)


class SimulatedStream:
    """Both ends of one stream, and the messages in flight between them."""

    def __init__(self, transport: SimulatedTransport, caller: Process | None, source: Address, target: Address) -> None:
        self._transport = transport
        self._caller = StreamEnd(self, caller, source)
        self._server = StreamEnd(self, None, target)
        self._said: list[StreamEvent] = []
        """What the caller has sent, in case a proxy repeats it."""
        self._torn = False
        """Whether the stream broke between its ends."""
        self._lost = False
        """Whether the stream broke in such a way that the messages in flight were lost."""

    @property
    def caller(self) -> StreamEnd:
        return self._caller

    def is_caller(self, end: StreamEnd) -> bool:
        return end is self._caller

    def send(self, end: StreamEnd, event: StreamEvent) -> None:
        """Send an event from one end to the other, after those that wait to be sent again; the stream may break."""
        if not end.open or self._torn:
            return
        transport = self._transport
        if transport.faults.reset and transport.rng.random() < transport.faults.reset:
            self.tear()
            transport.clock.after(transport.rng.uniform(0.0, LATEST_STRAGGLER_S), self._arrive, self.other(end), event)
            return
        if end is self._caller:
            self._said.append(event)
        if end.backlog or not self._transmit(end, event):
            self._hold(end, event)

    def replay(self, said: Sequence[StreamEvent]) -> None:
        """Deliver frames that were sent on another stream; the answers are ignored."""
        self._caller.open = False
        self._caller.finished = True
        for event in said:
            if not self._transmit(self._caller, event):
                return  # in order or not at all
        self.tell_broken(self._caller)

    def tear(self) -> None:
        """Break the stream between its ends."""
        if self._torn:
            return
        self._torn = True
        rng, faults = self._transport.rng, self._transport.faults
        self._lost = rng.random() < 0.5
        for end in (self._caller, self._server):
            if rng.random() >= faults.unnoticed:
                self._transport.clock.after(rng.uniform(0.0, LATEST_NOTICE_S), self._notice, end, "connection reset")
        if faults.replay and rng.random() < faults.replay:
            self._transport.clock.after(
                rng.uniform(0.0, LATEST_REPLAY_S), self._transport.replay, self._server.address, self._said
            )

    def tell_broken(self, end: StreamEnd) -> None:
        """Notify the other end that this one is closed; the notice may overtake frames sent before it."""
        other = self.other(end)
        transit_s = self._transport.transit_s(end.address, other.address)
        if self._torn or transit_s is None:
            return
        arrival = self._transport.clock.now + transit_s
        if self._transport.rng.random() < 0.5:
            arrival = max(arrival, other.last_arrival)
        self._transport.clock.at(arrival, self._notice, other, "reset by the peer")

    def other(self, end: StreamEnd) -> StreamEnd:
        """Return the opposite end."""
        return self._server if end is self._caller else self._caller

    def _transmit(self, end: StreamEnd, event: StreamEvent) -> bool:
        """Send an event once, to arrive after all earlier ones. Returns False if the network loses it."""
        other = self.other(end)
        transit_s = self._transport.transit_s(end.address, other.address)
        if transit_s is None:
            return False
        clock = self._transport.clock
        other.last_arrival = max(other.last_arrival, clock.now + transit_s)
        clock.at(other.last_arrival, self._arrive, other, event)
        return True

    def _hold(self, end: StreamEnd, event: StreamEvent) -> None:
        """Keep an event that was lost, or that must not overtake a lost one, to send it again."""
        if not end.backlog:
            end.stalled_since = self._transport.clock.now
            self._transport.clock.after(FIRST_RESEND_S, self._resend, end, FIRST_RESEND_S)
        end.backlog.append(event)

    def _resend(self, end: StreamEnd, pause_s: float) -> None:
        """Send the waiting events in order. If one is lost again, retry after a longer pause, or break the stream."""
        if self._torn:
            return
        while end.backlog and self._transmit(end, end.backlog[0]):
            end.backlog.popleft()
        if not end.backlog:
            return
        if self._transport.clock.now - end.stalled_since > GIVE_UP_S:
            end.backlog.clear()
            self._notice(end, "nothing gets through")
            return
        pause_s = min(LARGEST_RESEND_S, 2 * pause_s)
        self._transport.clock.after(pause_s, self._resend, end, pause_s)

    def _arrive(self, end: StreamEnd, event: StreamEvent) -> None:
        """Deliver an event to the process at this end, which accepts the stream with the first one."""
        if self._lost:
            return
        if end.process is None and not self._connect(end):
            return
        process = end.process
        assert process is not None
        if process.running:
            process.deliver(end.receive, event)
        elif not process.vanished:
            self.tell_broken(end)

    def _connect(self, end: StreamEnd) -> bool:
        """Make the process at the server's address accept the stream. Returns False if none does."""
        process = self._transport.process_at(end.address)
        if end is self._caller or process is None:
            return False
        if process.life.outbound_only:
            self._transport.dialed += 1
        if not process.running or process.life.outbound_only:
            if not process.vanished:
                self.tell_broken(end)
            return False
        end.process = process
        process.ends[end] = None
        process.deliver(process.accept, end)
        return True

    def _notice(self, end: StreamEnd, cause: str) -> None:
        """Inform the process at this end that the stream broke."""
        if end.process is not None:
            end.process.deliver(end.receive, StreamBroke(cause))


class SimulatedTransport:
    """Streams and calls between all processes of a simulation."""

    def __init__(
        self,
        clock: Clock,
        network: Network,
        rng: random.Random,
        process_at: Callable[[Address], Process | None],
    ) -> None:
        self.clock = clock
        self.rng = rng
        self.faults = StreamFaults()
        self.process_at = process_at
        self.messages = 0
        """Stream messages, notices that a stream closed, and calls, as handed to the network."""
        self.dialed = 0
        """Streams and calls to outbound-only members, which accept none."""
        self._network = network

    def open(self, caller: Process, target: Address) -> StreamEnd:
        """Open a stream and return the caller's end. If no process serves `target`, the stream breaks later."""
        end = SimulatedStream(self, caller, caller.life.address, target).caller
        caller.ends[end] = None
        return end

    def tear(self, process: Process) -> int:
        """Break all streams of a process; return their number."""
        ends = list(process.ends)
        for end in ends:
            end.stream.tear()
        return len(ends)

    def crash(self, process: Process, *, vanish: bool) -> None:
        """End a process. The other ends of its streams are notified, unless its machine is gone too (`vanish`)."""
        process.vanished = vanish
        for end in list(process.ends):
            if not vanish:
                end.stream.tell_broken(end)
            end.abandon()
        process.ends.clear()

    def replay(self, target: Address, said: Sequence[StreamEvent]) -> None:
        """Deliver frames a second time, on a stream of their own whose answers are ignored."""
        SimulatedStream(self, None, target, target).replay(said)

    def call(
        self,
        caller: Process,
        target: Address,
        request: Reconcile,
        timeout_s: float,
        answered: Callable[[Reconciled | None], None],
    ) -> None:
        """Send a request to a peer; `answered` gets the answer, or None if there is none within `timeout_s`."""
        call = _Call(caller, answered)
        caller.after(timeout_s, call.end, None)
        copies = 2 if self.faults.replay and self.rng.random() < self.faults.replay else 1
        for copy in range(copies):
            transit_s = self.transit_s(caller.life.address, target)
            if transit_s is not None:
                late_s = self.rng.uniform(0.0, LATEST_REPLAY_S) if copy else 0.0
                self.clock.after(transit_s + late_s, self._serve, call, target, request)

    def transit_s(self, source: Address, target: Address) -> float | None:
        """Count one message; return its transit time in seconds, or None if it is lost."""
        self.messages += 1
        link = self._network.link_between(source, target)
        if link is None or self.rng.random() < link.loss:
            return None
        return link.delay_min_s + (link.delay_max_s - link.delay_min_s) * self.rng.random()

    def _serve(self, call: _Call, target: Address, request: Reconcile) -> None:
        """Deliver a request to the process at its address. A machine without that process answers that it failed."""
        process = self.process_at(target)
        if process is None:
            return
        self.dialed += process.life.outbound_only
        if process.running and not process.life.outbound_only:
            process.deliver(self._answer, call, process, request)
        elif not process.vanished:
            self._return(call, target, None)

    def _answer(self, call: _Call, process: Process, request: Reconcile) -> None:
        assert process.reconcile is not None
        self._return(call, process.life.address, process.reconcile(request))

    def _return(self, call: _Call, source: Address, answer: Reconciled | None) -> None:
        transit_s = self.transit_s(source, call.caller.life.address)
        if transit_s is not None:
            self.clock.after(transit_s, call.caller.deliver, call.end, answer)


@dataclass(slots=True)
class _Call:
    """A request that waits for its answer."""

    caller: Process
    answered: Callable[[Reconciled | None], None]
    over: bool = False

    def end(self, answer: Reconciled | None) -> None:
        """Pass the first answer, or None after the timeout, to the caller; ignore what comes later."""
        if not self.over:
            self.over = True
            self.answered(answer)

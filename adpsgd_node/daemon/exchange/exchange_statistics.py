"""Record how a node's exchanges go, and tell the user when they are too rare.

`ExchangeStatistics` records exchanges in metrics and counters, and logs those that a user should know of.
`ExchangeCost` measures what exchanges cost the node during training, and says what keeps the node from making more of
them. `ExchangeGap` detects that the node trains beside others without any successful exchange.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from rich.filesize import decimal

from adpsgd_node.core.exchange.engine import HANDSHAKE_REASONS
from adpsgd_node.core.exchange.frame import Decline, DeclineReason, Outcome, Role
from adpsgd_node.core.exchange.quarantine import QuarantineStart
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.training import TrainerView
from adpsgd_node.telemetry.log import EventLog, OncePer
from adpsgd_node.telemetry.metrics import Metrics
from adpsgd_node.text import measured_duration

LOG_AGAIN_S = 300.0
LEAST_INTERVAL_S = 1.0
"""Shortest time between two log lines for the same reason, however many names peers use."""

KEPT = 7 / 8
"""Weight of a measurement, relative to the next one."""
FULL_RATE = 0.7
"""A node that starts at least this part of the exchanges that its settings ask for is not held back."""
MAIN_PART = 0.5
"""A delay is named as the reason if it takes more than this part of the time for exchanges, pauses apart."""

LEAST_S = 60.0
"""A node may always train for this long without an exchange, however fast earlier ones were."""
USUAL_TIMES = 3.0
"""No gap is reported before this many times the usual duration of an exchange, and the usual steps between two."""
LONGEST_FIRST_S = 600.0
"""Limit for the first exchange, if it progresses and none has failed, as its usual duration is not known yet."""
LONGEST_STEP_S = 30.0
"""A longer time between two steps counts as this long, as the script may have done something else unannounced."""
FADING = 0.9
"""Factor by which the longest duration of an exchange fades with each further exchange."""


class ExchangeStatistics:
    """Counters and measurements of one node's exchanges."""

    def __init__(self, metrics: Metrics, training: TrainerView) -> None:
        self.exchanges = {Role.INITIATOR: 0, Role.RESPONDER: 0}
        """Exchanges that averaged at least one chunk."""
        self.consensus_distance = float("nan")
        """Relative distance of the two models before the latest complete exchange; NaN before the first exchange."""
        self.averaged_at = float("nan")
        """Event-loop time of the latest exchange that averaged at least one chunk; NaN before the first."""
        self.exchange_s = float("nan")
        """Seconds that the latest complete exchange took; NaN before the first."""
        self.cost = ExchangeCost()
        self.gap = ExchangeGap()
        """The time since the last successful exchange, and the failures since."""
        self._metrics = metrics
        self._training = training
        self._step_of_last = 0
        """The trainer's step at the latest exchange that averaged at least one chunk."""
        self._log = EventLog("exchange")
        self._once = OncePer(LOG_AGAIN_S)
        """Limits log lines about the same peer and reason."""
        self._rarely = OncePer(LEAST_INTERVAL_S)
        """Limits log lines with the same reason about any peers."""

    def steps_since_exchange(self) -> int:
        """Return the trainer's steps since the latest exchange that averaged at least one chunk."""
        return max(0, self._training.progress()[0] - self._step_of_last)

    def note(self, report: ExchangeReport, now: float) -> None:
        """Record one exchange, of either role. `now`: event-loop time in seconds."""
        self.gap.ended(report)
        self._metrics.exchange_ended(
            role=report.role,
            outcome=report.outcome,
            seconds=report.seconds,
            sent_bytes=report.bytes_sent,
            received_bytes=report.bytes_received,
            steps_during=report.steps_during,
        )
        if report.non_finite:
            self._metrics.non_finite_chunk()
        if report.decline is not None:
            self._declined(report, report.decline, now)
        if report.outcome is Outcome.BROKEN and self._rarely.due("broken", now):
            self._log.info(
                f"no action needed: averaging the model with {report.peer.name} was interrupted; the models of both "
                "nodes can still be used, and training goes on",
                peer=report.peer,
                cause=report.cause,
            )
        self.cost.note(report, self._training.progress()[0], now)
        if report.moved:
            self.averaged_at = now
            self._moved(report)

    def quarantined(self, start: QuarantineStart, now: float, *, member: bool) -> None:
        """Record that a peer was put into quarantine. member: whether the peer is a known member of the run."""
        offence = start.offence
        self._metrics.quarantined(offence.kind)
        if not member and not self._rarely.due("quarantine", now):
            return  # a stranger could flood the log under ever new names
        name = start.peer.name
        self._log.warning(
            f"{name} sent parameters with {offence}. This node ignored these parameters, so the model of this node can "
            f"still be used, and this node does not average with {name} for {start.seconds:g} s. If this message "
            f"repeats, lower the learning rate in the script of {name}",
            peer=start.peer,
            reason=offence.kind.value,
            chunk=offence.index,
            ratio=f"{offence.ratio:.3g}",
            quarantine_s=start.seconds,
            offences=start.offences,
        )

    def _moved(self, report: ExchangeReport) -> None:
        """Record an exchange that averaged at least one chunk."""
        self.exchanges[report.role] += 1
        self._step_of_last = self._training.progress()[0]
        if report.outcome is Outcome.COMPLETE:
            self.consensus_distance, self.exchange_s = report.distance, report.seconds
            self._metrics.consensus_measured(report.distance)
        if self._training.model_buffer is not None:
            self._training.model_buffer.header.exchanges = sum(self.exchanges.values())

    def _declined(self, report: ExchangeReport, decline: Decline, now: float) -> None:
        """Count a declined exchange, and log it if the user should do something about it."""
        self._metrics.declined(report.role, decline.reason)
        quarantined_by_peer = report.role is Role.INITIATOR and decline.reason is DeclineReason.QUARANTINED
        if not quarantined_by_peer and decline.reason not in HANDSHAKE_REASONS:
            return  # such as a busy peer, which is normal
        if self._once.due((report.peer.name, decline.reason), now) and self._rarely.due(decline.reason, now):
            own, peer = "this node", report.peer.name
            who, whom = (own, peer) if report.role is Role.RESPONDER else (peer, own)
            what = f"{who} refused to average its model with the model of {whom}, as detail explains; training goes on"
            if quarantined_by_peer:
                what = (
                    f"{peer} does not average its model with this node for now, because the last parameters from this "
                    "node seemed wrong; if this message repeats, lower the learning rate in the script of this node"
                )
            reason = DeclineReason(decline.reason).name.lower()
            # A node has been restarted. If two nodes have one name instead, membership ends one of them.
            level = self._log.info if decline.reason is DeclineReason.IDENTITY else self._log.warning
            level(what, reason=reason, detail=decline.detail)


class Delay(enum.Enum):
    """What may keep a node from more exchanges, in words that follow `because`."""

    UPLOAD_LIMIT = "--max-bandwidth limits what this node sends"
    PROCESSORS = "the training script keeps the processors busy"
    PEERS = "the other nodes are averaging with each other"


class _Mean:
    """A mean in which the latest measurements count most."""

    def __init__(self) -> None:
        self.weight = 0.0
        """0: nothing was measured yet."""
        self._sum = 0.0

    def add(self, value: float) -> None:
        """Include a measurement."""
        self._sum, self.weight = KEPT * self._sum + value, KEPT * self.weight + 1

    @property
    def value(self) -> float:
        """The mean; 0 before the first measurement."""
        return self._sum / self.weight if self.weight else 0.0


class ExchangeCost:
    """Means over the complete exchanges of one node while it trained."""

    def __init__(self) -> None:
        self._seconds, self._size, self._steps, self._sent = _Mean(), _Mean(), _Mean(), _Mean()
        """Duration and bytes sent; steps since the exchange before, and all bytes sent since. Of exchanges of both
        roles, only the first after each step counts: the script may be paused during the others."""
        self._started_steps = _Mean()
        """Steps for each exchange that this node started."""
        self._transfer_s = _Mean()
        """Of exchanges that this node started, the first after each step: duration without delays."""
        self._delays_s = {delay: _Mean() for delay in Delay}
        """Of the same exchanges: each delay before and during them."""
        self._last_step: int | None = None
        self._sent_since = 0
        self._last_started: int | None = None
        """The step at the end of the latest exchange that this node started."""
        self._started_in_step = 0
        """Exchanges that this node has started since that step."""
        self._turn_s = 0.0
        """Time for which the next exchange has waited for the processors."""
        self._busy_since: float | None = None
        """Event-loop time from which peers have declined the next exchange as busy; None: they have not."""

    def waited_for_turn(self, seconds: float) -> None:
        """Record how long an exchange had to wait for the processors before it could start."""
        self._turn_s += seconds
        if self._busy_since is not None:
            self._busy_since += seconds  # this time does not count twice

    def note(self, report: ExchangeReport, step: int, now: float) -> None:
        """Record an exchange of either role. step: the trainer's latest step. now: event-loop time."""
        self._sent_since += report.bytes_sent
        started = report.role is Role.INITIATOR
        if report.outcome is not Outcome.COMPLETE:
            if started:
                self._note_failed(report, now)
            return
        if step != self._last_step:
            if self._last_step is not None and step > self._last_step:  # fewer: the script was restarted
                self._seconds.add(report.seconds)
                self._size.add(report.bytes_sent)
                self._steps.add(step - self._last_step)
                self._sent.add(self._sent_since)
            self._sent_since, self._last_step = 0, step
        if started:
            self._note_started(report, step, now)

    def _note_failed(self, report: ExchangeReport, now: float) -> None:
        """Record that an exchange which this node has started was declined, or failed."""
        if report.decline is None or report.decline.reason is not DeclineReason.BUSY:
            self._last_started = None  # leave out the time until the next one: the node waits before it tries again
        elif self._busy_since is None:
            self._busy_since = now

    def _note_started(self, report: ExchangeReport, step: int, now: float) -> None:
        """Record for what the time since the last exchange that this node started was used."""
        began = now - report.seconds
        busy_s = 0.0 if self._busy_since is None else max(0.0, began - self._busy_since)
        if self._last_started is None or step < self._last_started:
            self._started_in_step = 0
        elif step > self._last_started:
            self._started_steps.add((step - self._last_started) / self._started_in_step)
            self._started_in_step = 0
            self._transfer_s.add(max(0.0, report.seconds - report.upload_pause_s - report.turn_wait_s))
            self._delays_s[Delay.UPLOAD_LIMIT].add(report.upload_pause_s)
            self._delays_s[Delay.PROCESSORS].add(self._turn_s + report.turn_wait_s)
            self._delays_s[Delay.PEERS].add(busy_s)
        self._started_in_step += 1
        self._last_started, self._turn_s, self._busy_since = step, 0.0, None

    def describe(self, exchanges_per_step: float, *, chosen: bool = False) -> str:
        """Return sentences with the costs and, if it is certain, what sets the pace; empty if nothing was measured.

        The first begins with a small letter, and the last has no period.
        chosen: whether the node has chosen `exchanges_per_step` itself; it then counts the exchanges of both roles.
        """
        steps, seconds = self._steps.value, self._seconds.value
        if not steps:
            return ""
        often, takes = _every(steps), f"This takes {measured_duration(seconds)}"
        if self._started_steps.weight:  # else only peers start exchanges, at their own pace
            if chosen and FULL_RATE * exchanges_per_step * steps <= 1:
                often += " (more often would hardly end the run sooner)"
            elif not chosen and FULL_RATE * exchanges_per_step * self._started_steps.value <= 1:
                asked, as_asked = _asked(exchanges_per_step), ", as --exchanges-per-step asks"
                # If the two differ, peers start the other exchanges.
                often += as_asked if asked == f"an exchange {often}" else f" (it starts {asked}{as_asked})"
            elif (delay := self._main_delay()) is not None:
                often += f" (not more often, because {delay.value})"
            else:
                takes += f" ({decimal(round(self._size.value / seconds))}/s)"
        sent = f"Per training step, this node sends {decimal(round(self._sent.value / steps))}"
        return f"this node averages its model with another node {often}. {takes}. {sent}"

    def _main_delay(self) -> Delay | None:
        """Return the delay that takes most of the time for exchanges; None: no single one does."""
        whole_s = self._transfer_s.value + sum(mean.value for mean in self._delays_s.values())
        return next((delay for delay, mean in self._delays_s.items() if mean.value > MAIN_PART * whole_s), None)


def _every(steps: float) -> str:
    return "every step" if steps < 1.5 else f"every {steps:.0f} steps"


def _asked(exchanges_per_step: float) -> str:
    """Return how many exchanges a node starts, and how often, if it does what its settings ask for."""
    if exchanges_per_step > 1:
        return f"{exchanges_per_step:.3g} exchanges per step"
    return f"an exchange {_every(1 / exchanges_per_step)}"


@dataclass(frozen=True, slots=True)
class Failures:
    """The exchanges with the same outcome since the last successful exchange."""

    count: int
    last: ExchangeReport


class ExchangeGap:
    """Detects that a node has trained for too long without a successful exchange, and finds out why.

    Time counts only while the trainer makes steps and the node has neighbors. The limit depends on how long exchanges
    have taken so far, and on how many steps lie between them.
    """

    def __init__(self) -> None:
        self.trained_s = 0.0
        """The time that counts since the last successful exchange."""
        self.failures: dict[Outcome, Failures] = {}
        self._steps = 0
        self._step: int | None = None
        self._stepped_at = 0.0
        self._usual_s = 0.0
        """Usual duration of an exchange; 0: none has succeeded."""

    def ended(self, report: ExchangeReport) -> None:
        """Record the result of an exchange, in either role."""
        if report.outcome is Outcome.COMPLETE or (report.outcome is Outcome.PARTIAL and report.moved):
            self._usual_s = max(report.seconds, FADING * self._usual_s)
            self._reset()
        else:
            before = self.failures.get(report.outcome)
            self.failures[report.outcome] = Failures(before.count + 1 if before else 1, report)

    def update(self, now: float, step: int, *, beside_others: bool) -> None:
        """Record the trainer's latest step. beside_others: whether there is a neighbor to exchange with."""
        if not beside_others:
            self._reset()
        if self._step is None or not beside_others or step < self._step:
            self._stepped_at = now
        elif step > self._step:
            self._steps += step - self._step
            self.trained_s += min(now - self._stepped_at, LONGEST_STEP_S)
            self._stepped_at = now
        self._step = step

    def too_long(self, exchanges_per_step: float, averaged: float) -> bool:
        """Return whether an exchange should have succeeded by now.

        averaged: how much was averaged since the last successful exchange; 1 is the whole model.
        """
        if self._steps * exchanges_per_step < USUAL_TIMES:
            return False
        patience_s = max(LEAST_S, USUAL_TIMES * self._usual_s)
        failed = self.failures.keys() - {Outcome.DECLINED}  # a busy neighbor is not a failure
        if not self._usual_s and not failed and averaged > 0:
            # the first exchange is under way: at its speed so far, the whole model takes `trained_s / averaged`
            patience_s = max(patience_s, min(LONGEST_FIRST_S, USUAL_TIMES * self.trained_s / averaged))
        return self.trained_s > patience_s

    def _reset(self) -> None:
        self.trained_s, self._steps = 0.0, 0
        self.failures.clear()

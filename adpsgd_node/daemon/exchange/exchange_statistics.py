"""Record a node's exchanges in metrics and counters, and log those that a user should know of."""

from __future__ import annotations

from adpsgd_node.core.exchange.arbiter import HANDSHAKE_REASONS
from adpsgd_node.core.exchange.frame import Decline, DeclineReason
from adpsgd_node.core.exchange.outcome import Outcome, Role
from adpsgd_node.core.exchange.quarantine import QuarantineStart
from adpsgd_node.daemon.exchange.exchange_cost import ExchangeCost
from adpsgd_node.daemon.exchange.exchange_gap import ExchangeGap
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.model.training import TrainerView
from adpsgd_node.telemetry.log import EventLog, OncePer
from adpsgd_node.telemetry.metrics import Metrics

LOG_AGAIN_S = 300.0
LEAST_INTERVAL_S = 1.0
"""Shortest time between two log lines for the same reason, however many names peers use."""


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
            self._log.warning(what, reason=reason, detail=decline.detail)

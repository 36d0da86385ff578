"""Update a node's gauges when its metrics are requested; counters are updated where events happen."""

from __future__ import annotations

import math
from collections import Counter

from adpsgd_node.core.gain.signal import Mode
from adpsgd_node.core.joining.adoption import STARTING
from adpsgd_node.core.membership.member import MemberState
from adpsgd_node.core.membership.swim import Swim
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.gain.meter import GainMeter
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.status.report import StatusReporter
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.tls.certificates import Certificates
from adpsgd_node.telemetry.metrics import Metrics
from adpsgd_node.telemetry.node_state import NodeState


class Exposition:
    """The content of `/metrics` of one node."""

    def __init__(self, node: DaemonNode, metrics: Metrics, credentials: Credentials, report: StatusReporter) -> None:
        self._node = node
        self._metrics = metrics
        self._credentials = credentials
        self._report = report
        self._certificates: Certificates | None = None
        """The certificates that `_validity` is of; it is only computed again for others."""
        self._validity = (math.nan, math.nan)
        metrics.checkpoints_due(interval_s=node.config.checkpoint.checkpoint_interval_s)

    def render(self, now: float, swim: Swim, engine: ExchangeIO, gain_meter: GainMeter) -> bytes:
        """Return all metrics in the text format of Prometheus."""
        self._update_node_metrics(swim, engine, gain_meter)
        self._metrics.node_state.set_state(self._node_state(now))
        return self._metrics.render()

    def _update_node_metrics(self, swim: Swim, engine: ExchangeIO, gain_meter: GainMeter) -> None:
        """Update the metrics of training, run, exchanges and members."""
        node, model_buffer = self._node, self._node.training.model_buffer
        header = model_buffer.header if model_buffer else None
        steps, samples = node.training.progress()
        loss, accuracy = (header.shown_loss, header.accuracy) if header else (math.nan, math.nan)
        self._metrics.trained(steps=steps, samples=samples, loss=loss, accuracy=accuracy)
        self._metrics.device_waited(header.device_wait_s if header else 0.0)
        self._metrics.logged(header.logged.entries() if header else ())
        totals = swim.progress.totals()
        self._metrics.run_progressed(
            steps=totals.steps, samples=totals.samples, target_samples=node.run_store.target_samples
        )
        gain = gain_meter.gain() if node.run.state.adascale is not Mode.OFF else None
        self._metrics.gain_measured(
            gain=gain.factor if gain else 1.0,
            momentum=gain.momentum(node.run_store.fraction) if gain else 0.0,
            speed_up=gain.speed_up if gain else math.nan,
            similarity=gain_meter.controller.estimates.similarity.value if gain else math.nan,
            weighted_samples=totals.weighted,
        )
        self._metrics.steps_divided(gain_meter.controller.divisor)
        self._metrics.clock_speed_up_measured(self._report.speed_up.present)
        self._metrics.model_buffer_observed(
            pending_chunks=model_buffer.pending_count() if model_buffer else 0,
            unreconciled_exchanges=engine.unreconciled,
            steps_since_exchange=node.statistics.steps_since_exchange(),
        )
        self._metrics.quarantine_observed(engine.quarantined)
        members = swim.members()
        self._metrics.members_counted(
            Counter(member.state for member in members if not member.failed),
            Counter(member.phase for member in members if member.live),
            failed=sum(member.failed for member in members),
        )
        self._metrics.members_lost(
            member.name for member in members if member.failed or member.state is MemberState.DEAD
        )

    def _node_state(self, now: float) -> NodeState:
        """Return what the metrics say of this node's phase, problems, run and certificate."""
        node = self._node
        model_buffer = node.training.model_buffer
        begins, expires = self._certificate_validity()
        return NodeState(
            phase=node.phase,
            ready=self._report.unready(now) is None,
            problems=frozenset(finding.kind for finding in self._report.findings(now)),
            loss_non_finite=model_buffer is not None and bool(model_buffer.header.non_finite),
            run_started=node.run_store.state.begun_ms / 1000 or math.nan,
            run_remaining_s=self._remaining_s(),
            certificate_begins=begins,
            certificate_expires=expires,
        )

    def _remaining_s(self) -> float:
        """Return the seconds until the run's target; infinite if no node trains, NaN without a target or if unknown."""
        summary = self._report.summary
        if summary.left_s is not None:
            return summary.left_s
        idle = summary.samples_per_s == 0 and self._node.phase not in STARTING
        return math.inf if idle and self._node.run_store.target_samples else math.nan

    def _certificate_validity(self) -> tuple[float, float]:
        """Return the start and end of the certificate's validity, in seconds since 1970; NaN without one."""
        certificates = self._credentials.current()
        if certificates is not self._certificates:
            self._certificates = certificates
            self._validity = (math.nan, math.nan) if certificates is None else _validity(certificates)
        return self._validity


def _validity(certificates: Certificates) -> tuple[float, float]:
    """Return when the node's certificate begins and ends to be valid, in seconds since 1970."""
    from cryptography import x509  # late: only nodes with a key need it

    from adpsgd_node.net.tls.authority_source import validity

    begins, expires = validity(x509.load_pem_x509_certificate(certificates.chain))
    return begins.timestamp(), expires.timestamp()

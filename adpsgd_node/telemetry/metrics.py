"""Count what this node does and export it to Prometheus; docs/reference/metrics.md explains every metric.

Each `Metrics` has its own registry. Label values come from enums, and every combination is exported from the start (at
zero), so that rates and alerts need no `absent()`. Two metrics have names as labels, and a limit on their number: the
values that the script logs, and the lost members.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable, Mapping

from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    ProcessCollector,
    disable_created_metrics,
    generate_latest,
)

from adpsgd_node.core.agreement import participant
from adpsgd_node.core.exchange.frame import DeclineReason, Outcome, ReconcileEnd, Role
from adpsgd_node.core.exchange.quarantine import OffenceKind
from adpsgd_node.core.membership.member import MemberState, Phase
from adpsgd_node.core.run.logged_values import Logged
from adpsgd_node.telemetry.node_state import NodeStateGauges

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

SECONDS_BUCKETS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)
STEPS_BUCKETS = (0, 1, 2, 5, 10, 20, 50, 100, 200, 500, 1000)

MAX_LOST = 32
"""Most lost members that are exported by name; `adpsgd_members` counts all."""


class PacketFault(enum.Enum):
    """Why a received message was discarded."""

    MALFORMED = "malformed"
    """The message is not valid."""
    OVERSIZE = "oversize"
    """The message is larger than allowed."""
    PROTOCOL = "protocol"
    """The sender uses another protocol version."""
    RUN = "run"
    """The sender belongs to another run."""
    IDENTITY = "identity"
    """A join was refused, as its name is in use or the run is full."""
    NAME = "name"
    """The sender's certificate is for another node name."""


class FetchOutcome(enum.Enum):
    """How it ended when a joining node fetched a part of the model from this node."""

    COMPLETE = "complete"
    """All of it was sent."""
    BROKEN = "broken"
    """The transfer broke off."""
    BUSY = "busy"
    """This node was sending to others, or was still checking its own model."""
    REFUSED = "refused"
    """The peer has another run, model or protocol version, or this node has no usable model or is leaving."""


class Metrics:
    """All metrics of one node, behind plain methods."""

    def __init__(self, *, version: str, run: str = "", node: str = "", algorithm: str = "") -> None:
        """`run`, `node` and `algorithm`: settings of this node, which become labels of `adpsgd_run_info`."""
        # Leave out the `*_created` metric of every counter; prometheus_client can only do so for the whole process.
        disable_created_metrics()  # type: ignore[no-untyped-call]
        registry = self._registry = CollectorRegistry()
        ProcessCollector(registry=registry)  # `process_*`, the names that general dashboards use
        ProcessCollector(namespace="adpsgd", registry=registry)
        self._process = _Process(registry, version)
        self._training = _Training(registry)
        self._exchange = _Exchange(registry)
        self._server = _Server(registry)
        self._joining = _Joining(registry)
        self._agreement = _Agreement(registry)
        self._membership = _Membership(registry)
        self._checkpoint = _Checkpoint(registry)
        self.node_state = NodeStateGauges(registry)
        labels = {"run": run, "node": node, "version": version, "algorithm": algorithm}
        info = Gauge(
            "adpsgd_run_info",
            "Identifies this node; always 1.",
            list(labels),
            registry=registry,
        )
        info.labels(**labels).set(1)

    def render(self) -> bytes:
        """Return all metrics in the text format that `CONTENT_TYPE` names."""
        return generate_latest(self._registry)

    # The trainer, according to its model buffer's header.

    def trainer_started(self, *, restarted: bool) -> None:
        self._training.up.set(1)
        if restarted:
            self._training.restarts.inc()

    def trainer_exited(self) -> None:
        self._training.up.set(0)

    def trainer_stalled(self, stalled: bool) -> None:
        self._training.stalled.set(stalled)

    def trained(self, *, steps: int, samples: int, loss: float, accuracy: float) -> None:
        """Set the trainer's steps and samples (totals of this boot), and its last loss and accuracy (NaN if none)."""
        self._training.steps.raise_to(steps)
        self._training.samples.raise_to(samples)
        self._training.loss.set(loss)
        self._training.accuracy.set(accuracy)

    def logged(self, entries: Iterable[Logged]) -> None:
        """Set the last value of each name that the script has logged."""
        self._training.logged.clear()
        for entry in entries:
            self._training.logged.labels(entry.name).set(entry.value)

    def device_waited(self, seconds: float) -> None:
        """Set the time for which the script's device has waited for this node's copies, in total."""
        self._training.device_wait.raise_to(seconds)

    def observe_step(self, seconds: float) -> None:
        self._training.step_seconds.observe(seconds)

    def run_progressed(self, *, steps: int, samples: int, target_samples: int) -> None:
        """Set the steps and samples of all nodes together, and the run's target (0 if none)."""
        self._training.run_steps.set(steps)
        self._training.run_samples.set(samples)
        self._training.run_target_samples.set(target_samples)

    def gain_measured(
        self, *, gain: float, momentum: float, speed_up: float, similarity: float, weighted_samples: int
    ) -> None:
        """Set what `core.gain` computes, and the run's progress by it."""
        self._training.gain.set(gain)
        self._training.momentum.set(momentum)
        self._training.speed_up.set(speed_up)
        self._training.similarity.set(similarity)
        self._training.run_weighted_samples.set(weighted_samples)

    def steps_divided(self, divisor: float) -> None:
        """Set the part of the script's micro-batches that a step has."""
        self._training.step_part.set(1 / divisor)

    def clock_speed_up_measured(self, speed_up: float) -> None:
        """Set the speed-up that includes what the node costs its script."""
        self._training.clock_speed_up.set(speed_up)

    # Exchanges.

    def exchange_ended(
        self,
        *,
        role: Role,
        outcome: Outcome,
        seconds: float,
        sent_bytes: int,
        received_bytes: int,
        steps_during: int,
    ) -> None:
        """Count one exchange. Duration and steps are observed for complete ones only, bytes for all."""
        self._exchange.ended.labels(role.value, outcome.value).inc()
        self._exchange.sent.inc(sent_bytes)
        self._exchange.received.inc(received_bytes)
        if outcome is Outcome.COMPLETE:
            self._exchange.seconds.labels(role.value).observe(seconds)
            self._exchange.steps_during.observe(steps_during)

    def exchange_not_needed(self) -> None:
        """Count an exchange that this node did not start, as a comparison found the two models close already."""
        self._exchange.ended.labels(Role.INITIATOR.value, Outcome.CLOSE.value).inc()

    def declined(self, role: Role, reason: DeclineReason) -> None:
        """Count a declined exchange: as responder this node declined it, as initiator its peer did."""
        self._exchange.declines.labels(role.value, _value(reason)).inc()

    def count_reconciled(self, end: ReconcileEnd) -> None:
        """Count an interrupted exchange that is resolved, by how it was."""
        self._exchange.reconciles.labels(end.value).inc()

    def non_finite_chunk(self) -> None:
        """Count a part of the model that was refused, as it contained NaN or infinity."""
        self._exchange.non_finite.inc()

    def chunks_averaged(self, role: Role, count: int) -> None:
        """Count chunks whose averaging is final on this node."""
        self._exchange.chunks.labels(role.value).inc(count)

    def chunks_answered(self, counts: Mapping[str, int]) -> None:
        """Count the chunks of an exchange that this node started, by their encoding."""
        for encoding, count in counts.items():
            self._exchange.encoded.labels(encoding).inc(count)

    def quarantined(self, kind: OffenceKind) -> None:
        """Count that this node stops exchanging with a peer for a while, by the reason."""
        self._exchange.quarantines.labels(kind.value).inc()

    def quarantine_observed(self, peers: int) -> None:
        """Set the number of peers with which this node does not exchange for now."""
        self._exchange.in_quarantine.set(peers)

    def consensus_measured(self, distance: float) -> None:
        """Set the distance between the two models of the latest exchange, |theirs - mine| / |mine|."""
        self._exchange.distance.set(distance)

    def model_buffer_observed(
        self, *, pending_chunks: int, unreconciled_exchanges: int, steps_since_exchange: int
    ) -> None:
        self._exchange.pending_chunks.set(pending_chunks)
        self._exchange.unreconciled.set(unreconciled_exchanges)
        self._exchange.steps_since.set(steps_since_exchange)

    def add_bytes(self, *, sent_bytes: int, received_bytes: int) -> None:
        """Count the bytes of chunks sent and received outside of exchanges: pushes and pulls of A-PSGD."""
        self._exchange.sent.inc(sent_bytes)
        self._exchange.received.inc(received_bytes)

    def update_applied(self, *, staleness: int) -> None:
        """Count a push that this parameter server applied. `staleness`: pushes of others since that worker's pull."""
        self._server.applied.inc()
        self._server.staleness.observe(staleness)

    # Joining: the model sent to joining nodes, and the model that this node fetched when it joined.

    def agreement_ended(self, outcome: participant.Outcome, sent_bytes: int, seconds: float) -> None:
        """Count an attempt to agree with other nodes on a model."""
        self._agreement.ended.labels(outcome.name.lower()).inc()
        self._agreement.sent.inc(sent_bytes)
        self._agreement.seconds.inc(seconds)

    def model_sent(self, count: int) -> None:
        """Count bytes of the model that were sent to a joining node."""
        self._joining.given.inc(count)

    def fetch_ended(self, end: FetchOutcome) -> None:
        self._joining.fetches.labels(end.value).inc()

    def model_fetched(self, count: int) -> None:
        """Count bytes of the model that this node has fetched to join."""
        self._joining.fetched.inc(count)

    def chunk_refetched(self) -> None:
        """Count a part of the model that arrived twice, from two peers."""
        self._joining.refetched.inc()

    # Checkpoints.

    def checkpoints_due(self, *, interval_s: float) -> None:
        """Set the time between two checkpoints; 0 if they are written only on request."""
        self._checkpoint.interval.set(interval_s)

    def checkpoint_written(self, *, seconds: float) -> None:
        self._checkpoint.ended.labels("written").inc()
        self._checkpoint.seconds.observe(seconds)

    def checkpoint_failed(self) -> None:
        self._checkpoint.ended.labels("failed").inc()

    def checkpoint_kept(self, *, size_bytes: int, timestamp_s: float) -> None:
        """Set the size of the newest checkpoint, and when it was written (in seconds since 1970)."""
        self._checkpoint.size.set(size_bytes)
        self._checkpoint.timestamp.set(timestamp_s)

    # Membership and the daemon itself.

    def members_counted(
        self, states: Mapping[MemberState, int], phases: Mapping[Phase, int], *, failed: int = 0
    ) -> None:
        """Set the number of members by state, and of live members by phase; missing keys count as zero.

        failed: members that left because their script failed for good; `states` does not count them as LEFT.
        """
        for state in MemberState:
            self._membership.members.labels(_value(state)).set(states.get(state, 0))
        self._membership.members.labels("failed").set(failed)
        for phase in Phase:
            self._membership.phases.labels(_value(phase)).set(phases.get(phase, 0))

    def members_lost(self, names: Iterable[str]) -> None:
        """Export the names of the members that are dead or have failed; earlier names are removed."""
        self._membership.lost.clear()
        for name in sorted(names)[:MAX_LOST]:
            self._membership.lost.labels(name).set(1)

    def packet_rejected(self, fault: PacketFault) -> None:
        self._membership.rejected.labels(fault.value).inc()

    def set_insecure(self, *, insecure: bool) -> None:
        self._process.insecure.set(insecure)

    def loop_lagged(self, seconds: float) -> None:
        """Observe how many seconds late a timer of the event loop ran."""
        self._process.loop_lag.observe(seconds)


class _Total:
    """A counter that follows a total which is counted elsewhere."""

    def __init__(self, counter: Counter) -> None:
        self._counter = counter
        self._last = 0.0

    def raise_to(self, total: float) -> None:
        """Raise the counter by what was added to the total since the last call."""
        # A smaller total means that the trainer could not resume and counts from zero again: all of it is new.
        self._counter.inc(total - self._last if total >= self._last else total)
        self._last = total


class _Process:
    def __init__(self, registry: CollectorRegistry, version: str) -> None:
        build = Gauge("adpsgd_build_info", "Version of adpsgd-node; always 1.", ["version"], registry=registry)
        build.labels(version).set(1)
        self.insecure = Gauge("adpsgd_insecure", "1 if the gRPC port is exposed without TLS.", registry=registry)
        self.loop_lag = Histogram(
            "adpsgd_event_loop_lag_seconds",
            "Delay of timers in the daemon's event loop.",
            buckets=SECONDS_BUCKETS,
            registry=registry,
        )


class _Training:
    def __init__(self, registry: CollectorRegistry) -> None:
        self.up = Gauge("adpsgd_trainer_up", "1 while the training script runs.", registry=registry)
        self.stalled = Gauge("adpsgd_trainer_stalled", "1 while steps stall, outside `node.busy`.", registry=registry)
        self.restarts = Counter("adpsgd_trainer_restarts_total", "Restarts of the script.", registry=registry)
        self.steps = _Total(Counter("adpsgd_steps_total", "Local optimizer steps.", registry=registry))
        self.samples = _Total(Counter("adpsgd_samples_total", "Samples trained on locally.", registry=registry))
        self.loss = Gauge("adpsgd_loss", "Loss last logged by the script.", registry=registry)
        self.accuracy = Gauge("adpsgd_accuracy", "Accuracy last logged by the script.", registry=registry)
        self.loss.set(math.nan)
        self.accuracy.set(math.nan)
        self.logged = Gauge("adpsgd_logged", "Last value logged under each name.", ["name"], registry=registry)
        self.step_seconds = Histogram(
            "adpsgd_step_seconds", "Time between two local steps.", buckets=SECONDS_BUCKETS, registry=registry
        )
        self.device_wait = _Total(
            Counter(
                "adpsgd_device_wait_seconds_total",
                "Time for which the script's GPU has waited for copies of the model and of deltas.",
                registry=registry,
            )
        )
        self.run_steps = Gauge("adpsgd_run_steps", "Steps of all nodes, as known here.", registry=registry)
        self.run_samples = Gauge("adpsgd_run_samples", "Samples of all nodes, as known here.", registry=registry)
        self.run_target_samples = Gauge(
            "adpsgd_run_target_samples",
            "Samples at which the run ends (0: no target); an estimate with --adascale, unless --samples is given.",
            registry=registry,
        )
        self.run_weighted_samples = Gauge(
            "adpsgd_run_weighted_samples", "Samples of all nodes, less the extra ones of --adascale.", registry=registry
        )
        self.gain = Gauge(
            "adpsgd_gain",
            "Factor of --adascale, given by learning rate and outer momentum. The last tenth of a run applies less.",
            registry=registry,
        )
        self.momentum = Gauge(
            "adpsgd_outer_momentum", "Part of the gain that outer momentum gives, from 0 to 1.", registry=registry
        )
        self.speed_up = Gauge(
            "adpsgd_speed_up",
            "Estimated speed of the run over its fastest machine (NaN without --adascale).",
            registry=registry,
        )
        self.clock_speed_up = Gauge(
            "adpsgd_clock_speed_up",
            "Estimated speed of the run over the script without a node (NaN without --adascale).",
            registry=registry,
        )
        self.step_part = Gauge(
            "adpsgd_step_part", "Part of the script's micro-batches that a step of this node has.", registry=registry
        )
        self.similarity = Gauge(
            "adpsgd_step_similarity",
            "Mean cosine of two nodes' steps (NaN without --adascale).",
            registry=registry,
        )


class _Exchange:
    def __init__(self, registry: CollectorRegistry) -> None:
        self.ended = Counter(
            "adpsgd_exchanges_total", "Exchanges that have ended.", ["role", "outcome"], registry=registry
        )
        self.seconds = Histogram(
            "adpsgd_exchange_seconds",
            "Duration of complete exchanges.",
            ["role"],
            buckets=SECONDS_BUCKETS,
            registry=registry,
        )
        self.sent = Counter("adpsgd_bytes_sent_total", "Bytes sent in exchanges and by A-PSGD.", registry=registry)
        self.received = Counter(
            "adpsgd_bytes_received_total", "Bytes received in exchanges and by A-PSGD.", registry=registry
        )
        self.distance = Gauge(
            "adpsgd_consensus_distance",
            "|theirs - mine| / |mine| in the latest complete exchange.",
            registry=registry,
        )
        self.distance.set(math.nan)
        self.steps_since = Gauge(
            "adpsgd_steps_since_exchange", "Local steps since an exchange last averaged anything.", registry=registry
        )
        self.steps_during = Histogram(
            "adpsgd_steps_during_exchange",
            "Local steps during one complete exchange.",
            buckets=STEPS_BUCKETS,
            registry=registry,
        )
        self.pending_chunks = Gauge(
            "adpsgd_unfolded_chunks",
            "Chunks whose averages the script has not applied yet.",
            registry=registry,
        )
        self.unreconciled = Gauge(
            "adpsgd_unsettled_exchanges",
            "Broken exchanges that are not resolved yet.",
            registry=registry,
        )
        self.declines = Counter(
            "adpsgd_declines_total", "Declined or refused exchanges.", ["role", "reason"], registry=registry
        )
        self.non_finite = Counter(
            "adpsgd_non_finite_chunks_total",
            "Exchanges in which a chunk contained NaN or infinity.",
            registry=registry,
        )
        self.chunks = Counter(
            "adpsgd_chunks_averaged_total",
            "Chunks whose exchange is final, including missed ones. Each piece of a chunk counts as one.",
            ["role"],
            registry=registry,
        )
        self.encoded = Counter(
            "adpsgd_chunks_sent_total",
            "Answered chunks or pieces in exchanges that this node started (missed: too far apart for int8 or int4).",
            ["encoding"],
            registry=registry,
        )
        for encoding in ("fp32", "bf16", "int8", "int4", "missed"):
            self.encoded.labels(encoding)
        self.quarantines = Counter(
            "adpsgd_quarantines_total",
            "Times that this node put a peer in quarantine.",
            ["reason"],
            registry=registry,
        )
        self.in_quarantine = Gauge(
            "adpsgd_quarantined_peers", "Peers shut out for sending bad parameters.", registry=registry
        )
        self.reconciles = Counter(
            "adpsgd_settles_total",
            "Broken exchanges that are resolved.",
            ["outcome"],
            registry=registry,
        )
        for kind in OffenceKind:
            self.quarantines.labels(kind.value)
        for role in Role:
            self.chunks.labels(role.value)
            self.seconds.labels(role.value)
            for outcome in Outcome:
                self.ended.labels(role.value, outcome.value)
            for reason in DeclineReason:
                self.declines.labels(role.value, _value(reason))
        for end in ReconcileEnd:
            self.reconciles.labels(end.value)


class _Server:
    def __init__(self, registry: CollectorRegistry) -> None:
        self.applied = Counter(
            "adpsgd_server_pushes_total", "Pushes applied by this parameter server.", registry=registry
        )
        self.staleness = Histogram(
            "adpsgd_server_staleness_pushes",
            "Pushes of others between a worker's pull and its push.",
            buckets=STEPS_BUCKETS,
            registry=registry,
        )


class _Joining:
    def __init__(self, registry: CollectorRegistry) -> None:
        self.given = Counter(
            "adpsgd_model_bytes_given_total", "Bytes of the model that peers copied.", registry=registry
        )
        self.fetches = Counter(
            "adpsgd_fetches_total",
            "Requests of peers to copy chunks.",
            ["outcome"],
            registry=registry,
        )
        self.fetched = Counter(
            "adpsgd_model_bytes_fetched_total", "Bytes of exchanged tensors copied from peers.", registry=registry
        )
        self.refetched = Counter(
            "adpsgd_refetched_chunks_total", "Copied chunks that arrived twice.", registry=registry
        )
        for end in FetchOutcome:
            self.fetches.labels(end.value)


class _Agreement:
    def __init__(self, registry: CollectorRegistry) -> None:
        self.ended = Counter("adpsgd_agreements_total", "Attempts to agree on a model.", ["outcome"], registry=registry)
        self.sent = Counter("adpsgd_agreement_bytes_sent_total", "Bytes that these have sent.", registry=registry)
        self.seconds = Counter(
            "adpsgd_agreement_seconds_total", "Their time, with the wait for other nodes.", registry=registry
        )
        for outcome in participant.Outcome:
            self.ended.labels(outcome.name.lower())


class _Membership:
    def __init__(self, registry: CollectorRegistry) -> None:
        self.members = Gauge("adpsgd_members", "Members, this node included.", ["state"], registry=registry)
        self.lost = Gauge("adpsgd_member_lost", "1 for each dead or failed member.", ["member"], registry=registry)
        self.phases = Gauge("adpsgd_member_phases", "Live members.", ["phase"], registry=registry)
        self.rejected = Counter(
            "adpsgd_rejected_packets_total",
            "Discarded messages and refused joins.",
            ["reason"],
            registry=registry,
        )
        for state in MemberState:
            self.members.labels(_value(state))
        self.members.labels("failed")
        for phase in Phase:
            self.phases.labels(_value(phase))
        for fault in PacketFault:
            self.rejected.labels(fault.value)


class _Checkpoint:
    def __init__(self, registry: CollectorRegistry) -> None:
        self.ended = Counter(
            "adpsgd_checkpoints_total", "Attempts to write a checkpoint.", ["outcome"], registry=registry
        )
        for outcome in ("written", "failed"):
            self.ended.labels(outcome)
        self.seconds = Histogram(
            "adpsgd_checkpoint_seconds", "Time to write a checkpoint.", buckets=SECONDS_BUCKETS, registry=registry
        )
        self.size = Gauge("adpsgd_checkpoint_bytes", "Size of the newest checkpoint.", registry=registry)
        self.timestamp = Gauge(
            "adpsgd_checkpoint_timestamp_seconds", "When the newest checkpoint was written.", registry=registry
        )
        self.size.set(math.nan)
        self.timestamp.set(math.nan)
        self.interval = Gauge(
            "adpsgd_checkpoint_interval_seconds",
            "Value of --checkpoint-interval (0: no periodic checkpoints).",
            registry=registry,
        )


def _value(member: enum.IntEnum) -> str:
    """Return an enum member as a label's value."""
    return member.name.lower()

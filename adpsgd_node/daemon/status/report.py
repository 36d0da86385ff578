"""Describe the state of a node, for the CLI and the HTTP pages."""

from __future__ import annotations

import math
import time
from collections import deque

from adpsgd_node.core.exchange.frame import Role
from adpsgd_node.core.gain.signal import Mode
from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.event import Reported
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.script.supervise import Exited, Started, SupervisorEvent
from adpsgd_node.daemon.status.exchange_watch import ExchangeWatch
from adpsgd_node.daemon.status.hang_detector import HangDetector
from adpsgd_node.daemon.status.idle_scripts import IdleScripts
from adpsgd_node.daemon.status.peer_comparison import PeerComparison
from adpsgd_node.daemon.status.problem import NOT_TRAINING, findings, problems
from adpsgd_node.daemon.status.progress_log import Reading
from adpsgd_node.daemon.status.run_history import RunHistory
from adpsgd_node.daemon.status.speed_up import SpeedUp
from adpsgd_node.daemon.status.summary import Summary
from adpsgd_node.daemon.status.verdict import explanation_of
from adpsgd_node.ids import Address
from adpsgd_node.kernels import kernels
from adpsgd_node.model_buffer import TrainerState
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.resume.training_folders import FIRST
from adpsgd_node.settings.setting import choice
from adpsgd_node.telemetry.node_state import Problem
from adpsgd_node.text import join_names
from adpsgd_node.wire.admin import Evidence, Finding, Status, Worth

CURVE_DIGITS = 6
"""Significant digits of the points in a curve."""
SENT_POINTS, SENT_EVERY_S = 30, 10.0
"""The rate of sending is measured over so many points, which are so far apart."""
MAX_UNREACHED = 8
MEMBERS_PER_S = 32
"""Most members examined per second: in a larger run, `StatusReporter.update` examines them less often."""


class EvidenceCollector:
    """Facts about one node besides its counters."""

    def __init__(self, node: DaemonNode, hang_detector: HangDetector, credentials: Credentials) -> None:
        self._node = node
        self._hang_detector = hang_detector
        self._credentials = credentials
        self._script_pid = 0
        """Process id of the script that this node runs; 0: none runs."""
        self._script_began = math.nan
        """Loop time at which that script was started."""
        self._script_end = ""
        """How the last script ended; empty: none has."""
        self.summary: tuple[str, ...] = ()
        """What the present script has said of itself; see `Evidence`."""

    def script_changed(self, event: SupervisorEvent, now: float) -> None:
        """Record a start or end of the script that this node runs. `now`: the event loop's time."""
        match event:
            case Started(pid):
                self._script_pid, self._script_began = pid, now
                self.summary = ()
            case Exited():
                self._script_pid, self._script_end = 0, str(event)

    def take_over(self, earlier: EvidenceCollector) -> None:
        """Go on with the script that has come from another training."""
        self._script_pid, self._script_began = earlier._script_pid, earlier._script_began
        self._script_end, self.summary = earlier._script_end, ()

    def evidence(self, now: float) -> Evidence:
        """Return the facts as of `now`, the event loop's time."""
        node = self._node
        membership, algorithm, link = node.session.membership, node.session.algorithm, node.link
        return Evidence(
            ending=str(node.fatal_error or node.script_end_error or ""),
            shut_out=membership.shut_out,
            disbelief=membership.disbelief,
            script_pid=self._script_pid or (link.pid if link else 0),  # the second: a script that started this daemon
            script_age_s=now - self._script_began,
            script_end=self._script_end,
            step_age_s=self._hang_detector.step_age_s(now),
            hang=self._hang_detector.hang,
            steps_wait=algorithm.steps_wait,
            waits_for=node.session.waits_for,
            unanswered_pings=membership.unanswered_pings,
            refused_by=self._refused_by(),
            averages=algorithm.averages,
            exchange_age_s=now - node.statistics.averaged_at,
            certificate_left_s=self._certificate_left_s(),
            processors=node.limiter.processors if math.isfinite(node.limiter.processors) else 0.0,
            auto=node.config.trainer.auto,
            unreached=tuple(membership.unreached()[:MAX_UNREACHED]),
            summary=self.summary,
            training=0 if node.number == FIRST else node.number,
        )

    def _refused_by(self) -> tuple[str, ...]:
        """Return the members that have this node in quarantine, but are not in quarantine themselves."""
        engine = self._node.session.engine
        apart = [peer for peer in self._node.session.membership.peers() if engine.paused_with(peer.id)]
        return tuple(peer.name for peer in apart if not engine.quarantine_of(peer.id))

    def _certificate_left_s(self) -> float:
        """Return the seconds until this node's certificate expires; NaN while there is no need to renew it."""
        now, certificates = time.time(), self._credentials.current()
        if certificates is None or not certificates.overdue(now):
            return math.nan
        return certificates.expires_at - now


class StatusReporter:
    """Descriptions of one node at any moment."""

    def __init__(
        self,
        node: DaemonNode,
        hang_detector: HangDetector,
        credentials: Credentials,
        *,
        version: str,
        insecure: bool,
        started: float,
        script: str = "",
    ) -> None:
        self._script = script
        self._sent = deque([(started, 0)], SENT_POINTS)
        """Loop times, each with the bytes sent until then."""
        self.http_address = Address("")
        self.restarts = 0
        self.evidence_collector = EvidenceCollector(node, hang_detector, credentials)
        self.exchanges = ExchangeWatch(node)
        self.speed_up = SpeedUp(node)
        self._node = node
        self._hang_detector = hang_detector
        self._credentials = credentials
        self._version = version
        self._insecure = insecure
        self._started = started
        self.comparison = PeerComparison(node)
        self.idle_scripts = IdleScripts(node)
        self._history = RunHistory(node.encounters, hang_detector)
        self._due = 0.0
        """Loop time at which the members are examined next."""

    def update(self, now: float) -> None:
        """Update what is recorded about the run, and this node's report to the others. Call this about every second.

        All that goes through the members, the findings too, is done at a pace that keeps its cost constant.
        """
        node, session = self._node, self._node.session
        membership, swim = session.membership, session.membership.swim
        self.exchanges.update(now, session.gossip, swim, averages=session.algorithm.averages)
        self.speed_up.update(now)
        self.idle_scripts.update(now)
        if now >= self._sent[-1][0] + SENT_EVERY_S:
            self._sent.append((now, self._node.upload_limit.sent_bytes))
        if now < self._due:
            self.comparison.update(now, session.renewal)
            return
        self._due = now + len(swim.live()) / MEMBERS_PER_S
        self.comparison.read_reports(now, membership)
        self.idle_scripts.read_reports(now)
        self.comparison.update(now, session.renewal)
        own = self._self_report(now)
        membership.post(Reported(own))
        target, distance = node.run_store.target_samples, node.statistics.consensus_distance
        self._history.update(now, swim, own, target_samples=target, distance=distance)

    @property
    def summary(self) -> Summary:
        """Summary of the run at the last `update`."""
        return self._history.summary

    def history(self) -> dict[str, object]:
        """Return the curves of the run: samples trained, mean loss, distance between two averaged models."""
        curves = self._history.history.curves()
        return {
            name: [None if point is None else float(f"{point:.{CURVE_DIGITS}g}") for point in points]
            for name, points in curves.items()
        }

    def status(self, now: float) -> Status:
        """Return the status of the node and of all members that it knows. `now`: the event loop's time."""
        node, session = self._node, self._node.session
        swim, neighbors = session.membership.swim, set(session.gossip.neighbors)
        header = node.training.model_buffer.header if node.training.model_buffer else None
        totals = swim.progress.totals()
        steps, samples = node.training.progress()
        (epochs_done, epochs_target), (sent_at, sent_before) = node.run_store.epochs, self._sent[0]
        return Status(
            self_member=swim.self_member,
            run_id=node.run_id,
            version=self._version,
            insecure=self._insecure,
            algorithm=choice(node.config.algorithm),
            topology=choice(node.config.exchange.topology),
            codec=choice(node.config.exchange.codec),
            uptime_s=now - self._started,
            step=steps,
            samples=samples,
            samples_per_s=self._history.samples_per_s(now, swim),
            loss=header.shown_loss if header else float("nan"),
            accuracy=header.accuracy if header else float("nan"),
            exchanges_initiated=node.statistics.exchanges[Role.INITIATOR],
            exchanges_responded=node.statistics.exchanges[Role.RESPONDER],
            consensus_distance=node.statistics.consensus_distance,
            steps_total=totals.steps,
            samples_total=totals.samples,
            samples_target=node.run_store.target_samples,
            unsettled=session.engine.unreconciled,
            findings=self.findings(now),
            members=self._history.members(now, swim, session.engine, neighbors, self._self_report(now)),
            encounters=node.encounters.recent(now),
            http_address=self.http_address,
            trainer_pid=node.link.pid if node.link else 0,
            trainer_restarts=self.restarts,
            output=str(node.config.folder),
            checkpoint=str(node.checkpointing.newest() or ""),
            checkpoint_age_s=node.checkpointing.age_s(now),
            stalled=self._hang_detector.stalled,
            busy=self._hang_detector.busy(now),
            kernels=kernels.name,
            credentials=certificates.summary if (certificates := self._credentials.current()) else "",
            evidence=self.evidence_collector.evidence(now),
            logged=header.logged.entries() if header else (),
            script=self._script,
            epochs_done=epochs_done,
            epochs_target=epochs_target,
            learning_rate=header.learning_rate if header else 0.0,
            sent_bytes=node.upload_limit.sent_bytes,
            sent_bytes_per_s=(node.upload_limit.sent_bytes - sent_before) / max(1.0, now - sent_at),
            progress=node.run_store.progress(),
            averaging=self._averaging(),
            worth=self._worth(),
        )

    def _worth(self) -> Worth | None:
        """Return what the machines are worth; None if the run does not use the gain."""
        node = self._node
        if node.run.state.adascale is Mode.OFF:
            return None
        gain, on_clock = node.gain(), self.speed_up.present
        on_clock = 0.0 if math.isnan(on_clock) else on_clock
        return Worth(
            gain.factor,
            gain.speed_up,
            node.run_store.fraction,
            on_clock,
            *node.session.divider.shown,
            self.speed_up.saturated,
        )

    def _averaging(self) -> str:
        """Return how often this node averages while it trains, what that costs, and what sets the pace."""
        node = self._node
        if node.phase is not Phase.TRAINING or not node.session.algorithm.gossips:
            return ""
        frequency = node.session.gossip.frequency
        return node.statistics.cost.describe(frequency.exchanges_per_step, chosen=frequency.chosen)

    def reading(self, now: float) -> Reading:
        """Return the progress of node and run."""
        node, swim = self._node, self._node.session.membership.swim
        model_buffer = node.training.model_buffer
        return Reading(
            step=node.training.progress()[0],
            loss=model_buffer.header.shown_loss if model_buffer else float("nan"),
            samples_per_s=self._history.samples_per_s(now, swim),
            progress=node.run_store.progress(),
            left_s=self.summary.left_s,
            stepping=node.trainer_state is TrainerState.STEPPING,
            worth=self._worth(),
        )

    def _self_report(self, now: float) -> SelfReport:
        """Return what this node reports about itself to the others."""
        node = self._node
        loss = node.training.model_buffer.header.shown_loss if node.training.model_buffer else math.nan
        age_s = node.checkpointing.age_s(now)
        found = self.findings(now)
        peer, exchanged_age_s = node.encounters.latest_of(node.config.name, now)
        return SelfReport(
            version=self._version,
            device=node.training.device,
            loss=loss if math.isfinite(loss) else None,
            checkpoint_age_s=age_s if math.isfinite(age_s) else None,
            problem=str(found[0]) if found else "",
            problem_kind=found[0].kind if found else "",
            stalled=self._hang_detector.stalled,
            busy=self._hang_detector.busy(now),
            exchanged_with=peer,
            exchanged_age_s=exchanged_age_s,
            trains=self.comparison.trains,
            rates=node.training.rates.reported,
            batch=node.training.batch,
        )

    def findings(self, now: float) -> tuple[Finding, ...]:
        """Return all that is wrong with this node, the most serious first."""
        session, facts = self._node.session, self.evidence_collector.evidence(now)
        return tuple(
            findings(
                self._node,
                session.membership.swim.self_member,
                self._hang_detector,
                self.exchanges,
                self._credentials,
                facts,
                uptime_s=now - self._started,
                found={
                    Problem.TOPOLOGY: session.gossip.problem,
                    Problem.VALIDATES: self.idle_scripts.problem,
                    **self.comparison.problems,
                },
            )
        )

    def unready(self, now: float) -> str | None:
        """Return why the node is not ready; None once it has joined the run and has the model.

        A rolling update waits for this before it replaces the next node, so that enough nodes always have the model.
        """
        node = self._node
        if node.session.engine.stopping:
            return "this node is leaving the run"
        several = {Problem.REFUSED} if node.session.engine.refused_by_peers() else set()  # a single peer may be wrong
        for finding in self.findings(now):
            if finding.kind in NOT_TRAINING | several:
                return str(finding)
        if node.phase is Phase.JOINING:
            return "it is joining the run"
        if node.training.has_model:
            return None
        if node.phase is Phase.INITIALIZING:
            return "no model yet: it is being loaded"
        if node.config.trainer.auto:
            return "no model yet: the script has not begun to train"
        return "no model yet: no script has called adpsgd_node.join()"

    def explanation(self, now: float) -> str:
        """Return why the node does or does not train and exchange, as `adpsgd-node explain` prints it."""
        return explanation_of(self.status(now))

    def text(self, now: float) -> str:
        """Return the status as plain text for people."""
        status = self.status(now)
        lines = [
            f"{status.self_member.id} of run {status.run_id}: {status.self_member.phase.name.lower()}",
            f"step {status.step} of this node; the run: {status.progress}",
            *(f"problem of {join_names(each.nodes)}: {each.what} {each.remedy}".rstrip() for each in problems(status)),
            "INSECURE: traffic between nodes is neither encrypted nor authenticated" if status.insecure else "",
            *(f"{entry.member} steps={entry.steps} samples={entry.samples}" for entry in status.members),
        ]
        return "\n".join(line for line in lines if line) + "\n"

"""Compare this node's script, optimizer, data, loss and model with those of its peers, and warn of differences."""

from __future__ import annotations

from collections.abc import Mapping

from adpsgd_node.core.age import AWAY_S
from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import CONSENSUS_PHASES, Phase
from adpsgd_node.core.outlier import JUMP, LossWatch
from adpsgd_node.daemon.joining.renewal import Renewal
from adpsgd_node.daemon.membership.membership_io import MembershipIo
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.telemetry.log import EventLog, OncePer
from adpsgd_node.telemetry.node_state import Problem
from adpsgd_node.text import join_names

APART = 0.5
APART_S = 30.0
"""Models are apart if each exchange for so long has found them at a greater relative distance than `APART`."""
LEAST_TO_LEAVE_OUT = 3
"""With fewer nodes, nobody can say which one is right."""
JUMP_SHOWN_S = 30.0
"""Time for which a jump of the loss is a problem: enough for the peers to hear of it."""
LOG_AGAIN_S = 3600.0


class PeerComparison:
    """What sets one node apart from the others. Call `update` about every second, and `read_reports` regularly."""

    def __init__(self, node: DaemonNode) -> None:
        self.problems: dict[Problem, str] = {}
        self._node = node
        self._differs = ""
        """In what the peers' reports differ from this node; empty if in nothing."""
        self._peer_losses: list[float] = []
        self._losses = LossWatch()
        self._logged_at: int | None = None
        """The run's step at which the script logged the loss that was noted last."""
        self._step, self._updated_at = 0, 0.0
        self._jump, self._jumped_at = 0.0, -JUMP_SHOWN_S
        self._close_at = 0.0
        """When the last exchange was not known to have found the models apart."""
        self._exchanges = 0
        self._log = EventLog("compare")
        self._once = OncePer(LOG_AGAIN_S)

    @property
    def trains(self) -> str:
        """What this node trains, as `name=value; ...`."""
        size, given = self._node.run.dataset_size, self._node.training.settings
        return "; ".join(filter(None, (f"samples in the data set={size}" * bool(size), given)))

    def read_reports(self, now: float, membership: MembershipIo) -> None:
        """Keep what `update` needs of the reports of the peers that train, and log those whose loss is a problem."""
        swim = membership.swim
        peers = [peer for peer in membership.peers() if peer.phase is Phase.TRAINING]
        reports = {peer.name: each.report for peer in peers if (each := swim.contacts.of(peer.id)) and each.report}
        self._differs = self._differences(reports)
        self._peer_losses = []
        for name, report in reports.items():
            if report.problem_kind == Problem.LOSS:
                if self._once.due(name, now):
                    self._log.warning(f"{name} reports: {report.problem}")
            elif report.loss is not None:
                self._peer_losses.append(report.loss)

    def update(self, now: float, renewal: Renewal) -> None:
        """Compare this node with the reports that were read last, and log new problems."""
        loss = self._loss(renewal) or self._jumped(now)
        found = {Problem.LOSS: loss, Problem.APART: self._apart(now), Problem.DIFFERS: self._differs}
        # Only an exchange tells a node that has slept whether its model is stale. One that leaves stays on probation.
        slept, self._updated_at = now - self._updated_at > AWAY_S, now
        if self._losses.decided or self._node.phase in CONSENSUS_PHASES or slept:
            renewal.end_probation()
        for kind, text in found.items():
            if text and kind not in self.problems:
                self._log.warning(text)
        self.problems = {kind: text for kind, text in found.items() if text}

    def _differences(self, reports: Mapping[str, SelfReport]) -> str:
        """Return in what the first peer that differs does so, and all peers that differ alike."""
        own, groups = _values(self.trains), dict[str, list[str]]()
        words = {trains: _difference(_values(trains), own) for trains in {each.trains for each in reports.values()}}
        for name, report in sorted(reports.items()):
            if words[report.trains]:
                groups.setdefault(words[report.trains], []).append(name)
        if not groups:
            return ""
        listed = join_names([f"{join_names(names)} with {what}" for what, names in groups.items()])
        return f"other nodes train differently: {listed}. Unless that is intended, use the same script and data on all"

    def _loss(self, renewal: Renewal) -> str:
        """Return the problem of a loss that stays far above those of the peers; empty if there is none."""
        node, others = self._node, self._peer_losses
        if renewal.left_out:
            return self.problems[Problem.LOSS]
        if (model_buffer := node.training.model_buffer) is None or node.phase is not Phase.TRAINING:
            return ""
        if (header := model_buffer.header).step != self._step:
            logged_at = next((each.step for each in header.logged.entries() if each.name == "loss"), header.step)
            self._losses.note(header.loss, others, repeated=logged_at == self._logged_at)
            self._step, self._logged_at = header.step, logged_at
        if (high := self._losses.high) is None:
            return ""
        what = f"the loss of {node.config.name} stays at {high[0]:.3g}, that of the other nodes at {high[1]:.3g}"
        if node.config.exchange.leave_out_outliers and len(others) + 1 >= LEAST_TO_LEAVE_OUT:
            renewal.leave_out()
            node.refresh()
            return f"{what}, so it is left out, and copies the run's model at the end. Check its learning rate and data"
        return f"{what}, which harms the run's model. Check its learning rate and data, or use --leave-out-outliers"

    def _jumped(self, now: float) -> str:
        """Return the problem of a loss that has jumped lately; empty if there is none."""
        model_buffer = self._node.training.model_buffer
        if model_buffer is not None and model_buffer.header.loss_jump not in (0, self._jump):
            self._jump, self._jumped_at = model_buffer.header.loss_jump, now
        if now - self._jumped_at >= JUMP_SHOWN_S:
            return ""
        return (
            f"the loss of {self._node.config.name} jumped to {self._jump:.3g}, over {JUMP:g} times its highest before, "
            "which may harm the run's model. Check its data, or clip its gradients"
        )

    def _apart(self, now: float) -> str:
        statistics = self._node.statistics
        if not statistics.consensus_distance > APART or self._node.phase is not Phase.TRAINING:
            self._close_at, self._exchanges = now, sum(statistics.exchanges.values())
        if now - self._close_at < APART_S or sum(statistics.exchanges.values()) < self._exchanges + 10:
            return ""
        cause = "the learning rate is too high, or the script writes the weights from a copy of its own in each step"
        return (
            f"the nodes' models stay {statistics.consensus_distance:.0%} apart although they are averaged; probably "
            + ("as the nodes train differently" if self._differs else cause)
        )


def _difference(theirs: Mapping[str, str], own: Mapping[str, str]) -> str:
    """Return the values of a peer that differ from this node's, in words; empty if none does."""
    return ", ".join(f"{key} {theirs[key]} (here {own[key]})" for key in own if theirs.get(key, own[key]) != own[key])


def _values(trains: str) -> dict[str, str]:
    """Return the values of a report by name, without one that was cut."""
    pairs = (part.partition("=") for part in trains.split("; ") if "=" in part and not part.endswith("…"))
    return {name: value for name, _, value in pairs}

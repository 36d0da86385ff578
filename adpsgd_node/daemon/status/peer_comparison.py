"""Compare this node's code, optimizer, rate, data, loss and model with those of its peers, and warn of differences."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from adpsgd_node.core.age import AWAY_S
from adpsgd_node.core.joining.project_code import CodeDifference
from adpsgd_node.core.joining.setup import values_of
from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import CONSENSUS_PHASES, Member, Phase
from adpsgd_node.core.outlier import JUMP, LossWatch
from adpsgd_node.daemon.hosting.code_check import not_allowed
from adpsgd_node.daemon.joining.renewal import Renewal
from adpsgd_node.daemon.membership.membership_io import MembershipIo
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.status.rate_comparison import RateComparison
from adpsgd_node.recent import RecentDict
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
CODE_WAIT_S = 20.0
"""Time for which a warning waits for the description of a peer's code, so that one warning names all differences."""
MAX_WARNED = 4096
"""Most differences of which it is remembered that a warning has named them."""

_CODE, _SCRIPT = "code", "script"
"""Names in `SelfReport.trains`: the fingerprint of `ProjectCode`, and the digest of the script's file."""


@dataclass(frozen=True, slots=True)
class _Difference:
    """In what one peer differs from this node."""

    words: str
    parts: frozenset[object]
    """Identifies each single difference. Only a new one causes another warning."""
    is_problem: bool
    """False if only arguments or versions differ. That is often intended, so it is not shown in status and alerts."""
    has_other_arguments: bool


class PeerComparison:
    """What sets one node apart from the others. Call `update` about every second, and `read_reports` regularly."""

    def __init__(self, node: DaemonNode) -> None:
        self.problems: dict[Problem, str] = {}
        self._node = node
        self._differs = ""
        """The problem of peers with other code, optimizer settings or data; empty if there are none."""
        self._warned: RecentDict[object, None] = RecentDict(MAX_WARNED)
        self._code_awaited_since: float | None = None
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
        self._rates = RateComparison(node.training, self._log)
        self._once = OncePer(LOG_AGAIN_S)

    @property
    def trains(self) -> str:
        """What this node trains, as `name=value; ...`."""
        size, given = self._node.run.dataset_size, self._node.training.settings
        code, _ = self._node.session.code.own()
        # Nodes divide a stream by the positions of its rows, which depend on how the stream divides itself.
        workers = 0 if (model_buffer := self._node.training.model_buffer) is None else model_buffer.header.stream_parts
        parts = (
            f"{_CODE}={code}" * bool(code),
            f"samples in the data set={size}" * bool(size),
            f"workers that divide the stream (num_workers)={workers}" * bool(workers),
            given,
        )
        return "; ".join(filter(None, parts))

    def read_reports(self, now: float, membership: MembershipIo) -> None:
        """Keep what `update` needs of the reports of the peers that train, and log those whose loss is a problem."""
        swim = membership.swim
        peers = [peer for peer in membership.peers() if peer.phase is Phase.TRAINING]
        reports = {peer: each.report for peer in peers if (each := swim.contacts.of(peer.id)) and each.report}
        if self._node.training.has_model:  # a new node that differs is refused, with a message of its own
            self._compare(reports, now)
        self._rates.read({peer.name: each for peer, each in reports.items() if not self._is_given_other_rate(each)})
        self._peer_losses = []
        for peer, report in reports.items():
            if report.problem_kind == Problem.LOSS:
                if self._once.due(peer.name, now):
                    self._log.warning(f"{peer.name} reports: {report.problem}")
            elif report.loss is not None:
                self._peer_losses.append(report.loss)

    def update(self, now: float, renewal: Renewal) -> None:
        """Compare this node with the reports that were read last, and log new problems."""
        loss = self._loss(renewal) or self._jumped(now)
        differs = self._rates.problem or self._differs
        found = {Problem.LOSS: loss, Problem.APART: self._apart(now), Problem.DIFFERS: differs}
        # Only an exchange tells a node that has slept whether its model is stale. One that leaves stays on probation.
        slept, self._updated_at = now - self._updated_at > AWAY_S, now
        if self._losses.decided or self._node.phase in CONSENSUS_PHASES or slept:
            renewal.end_probation()
        for kind, text in found.items():
            if text and kind not in self.problems and kind is not Problem.DIFFERS:  # `read_reports` logs that one
                self._log.warning(text)
        self.problems = {kind: text for kind, text in found.items() if text}

    def _is_given_other_rate(self, report: SelfReport) -> bool:
        """Return whether a peer's optimizer was created with another rate for the same batch, as `_compare` warns."""
        if not report.rates or report.batch != self._node.training.batch:
            return False
        return (
            len({values_of(trains).get("lr") for trains in (report.trains, self._node.training.settings)} - {None}) > 1
        )

    def _compare(self, reports: Mapping[Member, SelfReport], now: float) -> None:
        """Find out in what the peers differ from this node, and warn if a difference is new."""
        exchange, own = self._node.session.code, values_of(self.trains)
        values = {trains: values_of(trains) for trains in {report.trains for report in reports.values()}}
        codes = {peer: values[report.trains].get(_CODE, "") for peer, report in reports.items()}
        exchange.ask(codes, now)
        if _CODE in own and set(codes.values()) - {"", own[_CODE]} - exchange.known.keys():
            if self._code_awaited_since is None:
                self._code_awaited_since = now
            if now - self._code_awaited_since < CODE_WAIT_S:
                return
        else:
            self._code_awaited_since = None
        found = {trains: self._difference(theirs, own) for trains, theirs in values.items()}
        differing = {peer.name: found[each.trains] for peer, each in reports.items() if found[each.trains].words}
        groups: dict[str, list[str]] = {}
        # Problems come first, as only a few groups are named.
        for name in sorted(differing, key=lambda name: (not differing[name].is_problem, name)):
            groups.setdefault(differing[name].words, []).append(name)
        listed = join_names([f"{join_names(names)} with {what}" for what, names in groups.items()])
        problem = f"other nodes train differently: {listed}. Unless that is intended, use the same code and data on all"
        self._differs = problem if any(each.is_problem for each in found.values()) else ""
        if new := {part for each in found.values() for part in each.parts if part not in self._warned}:
            self._warned.update(dict.fromkeys(new))
            # An argument may change what is trained. Other versions of packages are usual on unequal machines.
            may_train_otherwise = self._differs or any(each.has_other_arguments for each in found.values())
            level = self._log.warning if may_train_otherwise else self._log.notice
            level(
                self._differs
                or f"other nodes are set up differently: {listed}. That is fine if you intend it, as with paths or "
                "batch sizes; otherwise, use the same on all"
            )

    def _difference(self, theirs: Mapping[str, str], own: Mapping[str, str]) -> _Difference:
        """Compare the values in a peer's report with this node's, and its code if that is known."""
        exchange = self._node.session.code
        fingerprint, code = exchange.own()
        other = code if theirs.get(_CODE) == fingerprint else exchange.known.get(theirs.get(_CODE, ""))
        difference, skipped, files = CodeDifference(), {_CODE}, list[object]()
        if code is not None and other is not None and other.key_id == code.key_id:
            difference, skipped = CodeDifference.between(other, code), {_CODE, _SCRIPT}
            files = [(name, other.files.get(name), code.files[name]) for name in difference.files]
        keys = [key for key in own if key not in skipped and theirs.get(key, own[key]) != own[key]]
        settings = [f"{key} {theirs[key]} (here {own[key]})" for key in keys]
        return _Difference(
            ", ".join((*settings, *difference.phrases())),
            frozenset((*settings, *files, *difference.arguments, *difference.packages)),
            is_problem=bool(settings or files),
            has_other_arguments=bool(not_allowed(difference, self._node.config.trainer.allow_different).command),
        )

    def _loss(self, renewal: Renewal) -> str:
        """Return the problem of a loss that stays far above those of the peers; empty if there is none."""
        node, others = self._node, self._peer_losses
        if renewal.left_out:
            return self.problems.get(Problem.LOSS, "")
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

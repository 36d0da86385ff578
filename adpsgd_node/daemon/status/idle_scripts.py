"""Name the machines whose scripts do not train, on all nodes: those that hang, and those that only validate."""

from __future__ import annotations

from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.status.validation_watch import Observation, ValidationWatch
from adpsgd_node.telemetry.log import EventLog, OncePer
from adpsgd_node.telemetry.node_state import Problem

LOG_AGAIN_S = 3600.0


class IdleScripts:
    """The warnings of one node. Call `update` about every second, and `read_reports` regularly."""

    def __init__(self, node: DaemonNode) -> None:
        self.problem = ""
        """Says that this node's script only validates; empty if it helps the run."""
        self._node = node
        self._validations = ValidationWatch()
        self._log = EventLog("script")
        self._once = OncePer(LOG_AGAIN_S)

    def update(self, now: float) -> None:
        """Check whether this node's script only validates. `HangDetector` checks whether it hangs."""
        node, training, self.problem = self._node, self._node.training, ""
        if training.model_buffer is None or node.phase is not Phase.TRAINING:
            return
        header = training.model_buffer.header
        seen = Observation(now, header.samples, header.global_samples, header.pauses, bool(header.busy))
        if self._validations.update(
            seen, nodes=training.nodes, epoch_samples=header.dataset_size, target_samples=header.target_samples
        ):
            self.problem = _only_validates(node.config.name)
            self._warn(self.problem, now)

    def read_reports(self, now: float) -> None:
        """Warn of what the peers report, in any phase: a node may have finished without its script."""
        membership = self._node.session.membership
        for peer in membership.peers():
            if (contact := membership.swim.contacts.of(peer.id)) is None or contact.report is None:
                continue
            if contact.report.stalled:
                why = "a step or a validation takes many times as long as usual"
                self._warn(f"the script hangs on {peer.name}: {why}. The log of {peer.name} shows where", now)
            elif contact.report.problem_kind == Problem.VALIDATES:
                self._warn(_only_validates(peer.name), now)

    def _warn(self, text: str, now: float) -> None:
        if self._once.due(text, now):
            self._log.warning(text)


def _only_validates(name: str) -> str:
    return (
        f"the script on {name} only validates, and does not help the run: each machine repeats the whole validation. "
        "Validate less often or on fewer samples, or leave that machine out"
    )

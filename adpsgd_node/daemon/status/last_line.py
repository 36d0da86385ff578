"""Log how a finished run has ended: where its model is, and what was not trained as asked."""

from __future__ import annotations

from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.stored_model import written_path
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.telemetry.log import EventLog

LEAST, MOST = 0.98, 1.2
"""Parts of its target between which a run has reached it."""
SLACK_STEPS = 2
"""Steps by which each node may miss the target besides."""
LATE_S = 3.0
"""Seconds for which nodes may train on before they have heard that the target is reached."""


def log_last_line(node: DaemonNode) -> None:
    """Log the last line of a node whose run is finished; a warning if the run was not the one asked for."""
    path = node.config.folder / MODEL_FILE
    model = f"the model is in {written_path(path) or path}"
    if node.config.trainer.auto and not node.run_store.target_samples:
        model += ". Files that the script has saved itself have this node's own model; with --epochs, the run's"
    if faults := _faults(node):
        EventLog("app").warning(f"training has ended, but {'; and '.join(faults)}; {model}")
    else:
        EventLog("app").info(f"training is finished; {model}")


def _faults(node: DaemonNode) -> list[str]:
    """Return what went otherwise than on one machine, each with its numbers."""
    totals, target = node.session.membership.swim.progress.totals(), node.run_store.target_samples
    plane, sharing, faults = node.training.plane, node.session.samples, []
    if not totals.steps:
        return [f"no node has called optimizer.step(), so 0 of {target or 'its'} samples were counted"]
    members = len(node.session.membership.swim.progress.entries())
    slack = SLACK_STEPS * members * totals.samples / totals.steps
    far = (
        f"the run has trained {totals.samples} samples, {totals.samples / (target or 1):.0%} of its target of {target}"
    )
    if totals.samples < LEAST * target - slack:
        faults.append(f"{far}, as the scripts have left their loops before: give them as many epochs as the run")
    elif plane is not None and target > node.run.state.earlier_target:  # else the run was shortened
        step_s = float(plane.header.step_seconds[: plane.header.step + 1].mean()) or LATE_S
        if totals.samples > MOST * target + slack * min(LATE_S / step_s / SLACK_STEPS, totals.steps / members / 8):
            faults.append(f"{far}: leave the training loop at node.should_stop, or use node.steps(N)")
    if plane is not None and plane.header.samples_taken > MOST * plane.header.samples + slack:
        faults.append(
            f"this node has trained on {plane.header.samples_taken} samples and counted {plane.header.samples}: do not "
            "set node.batch_size"
        )
    if plane is not None and plane.header.remarks:
        faults.append(plane.header.remarks)
    if sharing.same_batches:
        faults.append(
            f"this node and {sharing.same_batches} have trained on the same batches ({totals.samples} samples in all)"
        )
    if sharing.other_order:
        faults.append(
            f"this node and {sharing.other_order} have had different samplers, so some samples were not trained"
        )
    return faults

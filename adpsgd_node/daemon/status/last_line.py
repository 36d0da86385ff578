"""Log how training has ended: where its model is, and what was not trained as asked."""

from __future__ import annotations

from pathlib import Path

from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.models.from_model import read_finished
from adpsgd_node.checkpoint.models.stored_model import written_path
from adpsgd_node.core.run.progress import SCRIPT_CHECKPOINT, ProgressCounter
from adpsgd_node.core.run.run_state import falls_short
from adpsgd_node.daemon.leaving.next_step import how_to_load, next_step
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.run.run_store import SLACK_STEPS
from adpsgd_node.daemon.samples import SampleSharing
from adpsgd_node.resume.training_folders import FIRST
from adpsgd_node.telemetry.log import EventLog

MAX_END_LENGTH = 16_384
"""Most characters of the messages with which a node ends: a command that is cut off cannot be typed."""
MOST = 1.2
"""Multiple of its target beyond which a run has trained too long."""
LATE_S = 3.0
"""Seconds for which nodes may train on before they have heard that the target is reached."""


def log_last_line(
    node: DaemonNode, progress: ProgressCounter, sharing: SampleSharing, command: str, shown: Path | None = None
) -> None:
    """Log the last line of a node that has written its model; a warning if the run was not the one asked for.

    command: starts this node again; empty if it is not known.
    shown: the node's output folder, which has a copy of the model if this was a later training of the script.
    """
    path = written_path(node.model_path) or node.model_path
    model = f"the model is in {path}"
    if node.number != FIRST and shown is not None:
        if (copy := read_finished(shown / MODEL_FILE)) is not None and _have_same_time(copy.path, path):
            path = copy.path
        model = f"the model of training {node.number} is in {path}, and the earlier ones are in {shown}/training-N"
    model_buffer = node.training.model_buffer
    # Where each node makes all steps, the run's progress is not what one machine would have trained.
    is_comparable = model_buffer is None or not model_buffer.header.makes_all_steps
    if (totals := progress.totals()).extra and is_comparable:
        more = totals.extra / max(1, totals.weighted)
        included = " with those of the script's checkpoint" * bool(progress.of(SCRIPT_CHECKPOINT).samples)
        trained = f"the nodes have trained {totals.samples} {node.run_store.progress().counted}{included}"
        model = f"{trained}, {more:.0%} more than one machine would; {model}"
    if have_left_together(node):
        model = (
            f"the scripts have left their loops at {node.run_store.progress()}; {model}. The same command runs the "
            "script again, which trains on unless it leaves at the same place"
        )
    elif node.run_store.ended_early:
        model += f". {_how_to_continue(node)}"
    is_finished = have_left_together(node) or not node.run_store.ended_early
    model += f". {how_to_load(path)}"
    if node.number == FIRST or not is_finished:  # the options that raise a target are for the first training
        model += f". {next_step(command, finished=is_finished, failed=False)}"
    log = EventLog("app", max_length=MAX_END_LENGTH)
    if faults := _faults(node, progress, sharing):
        log.warning(f"training has ended, but {'; and '.join(faults)}; {model}")
    else:
        log.notice(f"training is finished; {model}")


def _have_same_time(one: Path, other: Path) -> bool:
    return other.exists() and one.stat().st_mtime_ns == other.stat().st_mtime_ns


def have_left_together(node: DaemonNode) -> bool:
    """Return whether unchanged scripts have ended their training before its planned length, as by early stopping.

    That is no fault, unless the user has given the run a target, or a remark names a cause.
    """
    model_buffer = node.training.model_buffer
    has_cause = model_buffer is not None and model_buffer.header.remarks
    return node.run_store.ended_early and node.config.trainer.auto and node.run.wanted is None and not has_cause


def _how_to_continue(node: DaemonNode) -> str:
    """Return what the user can do with a run whose scripts have ended before its target."""
    if node.run.left_open and not node.training.progress()[0]:
        return (
            "This node has trained nothing since its start, because the script's loop ends in epochs that the run has "
            "trained already. The run stays open: to continue it, give the script as many epochs as the run"
        )
    return (
        "The run stays open: the same command continues it. If the script's loop is shorter than the run, give the "
        "script as many epochs as the run first"
    )


def _faults(node: DaemonNode, progress: ProgressCounter, sharing: SampleSharing) -> list[str]:
    """Return what went otherwise than on one machine, each with its numbers."""
    totals, target = progress.totals(), node.run_store.target_samples
    header = node.training.model_buffer.header if node.training.model_buffer else None
    faults = []
    if 0 < target <= node.run.begun_at:
        return [
            f"the script's own checkpoint has {node.run.begun_at} samples, and the run's target is only {target}: to "
            "train on, give a target that includes the checkpoint's part"
        ]
    if not (totals.steps and any(entry.steps for entry in progress.of_nodes())):
        return [f"no node has called optimizer.step(), so 0 of {target or 'its'} samples were counted"]
    members = len(progress.of_nodes())
    slack = node.run_store.slack_samples
    far = (
        f"the run has trained {totals.samples} samples, {totals.samples / (target or 1):.0%} of its target of {target}"
    )
    if have_left_together(node):
        pass
    elif falls_short(totals.samples + slack, target, 0) or node.run_store.ended_early:
        # A remark names another cause, such as a new optimizer that has taken over within the loop.
        has_remark = header is not None and header.remarks
        faults.append(far if has_remark else f"{far}, because the scripts have left their training loops early")
    elif header is not None and target >= max(1, node.run.state.earlier_target):  # else the run was shortened
        step_s = float(header.step_seconds[: header.step + 1].mean()) or LATE_S
        most = MOST * max(target, node.run_store.samples_before_target)
        if totals.samples > most + slack * min(LATE_S / step_s / SLACK_STEPS, totals.steps / members / 8):
            advice = (
                "let the script train only on batches of its training loader"
                if node.config.trainer.auto
                else "leave the training loop at node.should_stop, or use node.steps(N)"
            )
            faults.append(f"{far}: {advice}")
    if header is not None and header.samples_taken > MOST * header.samples + slack:
        faults.append(
            f"this node has trained on {header.samples_taken} samples and counted {header.samples}: do not "
            "set node.batch_size"
        )
    if header is not None and header.remarks:
        faults.append(header.remarks)
    if sharing.same_batches:
        faults.append(
            f"this node and {sharing.same_batches} have trained on the same batches ({totals.samples} samples in all)"
        )
    if sharing.other_data:
        faults.append(f"this node and {sharing.other_data} have had different samples or labels in their training data")
    if sharing.other_order:
        faults.append(
            f"this node and {sharing.other_order} have had different samplers, so some samples were not trained"
        )
    return faults

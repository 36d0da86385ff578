"""Show the run on a terminal: one line that changes while the node trains, and a summary at the end."""

from __future__ import annotations

import math
from collections import Counter

from rich.filesize import decimal

from adpsgd_node.core.membership.member import CONSENSUS_PHASES, Phase
from adpsgd_node.core.membership.swim import Swim
from adpsgd_node.core.run.progress import ProgressCounter
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.status.report import StatusReporter
from adpsgd_node.resume.training_folders import FIRST
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.telemetry.node_output import NodeOutput
from adpsgd_node.text import duration, join_names

BAR_COLUMNS = 10
"""With this width, the line of a run of up to 99,999 steps fits into 80 columns."""
MAX_SHARES = 8
"""Most machines whose share the summary gives."""

_WITHOUT_STEPS = {
    Phase.JOINING: "Looking for the run",
    Phase.IDLE: "Waiting for the script to begin training",
    Phase.INITIALIZING: "Getting the run's model",
    Phase.POISONED: "The model has NaN or infinite values",
    Phase.DRAINING: "Leaving the run",
    **dict.fromkeys(CONSENSUS_PHASES, "Agreeing on the final model with the other machines"),
    Phase.FINISHED: "",
}


class LiveLine:
    """The last line of a node's terminal. Call `update` about every second."""

    def __init__(self, node: DaemonNode, report: StatusReporter, output: NodeOutput) -> None:
        self._node = node
        self._report = report
        self._output = output
        self._shown: tuple[Phase, int, float] | None = None
        """The phase, the step and the time of the script's catching up, when the line was drawn."""
        self._sent_before = 0
        """The bytes that the script's earlier trainings have sent."""
        self._began: float | None = None
        """Loop time at which this node began to train."""

    def update(self, now: float, swim: Swim) -> None:
        """Draw the line if the script has come further, or the phase has changed. A prompt for input must stay."""
        phase, step = self._node.phase, self._node.training.progress()[0]
        if phase is Phase.TRAINING and self._began is None:
            self._began = now
            self._sent_before = 0 if self._node.number == FIRST else self._node.upload_limit.sent_bytes
        model_buffer = self._node.training.model_buffer
        state = phase, step, 0.0 if model_buffer is None else model_buffer.header.no_op_s
        if self._shown != state:
            stepped, self._shown = self._shown is not None and self._shown[1:] != state[1:], state
            text = self._progress(now, swim) if phase is Phase.TRAINING else _WITHOUT_STEPS[phase]
            if text and self._node.number != FIRST:
                text = f"Training {self._node.number}: {text}"
            self._output.live(text, over_prompt=stepped)

    def conclude(self, now: float, progress: ProgressCounter) -> None:
        """Remove the line; if this node has trained, write the summary in its place."""
        self._output.live("")
        node = self._node
        if self._began is None or not node.training.progress()[0]:
            return
        loss = self._report.reading(now).loss
        facts = [f"Trained for {duration(now - self._began)}", *[f"last loss {loss:.4g}"] * math.isfinite(loss)]
        sent = decimal(node.upload_limit.sent_bytes - self._sent_before)
        self._output.tell(f"{'; '.join(facts)}; this machine sent {sent}.")
        if not node.failed and (speed_up := self._report.speed_up.summary()):
            self._output.tell(speed_up)
            EventLog("progress").info(f"{speed_up[0].lower()}{speed_up[1:-1]}")  # which a terminal does not show
        samples = Counter[str]()
        for entry in progress.of_nodes():
            samples[entry.node.name] += entry.samples
        shares = [f"{name} {count / samples.total():.0%}" for name, count in (+samples).most_common()]
        if len(shares) > 1:
            self._output.tell(f"Share of the {node.run_store.progress().counted}: {join_names(shares, MAX_SHARES)}.")

    def _progress(self, now: float, swim: Swim) -> str:
        """Return the line of a node that trains."""
        reading = self._report.reading(now)
        parts, percent = [reading.progress.position], reading.progress.percent
        if reading.progress.total:
            filled = round(percent / 100 * BAR_COLUMNS)
            parts.insert(0, f"{'━' * filled}{'┄' * (BAR_COLUMNS - filled)} {percent}%")
        if math.isfinite(reading.loss):
            parts.append(f"loss {reading.loss:.3g}")
        machines = sum(member.phase is Phase.TRAINING for member in swim.live())
        on_clock = self._report.speed_up.present
        speed_up = f" {on_clock:.1f}x" if math.isfinite(on_clock) and machines > 1 else ""
        parts.append(f"{machines} machine{'s' * (machines != 1)}{speed_up}")
        if reading.left_s:
            parts.append(f"{duration(reading.left_s)} left")
        return "  ".join(parts)

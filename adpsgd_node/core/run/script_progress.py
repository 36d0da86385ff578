"""Express how far a run is in the unit of its script, as `step 310 of 600` or `epoch 2.4 of 5`.

All that shows progress to people uses this one figure. It counts what one machine would have trained to come as far, so
the extra samples of the gain move neither the figure nor its total.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass

from adpsgd_node.core.run.progress import Totals
from adpsgd_node.core.run.run_state import RunState

ROUNDING = 1e-9
"""Added before a quotient is rounded down, as 2.3 epochs may be stored as 2.2999..."""


class ProgressUnit(enum.IntEnum):
    SAMPLES = 0
    STEPS = 1
    EPOCHS = 2


@dataclass(frozen=True, slots=True)
class ScriptProgress:
    """The progress of a whole run."""

    unit: ProgressUnit
    done: float
    total: float
    """0: the run has no target."""
    samples_are_steps: bool = False
    """Whether the run's counters have one sample for each whole step, because the batch is not known."""

    @property
    def percent(self) -> int:
        """Rounded down, so that 100 means done; 0 without a target."""
        return int(100 * min(1.0, self.done / self.total) + ROUNDING) if self.total else 0

    @property
    def counted(self) -> str:
        """What the run's counters and speeds of samples really count."""
        return "steps" if self.samples_are_steps else "samples"

    @property
    def position(self) -> str:
        """The figure without its percentage. Nodes may pass the target by a few steps, which it leaves out."""
        is_epochs = self.unit is ProgressUnit.EPOCHS
        total = f"{round(self.total, 2 if is_epochs else 0):.15g}"
        done = f"{math.floor(10 * self.done + ROUNDING) / 10:.1f}" if is_epochs else str(int(self.done + ROUNDING))
        figure = f"{total if self.percent == 100 else done} of {total}" if self.total else done
        if self.unit is ProgressUnit.SAMPLES:
            return f"{figure} samples"
        return f"{'epoch' if is_epochs else 'step'} {figure}"

    def __str__(self) -> str:
        return f"{self.position} ({self.percent}%)" if self.total else self.position


def script_progress(state: RunState, totals: Totals, script_target: int, script_steps: int) -> ScriptProgress:
    """Return a run's progress in steps if its script's length is in steps, and otherwise in epochs if it has any.

    script_target: that length in samples; 0: not known. script_steps: that length in steps; 0: it is not in steps.
    """
    target = state.target.samples or script_target
    step_samples = script_target / script_steps if script_steps else 0
    are_steps = not state.dataset_size and (step_samples == 1 or 0 < totals.samples <= totals.steps)
    if state.real_target:  # the user has typed a number of samples
        return ScriptProgress(ProgressUnit.SAMPLES, totals.samples, target)
    if step_samples or are_steps:
        unit, size = ProgressUnit.STEPS, step_samples or 1
    else:
        unit, size = (ProgressUnit.EPOCHS, state.dataset_size) if state.dataset_size else (ProgressUnit.SAMPLES, 1)
    return ScriptProgress(unit, totals.weighted / size, target / size, are_steps)

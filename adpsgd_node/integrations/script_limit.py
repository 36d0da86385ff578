"""Count a Trainer's own limit of steps or epochs in steps of the whole run."""

from __future__ import annotations

from dataclasses import replace

from adpsgd_node.integrations.warning import warn
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.progress import Progress
from adpsgd_node.trainer.rate.schedule import RunSteps

__all__ = ["ScriptLimit"]

_TOLERANCE = 1.01
"""A target that is at most this many times the limit counts as equal to it, as both are rounded to whole batches."""


class ScriptLimit:
    """The length of a Trainer's training: up to the run's target, or up to the Trainer's own limit if that is lower.

    In the second case the Trainer ends where it would on one machine, with its schedule as written.
    """

    def __init__(self, loop: Loop, steps: int, setting: str) -> None:
        """Make the limit the run's target, unless an option gives one.

        steps: the steps that the Trainer makes on one machine; 0: it has no limit, or the number is not known.
        setting: how the script sets the limit, such as `max_steps=100`.
        """
        self._loop = loop
        self._steps = steps
        self._samples = loop.steps.samples_at(steps)
        self._setting = setting
        self._warned = False
        if steps:
            loop.suggest_target(self._samples)

    @property
    def reached(self) -> bool:
        """Whether the limit is below the run's target, and all nodes together have reached the limit."""
        return self._is_below_target() and self._loop.progress().weighted_samples >= self._samples

    @property
    def is_cut_short(self) -> bool:
        """Whether the run has a target that ends the training before the limit, or the limit is not known."""
        target = self._loop.progress().weighted_target
        return target > 0 and (not self._steps or target * _TOLERANCE < self._samples)

    def progress(self) -> Progress:
        """Return the run's progress toward the end of this training."""
        progress = self._loop.progress()
        if not self._is_below_target():
            return progress
        extra, fraction = progress.extra_samples, min(1.0, progress.weighted_samples / self._samples)
        return replace(progress, target_samples=self._samples + extra, extra_target=extra, fraction=fraction)

    def run_steps(self) -> RunSteps | None:
        """Return the run's progress and the length of this training in steps of one machine; None if it has no end."""
        run = self._loop.run_steps()
        return replace(run, length=self._steps) if run is not None and self._is_below_target() else run

    def warn_if_below_target(self) -> None:
        """Warn once if the Trainer will end before the run's target. A user may raise the target during training."""
        if not self._warned and self._is_below_target() and (run := self._loop.run_steps()) is not None:
            self._warned = True
            warn(
                f"the Trainer's {self._setting} ends the training after {self._steps} steps of all nodes together, "
                f"but the run's target is {run.length} steps, so the run will stay unfinished. Raise the Trainer's "
                "limit, or leave out --epochs, --samples and --steps"
            )

    def _is_below_target(self) -> bool:
        return 0 < self._samples * _TOLERANCE < self._loop.progress().weighted_target

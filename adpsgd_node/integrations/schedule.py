"""Make a framework's learning-rate schedules follow the run, whose length the framework does not know."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from adpsgd_node.integrations.warning import warn
from adpsgd_node.trainer.progress import Progress
from adpsgd_node.trainer.rate.schedule import RunSteps, follow, plain_scheduler

__all__ = ["follow_fraction"]

_LONGEST_WARM_UP = 10_000
"""Most steps of a schedule that are searched for the end of its warm-up."""


def follow_fraction(
    scheduler: Any, progress: Callable[[], Progress], steps: int, run: RunSteps | None, setting: str
) -> None:
    """Stretch or compress a schedule written for `steps` to the length of the run, as it cannot be rebuilt.

    run: the run's length, if known. Warns if the warm-up becomes much shorter than written.
    setting: where the script sets `steps`, such as `Trainer(max_steps={})`.
    """
    rising = _warm_up(scheduler, steps)
    if run and rising and run.length < steps / 2:
        warn(
            f"the learning rate's warm-up of {rising} steps is cut to {max(1, rising * run.length // steps)}: its "
            f"schedule was written for {steps} steps, but all nodes together make only {run.length} steps in this "
            f"run. Set {setting.format(run.length)}, and write the schedule for {run.length} steps"
        )

    def current_step() -> RunSteps | None:
        now = progress()
        return RunSteps(now.weighted_samples * steps // now.weighted_target, steps) if now.target_samples else None

    follow(scheduler, current_step)


def _warm_up(scheduler: Any, steps: int) -> int:
    """Return for how many steps a schedule rises from its start."""
    factors = plain_scheduler(scheduler).lr_lambdas
    longest = 0
    for factor in factors:
        if factor is None:
            continue
        step = 0
        while step < min(steps, _LONGEST_WARM_UP) and factor(step + 1) > factor(step):
            step += 1
        longest = max(longest, step)
    return longest

"""Let a restarted Trainer continue its count of steps, which numbers its checkpoints and the entries of its logs.

After a stop, the count goes on where it was. After a kill, the run's model may be older than the Trainer's files. The
count then goes back with the model, and the Trainer *repeats* the numbers in between, for which it has files already.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from adpsgd_node.resume.snapshot import Snapshot, Value
from adpsgd_node.source.loop_data import Role
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.reporting.warning import inform

_PLACE = ["trainer", "count"]


class StoredCount(NamedTuple):
    """A Trainer's count at its last snapshot."""

    steps: int = 0
    progress: int = 0
    """The run's progress at that time."""


def first_count(stored: int, run_step_then: int, run_step: int, *, has_own_model: bool) -> int:
    """Return the count with which a restarted Trainer begins.

    stored, run_step_then: its count and the run's step at its last snapshot.
    has_own_model: whether the model is from this node's earlier start, and not from another node.
    """
    lost = run_step_then - run_step
    if lost > 0:
        # A kill has set the run back. One of several nodes counts less than the run, so it may not have to follow.
        return max(stored - lost, min(stored, run_step))
    had_made_all_steps = stored >= run_step_then
    if had_made_all_steps and has_own_model:
        # Only the script was killed, and its node has kept the steps after the snapshot.
        return stored + run_step - run_step_then
    return stored


def stored_data(snapshot: Snapshot | None, place: list[str], default: Any = None) -> Any:
    """Return the data of one of a snapshot's values."""
    values = [] if snapshot is None else snapshot.values
    return next((value.data for value in values if value.place == place), default)


class StepCount:
    """Decides what the count of one Trainer is to be. Until `resume` is called, that is what the Trainer has."""

    def __init__(self, loop: Loop) -> None:
        self.head_start = 0
        """Steps by which the count is ahead of the run's, as after a change to a larger batch. Limits must allow them.
        """
        self.is_repeating = False
        """Whether an earlier start has logged and saved under the present number."""
        self.stored = StoredCount()
        self._loop = loop
        self._first = 0

    @property
    def is_held(self) -> bool:
        """Whether the count stays at its restored value, as the Trainer has made only no-op steps since."""
        return self._first > 0 and not self._loop.steps.made

    def capture(self, count: int) -> Value:
        """Return what a snapshot keeps of the count."""
        return Value(place=_PLACE, role=Role.HISTORY.value, data=[count, self._progress()])

    def resume(self, snapshot: Snapshot | None) -> int:
        """Return the count with which the Trainer begins. The loop must know the size of its steps."""
        loop = self._loop
        if not loop.host.script_folder:
            return 0
        match stored_data(snapshot, _PLACE):
            case [int(steps), int(progress)]:
                self.stored = StoredCount(steps, progress)
        run_step = self._step_at(self._progress())
        run_step_then = self._step_at(self.stored.progress)
        self._first = first_count(self.stored.steps, run_step_then, run_step, has_own_model=not loop.has_donor)
        self.head_start = max(0, self._first - run_step)
        self.is_repeating = self._first < self.stored.steps
        if self.is_repeating and not loop.rank.index:
            inform(
                f"the Trainer had reached step {self.stored.steps}, but the run's model is older. It goes on from step "
                f"{self._first}, and keeps the checkpoints that it has of the steps in between"
            )
        return self._first

    def correct(self, count: int, *, is_over: Callable[[], bool]) -> int:
        """Return what the count is to be, after a step or an epoch at which the Trainer has reached `count`."""
        if not (self.is_repeating or self.is_held):
            return count
        has_final_model = (is_over() or self._loop.driver.last_pass_has_ended) and not self._loop.is_leaving
        run_has_passed = self._step_at(self._progress()) > self._step_at(self.stored.progress)
        if self.is_held and not (has_final_model and (run_has_passed or self.is_repeating)):
            return self._first
        if count > self.stored.steps or run_has_passed or has_final_model:
            # The newest model must get the highest number, even if other nodes have made the missing steps.
            self.is_repeating = False
            self._first = 0
            return max(count, self.stored.steps + 1)
        return count

    def _progress(self) -> int:
        run = self._loop.run()
        return run.progress - run.unearned

    def _step_at(self, progress: int) -> int:
        return self._loop.steps.steps_at(progress, 1.0)

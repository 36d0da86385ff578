"""Find where a learning-rate scheduler would be on one machine, from the moments at which the script calls it.

A scheduler's *position* is the number of `step()` calls that it stands at. A *pass* is one iteration of the script over
its loader.

A scheduler that is called between passes counts epochs. A pass stands for an epoch, so each call counts once.

A scheduler that is called within passes counts batches, steps, or every n-th step. Its position is the script's own
calls, plus the calls that one machine would have made for the samples of other nodes:

    position = own calls + samples of the other nodes / samples between two calls

If the schedule is written for the reference batch, and this node has another, the sum is multiplied by their ratio.
A call after a divided step (`core/gain/division.py`) counts only as much as the step. The script's own extra samples
are taken off those of the other nodes, so they delay the schedule if no other node makes up for them.

The distance between two calls is measured in batches, as the median of the latest distances. So neither a short step
nor a step that `GradScaler` skips distorts the position for long: the next calls correct it, if need be backward.
Batches that the script skips without a call, as after running out of memory, are part of the run's epoch. They move the
position like the samples of other nodes.

A call counts once if each node makes all steps of the script. A script under `--auto` needs none of this, as it calls
its schedulers in dry steps, too.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from adpsgd_node.core.loop.passes import Run
from adpsgd_node.core.loop.steps import RunSteps, Steps

WINDOW = 5
"""Number of the latest intervals between calls of which the median is taken."""
BEGINS_WITHIN = 6
"""The first steps of a script, during which another node may still move the run to the script's own checkpoint."""
AHEAD_STEPS = 8
"""Steps by which a scheduler may be ahead before extra samples delay it, as news of other nodes comes late."""
NEAR = 1.5
"""Factor on a restored position up to which that position confirms the first guess of what the scheduler counts."""
SLACK = 0.01
"""Fraction of its position by which a scheduler may be ahead of the run.

Such a scheduler waits for the run instead of going back, as going back takes time.
"""


@dataclass(slots=True)
class _Interval:
    """What has happened between two moments at which the script called the scheduler."""

    batches: int
    """Batches that have had a backward pass on this node."""
    others: int
    """The progress that other nodes have made, less this script's extra samples, whose calls must not count."""
    calls: int
    """Number of calls at the interval's end. With several ranks, Accelerate makes a call for each rank."""
    skipped: int = 0
    """Further batches, which the script has skipped."""


class SchedulerCalls:
    """Counts the calls of one scheduler's `step()`, and derives the scheduler's position from them."""

    def __init__(
        self,
        steps: Steps,
        run: Run,
        *,
        own_position: int | None,
        guess_steps: bool = False,
        span: int = 0,
        saved_epochs: int = 0,
    ) -> None:
        """Start counting at the script's current step.

        own_position: the position at which the script itself has put the scheduler; None if the scheduler was restored
            from a checkpoint of the node.
        guess_steps: whether to assume, until the script's first step, that the scheduler counts steps.
        span: the largest number of calls with which the schedule was written; 0 if it shows none.
        saved_epochs: the completed epochs of the checkpoint that the script has loaded; 0 if not known.
        """
        self.own_position = own_position
        self.within_passes = self.between_passes = 0
        """Numbers of calls so far: `within_passes` during a pass, and `between_passes` between two passes."""
        self.visits = 0
        """Number of calls that each node makes as often as one machine; see `Steps.has_fixed_epochs`."""
        self.is_behind = False
        """Whether the first call has suggested that the run is beyond the script's own checkpoint."""
        self._steps = steps
        self._guess_steps, self._span = guess_steps, span
        self._saved_epochs = saved_epochs
        self._window: deque[_Interval] = deque()
        """The latest intervals."""
        self._distances: deque[int] = deque(maxlen=WINDOW)
        """Batches in the latest intervals that lay within one pass. Only those are sure to have the usual length."""
        self._usual = _Interval(1, 0, 1)
        """The usual interval, by `_median`."""
        self._alike = 0
        """Number of the latest intervals that are like the usual one, and lie within a pass."""
        self._clock = steps.passes.clock if steps.tried else 0
        """The value of `Passes.clock` at the last call."""
        self._surplus = steps.passes.surplus
        """The value of `Passes.surplus` at the last call."""
        self._others = steps.of_others(run) if steps.tried else 0 if own_position else steps.passes.origin
        """The part of `Steps.of_others` that the intervals so far have counted."""
        self._extra = steps.extra
        """The value of `Steps.extra` at the last call."""
        self._tried = steps.tried
        """The value of `Steps.tried` at the last call."""
        self._pass = steps.passes.trained
        """The value of `Passes.trained` at the last call."""
        # A schedule that is far ahead of the run began before the run, as in fine-tuning from a checkpoint.
        self._began_before = not steps.tried and self._is_ahead(run)
        self.has_offset = bool(steps.tried) or self._began_before
        """Whether the schedule began before or after the run's start, so that its position differs from the run's."""
        self._settled = 0.0
        """The calls for other nodes' samples in intervals that have left the window."""
        self._left_out = steps.left_out_batches
        """The value of `Steps.left_out_batches` at the last call."""
        self._counts_batches = False
        """Whether the script calls the scheduler several times in a step, so that a divided step has fewer calls."""
        self._own, self._position = 0.0, 0
        """`_own` is the number of the script's calls that count; `_position` is the result of the latest call."""

    @property
    def guessing(self) -> bool:
        """Whether the position rests on the assumption that the scheduler counts steps."""
        return self._guess_steps and not self._steps.tried and not self.between_passes

    @property
    def measured(self) -> bool:
        """Whether the calls so far show the usual interval. A first interval of one batch may be a short step."""
        return len(self._window) > 1 or any(one.batches > 1 for one in self._window)

    @property
    def calls_per_step(self) -> float:
        """Calls for each optimizer step; 0 before the first call within a pass."""
        usual = self._usual
        return usual.calls * (self._steps.passes.step_batches or 1) / usual.batches if self._window else 0.0

    def run_began(self, run: Run) -> None:
        """Drop the offset of a restored schedule if the run has turned out to begin at the same checkpoint."""
        if self._began_before and not self._is_ahead(run):
            self._began_before = self.has_offset = False

    def called(self, run: Run) -> None:
        """Count a call of `step()`, and update the position. Calls that belong to no-op steps do not advance it."""
        steps, passes = self._steps, self._steps.passes
        if steps.made <= BEGINS_WITHIN:
            self.run_began(run)
        if steps.has_fixed_epochs and not run.target:  # the script's own count ends the run, as in MONAI
            self.visits += 1
            return
        if not self.within_passes and any(passes.sizes) and passes.may_be_between_passes:
            if self.own_position and not self.between_passes:
                self.own_position -= self._repeated_epochs(self.own_position)
            self.between_passes += 1
            return
        clock, left_out, self._left_out = passes.clock, steps.left_out_batches - self._left_out, steps.left_out_batches
        if steps.tried == self._tried and 0 < (clock - self._clock) * steps.divisor < steps.accumulation - 0.5:
            self._counts_batches = True
        self.within_passes, self._tried = self.within_passes + 1, steps.tried
        if self._span > steps.length:
            steps.length = self._span
        if not (steps.no_op and clock == passes.counted) and not steps.skipping(run):
            self._own += 1 if self._counts_batches else 1 / steps.last_divisor
        elif not steps.made:  # the calls so far were for no-op steps, whose samples are counted when they are trained
            self._own = 0
        if clock > self._clock:
            self._clock -= 0 if self._counts_batches else left_out  # intervals are measured in whole steps
            self._add_interval(clock - self._clock, run)
        elif self._window:
            self._window[-1].calls += 1
            self._alike = 0
        if self._alike <= WINDOW:  # else a further interval like all the others has not changed any median
            self._usual = self._median()
        samples = steps.samples_every(self._usual.batches, run)
        if len(self._window) > WINDOW:
            self._settled += self._calls_for([self._window.popleft()], samples)
            if self._alike <= WINDOW:
                self._usual = self._median()
                samples = steps.samples_every(self._usual.batches, run)
        self._update_position(samples, run)

    def _update_position(self, samples: float, run: Run) -> None:
        """samples: those between two usual calls."""
        steps = self._steps
        calls = steps.least_weight * self._own + self._settled + self._calls_for(self._window, samples)
        # Nodes overshoot the target, and beyond its end, a linear schedule has a negative rate.
        if samples and 0 < (end := self._usual.calls * run.target / samples) < calls:
            calls = max(end, steps.least_weight * self._own)
        position = round((self.own_position or 0) * self.has_offset + steps.scale * calls)
        if self.own_position and not self.measured:  # the script's own checkpoint is nearer to the run than a guess
            by_checkpoint = self.own_position + round(self._own)
            # If the first interval was a short step, the guess is at least twice too high.
            is_near = not self.has_offset and by_checkpoint <= position < NEAR * self.own_position
            self.is_behind = position > by_checkpoint and not is_near
            position = position if is_near else by_checkpoint
        if position >= self._position or self._position - position > max(2, SLACK * position):
            self._position = position

    def where(
        self, run: Run, planned: Callable[[], int | None] = lambda: None, *, with_length: bool = True
    ) -> RunSteps | None:
        """Return the scheduler's position on one machine, and its position at the run's end.

        Returns None if the script trains on without its node: each call then counts once.

        planned: returns the number of calls for which the schedule was written; None if the scheduler does not show it.
        with_length: whether the position at the end is needed; if not, it may be 0.
        """
        steps, passes = self._steps, self._steps.passes
        if steps.detached and not steps.no_op:
            return None
        if not with_length and self.within_passes and steps.tried and not self.visits and run.target and run.steps:
            return RunSteps(self._position, 0)
        length = math.ceil(steps.mean_steps_at(run.target, run)) if run.target else 0
        if not steps.tried and self.guessing:
            return RunSteps(round(steps.mean_steps_at(run.progress, run)), length, guessed=True)
        if self.visits:
            return RunSteps((self.own_position or 0) + self.visits + self.within_passes, 0)
        if not self.within_passes:
            first = passes.first_epoch if self.own_position is None else self.own_position
            jumped = passes.epoch + 1 - passes.first_epoch - passes.trained  # epochs for which the loop had no pass
            epochs = passes.epochs_at(run.target) if self.between_passes else 0
            return RunSteps(first + self.between_passes + jumped, epochs)
        done = self._position
        # Without a length, the script ends by its own count, and a cosine would rise again.
        if not length and done > self.within_passes and (end := planned()) is not None:
            done = min(done, max(end, self.within_passes))
        return RunSteps(done, length and math.ceil(length * (self.calls_per_step or 1)))

    def _add_interval(self, batches: int, run: Run) -> None:
        """Add the interval that has just ended."""
        steps, passes, skipped = self._steps, self._steps.passes, 0
        declared, self._extra = steps.extra - self._extra, steps.extra
        if (others := steps.of_others(run) - self._others) < 0:
            # A schedule that is ahead of the run waits, but only for the script's own extra samples: `of_others` also
            # dips while the daemon lags behind. The schedule does not wait for pending_extra samples.
            allowed = run.pending_extra + int(AHEAD_STEPS * steps.divisor * steps.samples / (steps.made or 1))
            others = min(0, max(-declared, others + allowed)) if declared else 0
        self._clock, self._others = self._clock + batches, self._others + others
        if passes.surplus != self._surplus:
            # With `GradScaler`, a skipped step has had its own call, so the surplus is not in this interval.
            skipped = max(0, min(passes.surplus - self._surplus, batches - passes.step_batches))
            self._surplus, batches = passes.surplus, batches - skipped
        if in_one_pass := bool(self._window) and self._pass == passes.trained:
            self._distances.append(batches)
        self._alike = self._alike + 1 if in_one_pass and batches == self._usual.batches else 0
        self._window.append(_Interval(batches, others, 1, skipped if passes.shape else 0))
        self._pass = passes.trained

    def _repeated_epochs(self, own_position: int) -> int:
        """Return the epochs that the script goes through again, although its restored scheduler has counted them.

        With `first = count // len(loader)`, the script begins too early, as `count` has only this node's steps.
        """
        # A script may save just before it calls its scheduler.
        is_from_checkpoint = own_position >= self._saved_epochs - 1
        if not is_from_checkpoint:
            return 0
        return max(0, min(own_position, self._saved_epochs) - self._steps.passes.first_epoch)

    def _is_ahead(self, run: Run) -> bool:
        run_batches = self._steps.mean_steps_at(run.progress, run) * (self._steps.passes.step_batches or 1)
        return (self.own_position or 0) > 2 * run_batches

    def _median(self) -> _Interval:
        """Return the usual interval, by medians over the window.

        The batches take the higher median, as an unusual step is more often too short than too long. The calls take the
        lower median, as a skipped step adds a call.
        """
        batches = statistics.median_high(self._distances or [one.batches for one in self._window] or [1])
        # More calls may follow at the end of the latest interval.
        complete = list(self._window)[:-1] if len(self._window) > 2 else self._window
        return _Interval(batches, 0, statistics.median_low([one.calls for one in complete] or [1]))

    def _calls_for(self, intervals: Iterable[_Interval], samples: float) -> float:
        """Return the calls that one machine would make for the other nodes' and the skipped samples.

        samples: those between two usual calls; 0 if they are not known.
        """
        usual, others, skipped = self._usual, 0.0, 0
        for one in intervals:
            # In an unusually long interval, the script has not used the scheduler, and neither have the other nodes.
            others += one.others * (usual.batches / one.batches if one.batches > usual.batches else 1)
            skipped += one.skipped
        return usual.calls * (others / samples + skipped / usual.batches) if samples else 0.0

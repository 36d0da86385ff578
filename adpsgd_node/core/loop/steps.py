"""Count a script's optimizer steps, and how far they advance the run.

A run counts the samples of all nodes, while schedules and frameworks count the steps of one machine. `Steps` converts
between the two. `ExtraSamples` finds the part of each step's samples that does not advance the run.

A node's batch may differ from the run's *reference* batch (`core/reference.py`). The script's numbers of steps then
mean steps of either; see `StepUnit`.

A *no-op step* changes nothing and adds no samples. With such steps, a script gets through the passes (iterations over
its loader) of epochs that the run has trained already; see `passes.py`.
"""

from __future__ import annotations

import enum
import functools
import math
from collections.abc import Callable
from dataclasses import dataclass

from adpsgd_node.core.loop.passes import Batch, EpochShape, Pass, Passes, Run

OWED_FRACTION = 0.75
"""The fraction of a sample that another node is taken to owe. The mean is a half, and too low a value costs loss."""


@dataclass(frozen=True, slots=True)
class RunSteps:
    """Progress and length of a run, in the steps or epochs of a single machine that makes all of them."""

    done: int
    """The steps or epochs that are complete."""
    length: int
    """The steps or epochs at the run's end; 0 if not known."""
    guessed: bool = False
    """Whether it is only assumed that the scheduler which gets these values counts steps."""


class StepUnit(enum.Enum):
    """Whether the script's numbers of steps are of the reference batch or of its own, judging by its loop alone."""

    LOCAL_BATCH = enum.auto()
    """The loop counts epochs, so its schedule is usually derived from `len(loader)`."""
    REFERENCE_BATCH = enum.auto()
    """The loop counts steps, whose number is usually a constant."""


class Steps:
    """Counts the optimizer steps of one script. With several optimizers, a step is one round in which all step."""

    def __init__(self, passes: Passes, batch_size: int) -> None:
        """Start without any step.

        batch_size: the samples in a step, as given to `join`; 0 if they were not given.
        """
        self.passes = passes
        self.batch_size = batch_size
        self.set_by_script: int | None = None
        """Samples in each further step if the script has set `node.batch_size`; None otherwise."""
        self.no_op = False
        """Whether the current step changes nothing. Between two steps, this describes the last step."""
        self.is_dry = False
        """Whether that step is dry: a no-op step that is not even computed, and has no batch of the run."""
        self.dry = 0
        """Number of dry steps."""
        self.batches: list[Batch] | None = None
        """The batches with which the current step has begun; see `Passes.step_under_way`."""
        self.from_loader = 0
        """Samples that the last step has trained of the passes' batches, whatever `set_by_script` says."""
        self.detached = False
        """Whether the script has left the run, so that its further steps do not count for the run."""
        self.tried = 0
        """Number of steps on new batches, no-op steps included."""
        self.made = 0
        """Number of steps that have changed the model."""
        self.samples = 0
        """Samples that this script has added to the run."""
        self.extra = 0
        """Those of them that it has declared as extra; see `ExtraSamples`."""
        self.least = 0
        """The script's position at the end of its next step, if it makes all its iterations; else 0."""
        self.has_fixed_epochs = False
        """Whether the script takes `len(loader)` batches as an epoch, so that each node makes all its steps."""
        self.owed = 0.0
        """Extra samples that wait for news of the other nodes' progress, and the fraction that rounding has left."""
        self.length = 0
        """The length of the script's loop, or else of its schedule, if the script gives that in steps; otherwise 0."""
        self.unit = StepUnit.LOCAL_BATCH
        self.has_epoch_limit = True
        """Whether the script may end after a number of passes over its loader."""
        self.ratio = 1.0
        """This node's batch divided by the reference batch."""
        self.scale = 1.0
        """How many of the steps that the script's numbers mean are in a step of this node: `ratio`, or 1."""
        self.least_weight = 1.0
        """What a sample of this node counts at least, if no other node trains. It is below 1 only for a batch above the
        reference, and only if the script can make the further passes that this requires."""
        self.divisor = 1.0
        """The script's own accumulation, divided by the micro-batches of the current step; 1 for a whole step."""
        self.last_divisor = 1.0
        """The `divisor` of the step that has ended last."""
        self.accumulation = 0
        """The script's own accumulation, if its steps can be divided; otherwise 0."""
        self.has_divided = False
        self.left_out_batches, self.left_out_samples = 0, 0.0
        """What the divided steps so far lack of whole ones: the batches of passes, and the samples."""
        self._fraction = 0.0
        """What divided steps without a loader have trained beyond whole samples. A whole step may be one sample."""
        self._reference_epoch_steps = 0

    # Events

    def compare(self, ratio: float, weight: float, epoch_steps: int, *, counts_reference: bool | None) -> None:
        """Note how this node's batch compares with the reference batch.

        weight: the factor on what a sample of this node counts.
        epoch_steps: the steps of the reference batch in an epoch; 0 if not known.
        counts_reference: whether the script's `length` shows that it means such steps; None if it shows nothing.
        """
        if counts_reference is None:
            counts_reference = self.unit is StepUnit.REFERENCE_BATCH
        self.ratio, self.scale, self._reference_epoch_steps = ratio, ratio if counts_reference else 1.0, epoch_steps
        self.least_weight = weight if counts_reference and not self.has_epoch_limit else 1.0

    def divide(self, part: int, whole: int, phase: float = 0.0) -> None:
        """Note that the next steps have `part` of the script's `whole` number of micro-batches.

        phase: a number from 0 to 1 that differs between nodes, so that they complete their samples in turn.
        """
        self.divisor = whole / part if part else 1.0
        self.accumulation = whole
        if self.divisor > 1 and not self.has_divided:
            self.has_divided, self._fraction = True, phase
        self.passes.divide(part, whole)

    def begin(self, *, no_op: bool = False) -> None:
        """Note that a step begins, and decide whether it is a no-op step.

        no_op: whether the step must change nothing, whatever its batches are.
        """
        self.is_dry = False
        batches = self.batches = self.passes.step_under_way()
        # After the end, a step on no new batch would add what the last pass has left to the final model.
        self.no_op = no_op or self.passes.is_no_op(batches) or (self.detached and batches == [])

    def begin_dry(self) -> None:
        """Note that a dry step begins. Nothing else is told of it."""
        self.no_op = self.is_dry = True
        self.dry += 1

    def end(self) -> int:
        """Count the step that has ended, and return the samples that it adds to the run."""
        counted = self.passes.step(no_op=self.no_op)
        self.from_loader = counted or 0
        self.tried += self.passes.last_step != [] or not self.tried
        if self.accumulation > 1 or self.has_divided:
            counted = self._end_part(counted)
        if self.no_op:
            return 0
        samples = self._size(counted)
        self.made, self.samples = self.made + 1, self.samples + samples
        return samples

    def fix_batch_size(self) -> None:
        """Fix the samples in a step of a script without a data set of known size, so that they convert to steps."""
        if self.passes.shape is None and not self.batch_size:
            spans = (span for batch in self.passes.last_step or () for span in batch.spans)
            self.batch_size = sum(map(len, spans)) or 1

    def detach(self) -> None:
        """Note that the script has left the run."""
        self.detached = True

    def add(self, samples: int) -> None:
        """Note samples that this script has added to the run."""
        self.samples += samples

    # Questions

    def samples_under_way(self) -> int:
        """Return the samples in the current step."""
        batches = self.passes.step_under_way()
        return self._size(None if batches is None else sum(batch.samples for batch in batches))

    def usual_samples(self) -> int:
        """Return the samples in a usual step of this node, as far as they are known."""
        if self.set_by_script:
            return self.set_by_script
        if self.passes.shape is not None:
            return self.passes.shape.batch * (self.passes.step_batches or 1)
        return self.batch_size or max(1, round(self.samples / max(1, self.made)))

    def steps_at(self, samples: int, scale: float = 0.0) -> int:
        """Return the steps that one machine makes for so many samples. The last step of an epoch may be short.

        scale: 1 for steps of this node's batch, or `ratio` for those of the reference; by default as the script means.
        """
        if (shape := self._shape) is None:
            return samples // self._step_samples(scale)
        epochs, rest = divmod(samples, shape.size)
        return epochs * self.epoch_steps(scale) + rest // self._step_samples(scale)

    def samples_at(self, steps: int, scale: float = 0.0) -> int:
        """Return the samples that one machine trains in so many steps. For `scale`, see `steps_at`."""
        if (shape := self._shape) is None:
            return steps * self._step_samples(scale)
        epochs, rest = divmod(steps, self.epoch_steps(scale))
        return epochs * shape.size + rest * self._step_samples(scale)

    def epoch_steps(self, scale: float = 0.0) -> int:
        """Return the steps in an epoch; 0 if they are not known. For `scale`, see `steps_at`."""
        if (shape := self._shape) is None:
            return 0
        if (scale or self.scale) == 1:
            return -(-shape.length // (self.passes.step_batches or 1))
        # The first node's own number allows for `drop_last`, but does not fit other data or a later stage's batch.
        steps, stated = shape.size / self._step_samples(scale), self._reference_epoch_steps
        return stated if stated and abs(stated - steps) <= 1 else math.ceil(steps)

    def samples_every(self, batches: int, run: Run) -> float:
        """Return the mean number of samples between two events that occur every `batches` batches; 0 if not known."""
        step_batches = self.passes.step_batches or 1
        if (shape := self.passes.shape) is not None and self.set_by_script is None:
            # The short last step of an epoch has an event, too.
            return shape.size / (-(-shape.length // batches) if batches <= step_batches else shape.length / batches)
        given = self.batch_size if self.set_by_script is None or not run.steps else 0
        return (given or ((run.progress + run.extra) / run.steps if run.steps else 0.0)) * batches / step_batches

    def mean_steps_at(self, samples: int, run: Run) -> float:
        """Return the steps of one machine for so many samples, by the mean size of a step; 0 while that is unknown."""
        each = self.samples_every(self.passes.step_batches or 1, run) / self.scale
        return round(samples / each, 6) if each else 0.0

    def place(self, count: int, run: Run, scale: float = 0.0) -> tuple[int, int]:
        """Return the run's current step, and the samples in `count` steps. For `scale`, see `steps_at`."""
        if self._shape is None and run.steps and (self.set_by_script is not None or not self.batch_size):
            trained = run.progress + run.extra  # steps may differ in size
            return run.steps * run.progress // trained if run.extra else run.steps, round(count * trained / run.steps)
        return self.steps_at(run.progress, scale), self.samples_at(count, scale)

    def in_samples(self, count: int, *, reference: bool = False) -> Callable[[], int]:
        """Return a function that gives the samples in `count` steps, by the size of the script's present steps.

        reference: whether these are steps of the reference batch, whatever the script's own numbers mean.
        """
        convert = functools.cache(functools.partial(self.samples_at, count))
        return lambda: convert(self.ratio if reference else self.scale)

    def for_counter(self, run: Run) -> RunSteps:
        """Return the step that a counter is to show, and the run's length in steps, which is 0 without a target."""
        # Extra samples that this node still owes will hold the run back, so the counter must not show them.
        done = self.steps_at(run.progress - run.pending_extra)
        return RunSteps(done, run.target and self.steps_at(run.target - 1) + 1)

    def of_run(self, run: Run) -> RunSteps | None:
        """Return the run's progress and length in steps of one machine; None if the run has no target."""
        return RunSteps(self.steps_at(run.progress), self.steps_at(run.target - 1) + 1) if run.target else None

    def skipping(self, run: Run) -> bool:
        """Return whether the latest training pass is for an epoch that the run had trained already."""
        return self.passes.current is not None and self.passes.current.no_op and not run.ended

    def of_others(self, run: Run) -> int:
        """Return the run's progress without this script's part.

        While the script skips epochs that the run has trained, the progress is taken to be at the end of the script's
        own epoch. So if the script uses different schedules in different epochs, each schedule gets its part.
        """
        progress, shape, this = run.progress - run.pending_extra, self.passes.shape, self.passes.current
        if shape is not None and this is not None and (this.epoch + 2) * shape.size <= progress and self.skipping(run):
            progress = (this.epoch + 1) * shape.size
        own = int(self.least_weight * self.samples)
        return progress - own if progress > own else 0

    @property
    def _shape(self) -> EpochShape | None:
        """The shape of an epoch; None if it is not known, or if the script states the samples of its steps itself."""
        return self.passes.shape if self.set_by_script is None else None

    def _size(self, in_batches: int | None) -> int:
        """Return the samples of a step whose batches have so many. A step whose size nothing shows counts as one."""
        if self.set_by_script is not None:
            return self.set_by_script
        return int((self.batch_size or 1) / self.divisor + self._fraction) if in_batches is None else in_batches

    def _end_part(self, in_batches: int | None) -> int:
        """Note what a step that may be divided lacks of a whole one, and return its samples."""
        divisor = self.last_divisor = self.divisor
        if self.passes.last_step:
            self.left_out_batches += round(self.accumulation * (1 - 1 / divisor))
        if self.no_op:
            return 0
        samples = self._size(in_batches)
        whole = (self.batch_size or 1) if in_batches is None else samples * divisor
        if in_batches is None:
            self._fraction = (whole / divisor + self._fraction) % 1
        # Without a fixed size, steps would be converted by the mean step of all nodes, which is only a part.
        if not self.batch_size and self.passes.shape is None and (divisor > 1 or not self.passes.sizes):
            self.batch_size = round(whole)
        self.left_out_samples += whole - samples
        return samples

    def _step_samples(self, scale: float) -> int:
        return max(1, round(self.usual_samples() / (scale or self.scale)))


class ExtraSamples:
    """Counts the *extra* samples of one script: the part of each step that does not advance the run.

    The *gain* is the factor by which the nodes raise the learning rate of one machine (`core/gain`). If the gain is
    below the number of nodes, a sample has a *weight* below one: only that fraction of it counts as progress.

    The weight rests on estimates of the other nodes' speed, which are wrong for a moment after a node has paused or
    died. So a step counts less only as far as the other nodes have really made up for it. The run then never advances
    more slowly than this node would alone: an epoch is complete after at most `len(loader)` batches, and a script never
    runs out of epochs before the run's end. Only a loop without a limit of epochs lets the samples of a batch above the
    reference count less even so (`Steps.least_weight`).
    """

    def __init__(self, steps: Steps) -> None:
        self._steps = steps
        self._pass: Pass | None = None

    def of_step(self, samples: int, weight: float, progress: int) -> int:
        """Return how many of the samples of a step are extra.

        weight: the fraction of each sample that counts as progress.
        progress: the run's progress before the step.
        """
        steps, this = self._steps, self._steps.passes.current
        if weight >= 1 or this is not self._pass:
            steps.owed, self._pass = steps.owed % 1, this
        steps.owed += (1 - weight) * samples
        if steps.owed < 1:
            return 0
        alone = int(steps.least_weight * steps.samples)  # where the run would be if this node had trained alone
        # A script that ends its passes itself tells its position by `least`.
        shape = this.shape if this is not None and steps.least_weight == 1 and steps.passes.ends_passes else None
        if this is not None and shape is not None and not shape.endless and not this.form.whole:
            alone = this.epoch * shape.size + min(shape.size, this.counted * shape.batch)
        extra = max(0, min(int(steps.owed), progress + samples - max(alone, steps.least), samples))
        steps.owed, steps.extra = steps.owed - extra, steps.extra + extra
        return extra

    def pending_extra(self, run: Run, nodes: int) -> int:
        """Return `Run.pending_extra`. Other nodes are taken to owe as much as this one, and most of a further sample.

        That matters in a short run without a loader, where a sample is a whole step. Counters and schedules do not go
        back, so each moment in which the progress is too high would cost the run some steps for good.
        """
        steps, own = self._steps, int(self._steps.owed)
        owed = nodes * own
        if own and steps.divisor > 1:
            # Small steps take long to pay off a whole one. Only the node that was first may still owe for that, which
            # shows in the extra samples that the others have declared.
            due = (steps.extra + own) * (run.progress + run.extra) // max(1, steps.samples)
            owed = min(owed, max(own + (nodes - 1) * int(own / steps.divisor), due - run.extra))
        owed += int(OWED_FRACTION * (nodes - 1))
        # What is still owed at the end is never trained, and a schedule must reach its end all the same.
        return max(0, min(owed, run.progress, (run.target - run.progress) // 2 if run.target else owed))

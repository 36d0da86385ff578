"""Make each pass of a script this node's part of an epoch of the run, and find the batches of each step.

A *pass* is one iteration of the script over its loader. A *position* numbers a sample in the run's order of the data,
through all epochs. The daemon *assigns* positions to this node, so that nodes train on different samples.

A batch is *drawn* when the loader gets its indices, *taken* when the loop or a wrapper of the loader receives it, and
*counted* with the step that trains on it. Batches that a pass has drawn but not trained are *put back*, so that they
are drawn again later.

When a pass begins, nothing shows yet whether the script will train on it. So every pass begins as a *candidate*, and
becomes the training pass at its first backward pass. A candidate that never has a backward pass is an evaluation: it
gets all batches, and counts none. Under `--auto`, a candidate at a place of the script where no pass has trained may
only collect gradients, and so becomes the training pass at its first step.

Training pass k ends with the first whole step after which the run has trained k + 1 epochs, at the latest after
`len(loader)` batches. If the run is past epoch k already, or has ended, the pass is *skipped*: it has no-op batches,
and ends after its first step, a *no-op step* that changes nothing. The pass is not simply empty, because that would
break scripts that divide by its length.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

USUAL_READ_AHEAD = 2
"""Number of batches that a loop with Accelerate's loader takes before its first backward pass."""


class Run(NamedTuple):
    """How far the run is, as this node last heard."""

    progress: int = 0
    """The training of all nodes so far, as the number of samples with which one machine would have come as far."""
    target: int = 0
    """The progress at which the run ends; 0 if the run has no target."""
    steps: int = 0
    """Optimizer steps of all nodes so far."""
    ended: bool = False
    """Whether the run has ended, or this node is leaving the run."""
    extra: int = 0
    """Samples that the run has trained beyond its `progress`; its position in the data is ahead by as many.

    With several nodes, a sample may count less than one toward the progress; see `steps.ExtraSamples`.
    """
    pending_extra: int = 0
    """The part of `progress` that the nodes have yet to declare as extra. Counters and schedules leave it out."""


class Kind(enum.IntEnum):
    """Where a batch comes from, which decides whether its samples count. The code relies on the order of the values."""

    ASSIGNED = 0
    """The daemon has assigned the batch's samples to this node."""
    CHOSEN = 1
    """This node has chosen the samples itself, as the daemon assigns none. They count as samples of the run."""
    PADDING = 2
    """The batch only completes a step or an evaluation. Its samples do not count."""
    NO_OP = 3
    """A step on the batch changes nothing. Its samples do not count."""


class Batch(NamedTuple):
    """One batch of a pass."""

    kind: Kind
    spans: tuple[range, ...]
    """The positions of the batch's samples in the run's data."""
    reached: int = 0
    """The position after this batch and the matching batches of the other nodes.

    It is set only if the nodes divide the epoch evenly, without assignments from the daemon. Otherwise it is 0.
    """

    @property
    def samples(self) -> int:
        """Samples that the batch adds to the run."""
        return sum(map(len, self.spans)) if self.kind <= Kind.CHOSEN else 0


class EpochShape(Protocol):
    """The size of an epoch in samples and in batches. `Order` in `trainer/data/order.py` explains the fields."""

    size: int
    batch: int
    length: int
    endless: bool
    group: int

    def rest_of_group(self, position: int) -> int:
        """Return how many positions lie between this one and the end of its group; 0 if a group begins here.

        A *group* is a batch together with its repeats, if the sampler yields each batch several times.
        """


@dataclass(frozen=True, slots=True, kw_only=True)
class Ledger:
    """The callbacks through which `Passes` reports what becomes of samples."""

    use: Callable[[list[range]], None]
    """Marks assigned positions as trained."""
    put_back: Callable[[list[range]], None]
    """Makes assigned positions the next ones to be drawn."""
    release: Callable[[], None]
    """Gives up the assigned positions that are not drawn yet, so that other nodes can train them."""
    count: Callable[[int], None]
    """Adds samples that belong to no step to this node's count of samples."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PassForm:
    """How a pass reads its data."""

    data: object = None
    """The data set; only its identity matters."""
    prefetch: int = 0
    """Number of batches that the loader's workers draw ahead of the loop."""
    whole: bool = False
    """Whether the pass goes on for `len(loader)` batches, also beyond the end of its epoch."""
    read_by_script: bool = False
    """Whether a batch sampler of the script reads the pass, perhaps to its end before the first step."""


@dataclass(eq=False, slots=True)
class Pass:
    """One iteration over a loader or sampler. Only `Passes` changes it."""

    shape: EpochShape | None
    """The size of an epoch of the data; None for a stream, which can only be read in order."""
    form: PassForm
    epoch: int
    """The run's epoch that the pass is part of, if it trains."""
    after_end: bool
    """Whether the pass began after the run's end."""
    batches: list[Batch] = field(default_factory=list)
    """The batches that were drawn, in order."""
    taken: int = 0
    """How many of the drawn batches the loop has taken."""
    counted: int = 0
    """How many of the taken batches were counted, or put back."""
    stepped: int = 0
    """Number of backward passes that the optimizer steps of this pass have used; 0 before its first step."""
    held_ahead: int | None = None
    """Batches that a wrapper of the loader has taken beyond those of the current step; None before the first step."""
    waiting: int = 0
    """Batches that the loop is known to have taken for later steps, as of its last backward pass."""
    trains: bool = False
    """Whether the pass has had a backward pass."""
    is_elsewhere: bool = False
    """Whether the script reads the pass at a place where no pass has trained, as it does for an evaluation."""
    closed: bool = False
    """Whether the pass yields no more batches."""
    exhausted: bool = False
    """Whether the pass has run to its end, as opposed to being left by a `break`."""
    dropped: bool = False
    """Whether the pass's assigned samples were put back. If the loop goes on with the pass, it gets padding."""

    @property
    def pending(self) -> int:
        """Number of batches that were taken but not counted yet."""
        return self.taken - self.counted

    @property
    def no_op(self) -> bool:
        """Whether the pass is skipped as of its latest batch, so that a step on that batch changes nothing.

        A stream has no epochs, so its pass is skipped only after the run's end. It may still begin with a no-op step,
        on the batches that the script took before it joined.
        """
        if not self.batches or (self.shape is None and not self.after_end):
            return False
        return self.batches[self.taken and self.taken - 1].kind is Kind.NO_OP

    def repeats_after(self, count: int) -> range:
        """Return the positions of the repeats that must follow the first `count` batches; empty if there are none.

        Some samplers yield each batch several times in a row. A loop such as GRPO's counts its steps to know where such
        a group of repeats begins, so each group must come whole.
        """
        if self.shape is None or not count or not (spans := self.batches[count - 1].spans):
            return range(0)
        return range(spans[-1].stop, spans[-1].stop + self.shape.rest_of_group(spans[-1].stop))


class Passes:
    """Tracks the passes of one script over its training data.

    The methods under "Events" are told what the script does. Those under "Questions" derive answers from that.
    """

    def __init__(self, ledger: Ledger, named_size: int = 0, earlier_epochs: int = 0) -> None:
        """Start without any pass.

        named_size: the samples in an epoch, as given to `join`; 0 if they were not given.
        earlier_epochs: the epochs that an earlier loop of the same script has had, such as the first stage of a
            fine-tuning.
        """
        self.earlier_epochs = earlier_epochs
        self.step_size_is_known = False
        """Whether `step_batches` is certain: two steps in a row have had that size, or a framework has stated it."""
        self.sizes: list[int] = []
        """Samples in an epoch of each of the script's loaders and samplers; 0 for a stream."""
        self._named_size = named_size
        self.current: Pass | None = None
        """The latest training pass."""
        self.shape: EpochShape | None = None
        """The shape of the training data's epochs; None for a stream, or while it is not known."""
        self.first_epoch = 0
        """The epoch at which the script's loop began."""
        self.jumps = False
        """Whether the loop counts no epochs, and so goes straight to the run's epoch."""
        self.trained = 0
        """Number of training passes so far."""
        self.step_batches = 0
        """Batches in a usual step, which are several with gradient accumulation; 0 if not known yet."""
        self.part = 0
        """Batches in the present step, once the nodes have divided a step; 0 before. `step_batches` stays as it is."""
        self.read_ahead = USUAL_READ_AHEAD
        """The most batches that the loop is known to take before the first backward pass of a training pass."""
        self.cursor = 0
        """The position up to which the nodes have trained, if they divide the epochs evenly; see `Batch.reached`."""
        self.counted = 0
        """Number of batches, in all passes, that were counted, or put back after a no-op step."""
        self.surplus = 0
        """How many of them were beyond the usual batches of their step, as the script has skipped some.

        A script skips a batch after running out of memory, for example, and `GradScaler` skips whole steps.
        """
        self.last_step: list[Batch] | None = None
        """The batches of the step that has ended last, as `step_under_way` has returned them."""
        self.only_collects = False
        """Whether the latest backward pass was on a candidate that does not train unless a step follows."""
        self.ledger = ledger
        self.ends_passes = True
        """Whether a pass ends when the run has trained its epoch; see `leave_ends_to`."""
        self.end_of: Callable[[Pass], float] = lambda this: (this.epoch + 1) * (this.shape.size if this.shape else 0)
        """Returns the run's progress at which a pass has nothing left to train."""
        self._candidates: list[Pass] = []
        """The passes that may still turn out to train, the oldest first."""
        self._resumed = False
        """Whether the script has resumed from its own checkpoint, and so may skip batches by reading past them."""
        self._has_new_batch = False
        """Whether the loop has taken a batch of the training pass since the last backward pass."""
        self._new_backwards = 0
        """Backward passes since the last step that have followed a new batch."""
        self._gradients = defaultdict[tuple[int, Hashable], int](int)
        """How many gradients each watched parameter has got since the last step, by optimizer number and parameter."""
        self._most_gradients = defaultdict[int, int](int)
        """The highest of these counts for each optimizer."""
        self._backwards = 0
        """Number of batches that have had a backward pass since the last step.

        Usually each backward pass follows a new batch. But a loop may take several batches before their backward
        passes, so gradients are counted, too. A GAN's critic gets several gradients for each batch, so the optimizer
        with the fewest decides.
        """
        self._last_step_batches = 0
        self._backward_for_each = False
        """Whether the script's steps are known to have a backward pass for each of their batches."""

    # Events

    def add_data(self, size: int) -> None:
        """Note that the script has a loader or sampler whose epochs have `size` samples; 0 means a stream."""
        self.sizes += [size] * (size not in self.sizes)

    def leave_ends_to(self, end_of: Callable[[Pass], float]) -> None:
        """Note that the script's passes have dry iterations between these batches, and so end as on one machine."""
        self.ends_passes, self.end_of = False, end_of

    def start_at(self, epoch: int, *, resumed: bool) -> None:
        """Note the epoch at which the script's loop began, and correct the epoch of the training pass accordingly.

        resumed: whether the script has resumed from a checkpoint of its own.
        """
        if self.current is not None:
            self.current.epoch += epoch - self.first_epoch
        self.first_epoch, self._resumed = epoch, resumed

    def expect(self, shape: EpochShape | None, step_batches: int = 0) -> None:
        """Note what is known before the first step: the shape of an epoch, and the batches in a step (0 if unknown)."""
        self.shape, self.step_batches = shape or self.shape, step_batches or self.step_batches
        self.read_ahead = max(self.read_ahead, step_batches + 1)
        self.step_size_is_known |= step_batches > 0

    def divide(self, part: int, whole: int) -> None:
        """Note that the next steps have `part` of the script's `whole` number of batches; both are 0 if not known."""
        if self.sizes and (self.part or part < whole):
            self.part = part
            self.expect(None, whole)

    def begin(self, shape: EpochShape | None, form: PassForm, run: Run, *, jumps: bool = False) -> Pass:
        """Begin a pass as a candidate, and return it. Usually it belongs to the epoch after the latest training pass.

        jumps: whether the loop counts no epochs, so that the pass can go straight to the run's current epoch.
        """
        if self.current is not None and self.current.closed:
            self._settle(self.current)
            self._has_new_batch = False
        self._drop(lambda candidate: candidate.closed)
        epoch = max(self.cursor - run.extra, run.progress) // shape.size if shape and jumps else self.epoch + 1
        self._candidates.append(Pass(shape, form, epoch, run.ended))
        return self._candidates[-1]

    def draw(self, this: Pass, batch: Batch) -> None:
        """Add the next batch to a pass."""
        this.batches.append(batch)

    def pass_over(self, this: Pass, count: int) -> None:
        """Note that a resumed script has read past the first batches of a pass, as by `islice(loader, done, None)`."""
        if self._resumed:
            this.batches[:] = [Batch(Kind.NO_OP, ())] * count
            this.taken = this.counted = count

    def redraw(self, this: Pass, batch: Batch) -> None:
        """Put back the batches of a pass that are not taken yet, and make `batch` the next batch instead."""
        self.put_back(this.batches[this.taken :])
        this.batches[this.taken :] = [batch]

    def take(self, this: Pass) -> None:
        """Note that the loop takes the next batch of a pass.

        Other candidates that have yielded batches without a backward pass are dropped: the script has only read them.
        """
        self._has_new_batch |= this is self.current
        if self._candidates:
            self._drop(lambda candidate: candidate is not this and candidate.taken > 0)
        this.taken += 1

    def gradient(self, optimizer: int, parameter: Hashable) -> None:
        """Note that a watched parameter has got a gradient. Backward passes are counted from these events."""
        if self.only_collects:
            return
        if self._has_new_batch or self._candidates:
            self.backward()
        count = self._gradients[optimizer, parameter] = self._gradients[optimizer, parameter] + 1
        if count > self._most_gradients[optimizer]:
            self._most_gradients[optimizer] = count
            fewest = min(self._most_gradients.values()) if count > self._new_backwards else 0
            self._backwards = fewest if fewest > self._new_backwards else self._new_backwards

    def backward(self) -> None:
        """Note a backward pass. Several calls for the same backward pass do no harm.

        If the loop's new batch came from a candidate and not from the training pass, the latest such candidate becomes
        the training pass.
        """
        candidates = self._candidates and [candidate for candidate in self._candidates if candidate.taken]
        if candidates and not self._has_new_batch:
            self.train_on(this := candidates[-1])
            self._has_new_batch = True
            if self._resumed and self.trained == 1:
                # A resumed script may have read past these batches without training on them.
                this.counted = max(this.counted, this.taken - self.read_ahead - this.form.prefetch)
                self.put_back(this.batches[: this.counted])
            self.read_ahead = max(self.read_ahead, this.pending)
        elif candidates:  # the script has looked at other batches in the middle of a step
            self._drop(candidates.__contains__)
        self._new_backwards, self._has_new_batch = self._new_backwards + self._has_new_batch, False
        if self._new_backwards > self._backwards:
            self._backwards = self._new_backwards

    def step_follows(self, this: Pass, lead: int) -> None:
        """Make a candidate the training pass, as a step follows the backward passes for which it `only_collects`.

        lead: the batches that the loop had taken at the first of these backward passes.
        """
        if this in self._candidates:  # else the pass has ended before the step
            read_ahead = max(self.read_ahead, lead)
            self.backward()
            self.read_ahead, self._backwards = read_ahead, this.taken - lead + 1
            self._new_backwards = self._backwards

    def train_on(self, this: Pass) -> None:
        """Make a candidate the training pass."""
        self.finish()
        self.current = this
        self._candidates.remove(this)
        this.trains, self.trained = True, self.trained + 1

    def step(self, *, no_op: bool) -> int | None:
        """Count the step that has ended, and return its samples; None if its batches are from no pass.

        no_op: whether the step has changed nothing. Its batches are then put back, and it has 0 samples.
        """
        batches, this, backwards = self.step_under_way(), self.current, self._backwards
        self.last_step = batches
        self._forget_backwards()
        if batches is None or this is None:
            self.counted += self.step_batches or 1
            return None
        count = len(batches)
        # A skipped pass ends after its first step. That step is short in loops that step at `index % n == 0`.
        may_be_cut = self.step_batches and not this.stepped and this.no_op
        if count and not may_be_cut and not (count > backwards and self._skipped(count, backwards)):
            is_last = this.shape is not None and this.taken >= this.shape.length
            if not self.part:
                self._measure_step(count, may_be_short=is_last or not this.stepped)
            self._backward_for_each |= bool(this.stepped) and not is_last and count <= backwards
        if count > (usual := self.part or self.step_batches):
            self.surplus += count - usual
        this.batches[this.counted : this.counted + count] = batches
        this.stepped += backwards or 1
        samples = self._count(this, count, put_back=no_op)
        if this.held_ahead is None:
            this.held_ahead = this.pending
        return samples

    def exhaust(self, this: Pass) -> None:
        """End a pass that has no further batch. A wrapper that reads ahead may still hold batches for the loop."""
        if this.closed:
            return
        this.closed = this.exhausted = True
        if this is self.current and this.pending <= self._backwards:
            self._settle(this)
        elif this.taken > self.read_ahead and not this.form.read_by_script:
            self._drop(lambda candidate: candidate is this)

    def leave(self, this: Pass) -> None:
        """Note that the loop has left a pass. This only sets a flag, as the garbage collector may call it anywhere."""
        this.closed = True

    def leave_epoch(self, this: Pass) -> None:
        """Make a skipped pass the training pass of its epoch, and end it without any step."""
        self._train_without_step(this)
        self._unassign(this)
        this.closed = this.exhausted = True

    def leave_steps(self, this: Pass, epoch: int) -> None:
        """Make a pass the training pass of this epoch, and put back its batches so far, which get no step."""
        self._train_without_step(this)
        self._count(this, this.pending, put_back=True)
        this.epoch = epoch

    def _train_without_step(self, this: Pass) -> None:
        if this is not self.current:
            self.train_on(this)
        self._forget_backwards()
        self._has_new_batch = False

    def finish(self) -> None:
        """Count the batches of the training pass that the loop has used without a step, and put back the others."""
        if self.current is not None:
            self._settle(self.current)

    def put_back(self, batches: Sequence[Batch]) -> None:
        """Give back the assigned positions in these batches, so that they are the next to be drawn."""
        self.ledger.put_back(_assigned(batches))

    # Questions

    @property
    def epoch(self) -> int:
        """The run's epoch of the latest training pass; before the first, one less than `first_epoch`."""
        return self.first_epoch - 1 if self.current is None else self.current.epoch

    @property
    def beginning(self) -> Pass | None:
        """The latest pass that has yielded a batch, but has had no backward pass yet; None if there is none."""
        return next((candidate for candidate in reversed(self._candidates) if candidate.taken), None)

    @property
    def epoch_samples(self) -> int:
        """Samples in an epoch; 0 if not known."""
        return self.shape.size if self.shape else self._named_size or next(filter(None, self.sizes), 0)

    @property
    def origin(self) -> int:
        """The run's progress at which this loop took over from an earlier loop; 0 if this is the script's first."""
        return self.earlier_epochs * self.epoch_samples

    def epochs_at(self, samples: int) -> int:
        """Return the epochs that have begun after so many samples; 0 if the size of an epoch is not known."""
        return -(-samples // self.epoch_samples) if self.epoch_samples else 0

    def is_training_data(self, size: int) -> bool:
        """Return whether data of this size is the training data, which the nodes divide among themselves.

        Once the shape of an epoch is known, the size must match it. Before that, any data qualifies, unless the script
        has other data of the size that was given to `join`.
        """
        if self.shape is not None:
            return size == self.shape.size
        return size == self._named_size or not self._named_size or self._named_size not in self.sizes

    @property
    def in_pass(self) -> bool:
        """Whether the loop is in a training pass, and not between two."""
        this = self.current
        return this is not None and (not this.closed or (this.exhausted and this.pending > self._backwards))

    @property
    def may_be_between_passes(self) -> bool:
        """Whether the loop is between two passes, or the batches that seem to be left may never get a step.

        A script that resumes by `islice(loader, done, None)` drops its first batches. Until its next pass, that looks
        like a wrapper that reads ahead.
        """
        may_have_dropped_batches = self._resumed and self.trained == 1
        has_ended = self.current is not None and self.current.exhausted and not self._backwards
        return not self.in_pass or (may_have_dropped_batches and has_ended)

    @property
    def clock(self) -> int:
        """Number of batches that have had a backward pass so far, no-op batches included."""
        return self.counted + (min(self.current.pending, self._backwards) if self.current and self._backwards else 0)

    def partner(self, shape: EpochShape, data: object) -> Pass | None:
        """Return the open candidate that a new pass over `data` accompanies, as in `zip`; None if there is none.

        The candidate must read another data set, with the same size of epoch and batch.
        """
        for other in self._candidates:
            if not other.closed and other.taken and other.form.data is not data and other.shape is not None:
                return other if (other.shape.size, other.shape.batch) == (shape.size, shape.batch) else None
        return None

    def step_under_way(self) -> list[Batch] | None:
        """Return the batches of the current step.

        The list is empty if the step has no new batch and reuses the last ones. Returns None if the step's batches are
        from no pass.
        """
        if not self._backwards:  # no hook has seen a backward pass, as when the script sets gradients itself
            self.backward()
            self._forget_backwards()
        this, backwards = self.current, self._backwards
        if this is None:
            return None
        # A wrapper that fills a short last batch up from the next pass still makes a step after the pass has ended.
        step_is_owed = this.exhausted and this.stepped < this.taken
        if this.closed and backwards and this.taken == this.counted and not step_is_owed:
            return None
        end = this.counted + (backwards or 1)
        if this.held_ahead is not None and end < this.taken - this.held_ahead:  # batches without a backward pass
            end = this.taken - this.held_ahead
        if end > this.taken - this.waiting:
            end = max(0, this.taken - this.waiting)
        batches = this.batches[this.counted : end]
        if this.shape is None and (skipped := self._skipped(len(batches), backwards)):
            # A stream has no epoch to complete, so as on one machine, only steps bring the run's end nearer.
            batches[:skipped] = [Batch(max(batch.kind, Kind.PADDING), batch.spans) for batch in batches[:skipped]]
        return batches

    def is_no_op(self, batches: list[Batch] | None) -> bool:
        """Return whether a step on `step_under_way` must change nothing. Without a new batch, the last one decides."""
        if batches is None or (this := self.current) is None:
            return False
        for batch in batches or ([] if this.closed else this.batches[max(0, this.counted - 1) : this.counted]):
            if batch.kind is Kind.NO_OP:
                return True
        return False

    def is_skipped(self, this: Pass, run: Run) -> bool:
        """Return whether a pass is skipped: the run has trained its epoch, and the pass has had no real batch yet."""
        shape = this.shape
        if not shape or shape.endless or this.form.whole or (this.batches and this.batches[-1].kind is not Kind.NO_OP):
            return False
        return max(self.cursor - run.extra, run.progress) >= self.end_of(this)

    def only_reads(self, this: Pass, number: int) -> bool:
        """Return whether the loop asks for the batch `number` although a backward pass would be due if it trained."""
        if this.trains or this.form.read_by_script or self.current is None or self.current.held_ahead is None:
            return False
        return this.taken >= number >= self.step_batches + self.current.held_ahead

    def is_within_step(self, this: Pass, number: int) -> bool:
        """Return whether the batch `number` of a pass belongs to the same step as the batch before it."""
        # With dry iterations, a pass need not begin with a step, and its steps differ in their real batches.
        first = this.counted if self.part or not self.ends_passes else 0
        return bool((number - first) % (self.part or self.step_batches or 1))

    def ends(self, this: Pass, run: Run) -> bool:
        """Return whether a pass ends before its next batch.

        Only a training pass ends early, and only after a whole step. Usually it does so when the run has trained the
        pass's epoch. A skipped pass ends after its first step.
        """
        is_within_step = self.step_batches > 1 and self.is_within_step(this, this.taken)
        if not (this.trains and self.step_batches and self.ends_passes) or is_within_step:
            return False
        if run.ended:
            return bool(this.stepped) or not this.no_op
        if this.shape is None or this.shape.endless or this.dropped:
            return False
        if this.no_op:
            is_over = bool(this.stepped) and self.is_skipped(this, run)
        else:
            uncounted = this.batches[this.counted : this.taken]
            position = this.batches[this.taken - 1].reached
            reached = position - run.extra if position else run.progress
            if uncounted and not position:
                reached += sum(batch.samples for batch in uncounted)
            if not (position or run.target):
                # Only a target keeps nodes from training beyond the last epoch, so no group may reach past an epoch.
                reached += max(0, this.shape.group - this.shape.batch)
            is_over = not this.form.whole and reached >= (this.epoch + 1) * this.shape.size
        return is_over and not this.repeats_after(this.taken)

    def _skipped(self, batches: int, backwards: int) -> int:
        """Return how many batches of a step the script has skipped before their backward pass."""
        return max(0, batches - max(backwards, self.part or self.step_batches)) if self._backward_for_each else 0

    def _measure_step(self, batches: int, *, may_be_short: bool) -> None:
        """Learn the usual number of batches in a step from a step that had `batches`.

        A single step proves nothing: it may be short, or long if `GradScaler` has skipped the step before it.
        """
        if batches == self._last_step_batches:
            self.step_batches, self.step_size_is_known = batches, True
        elif not self.step_batches or not (self.step_size_is_known or may_be_short):
            self.step_batches = batches
        self._last_step_batches = batches

    def _forget_backwards(self) -> None:
        self._new_backwards = self._backwards = 0
        self._gradients, self._most_gradients = defaultdict(int), defaultdict(int)

    def _count(self, this: Pass, count: int, *, put_back: bool = False) -> int:
        """Count the next `count` batches of a pass as trained, or put them back; return the samples that they add."""
        batches = this.batches[this.counted : this.counted + count]
        this.counted, self.counted = this.counted + count, self.counted + count
        if put_back:
            self.put_back(batches)
            return 0
        samples, assigned = 0, list[range]()
        for batch in batches:
            samples += batch.samples
            if batch.kind is Kind.ASSIGNED:
                assigned += batch.spans
            elif batch.reached > self.cursor:
                self.cursor = batch.reached
        self.ledger.use(assigned)
        return samples

    def _settle(self, this: Pass) -> None:
        """Count the batches of a pass that the loop has used without a step of their own, and put back the rest."""
        if count := this.pending if this.exhausted else min(this.pending, self._backwards):
            if self._backward_for_each and not this.no_op:
                self.surplus += max(0, count - self._backwards)
            self._forget_backwards()
            if samples := self._count(this, count):
                self.ledger.count(samples)
        self._unassign(this)

    def _drop(self, chosen: Callable[[Pass], bool]) -> None:
        """Remove the `chosen` candidates, which have turned out not to train, and put back their assigned samples."""
        for candidate in reversed([candidate for candidate in self._candidates if chosen(candidate)]):
            self._candidates.remove(candidate)
            self._unassign(candidate)
            if candidate.taken > self.read_ahead + candidate.form.prefetch:  # the daemon has assigned a lot meanwhile
                self.ledger.release()

    def _unassign(self, this: Pass) -> None:
        """Put back the batches that a pass has not counted. If the pass goes on, its batches are padding."""
        batches = this.batches[this.counted :]
        self.put_back(batches)
        # They stay in the pass, as workers may have read them ahead.
        this.batches[this.counted :] = [Batch(max(batch.kind, Kind.PADDING), batch.spans) for batch in batches]
        this.counted, this.dropped = this.taken, True


def _assigned(batches: Sequence[Batch]) -> list[range]:
    """Return the positions in these batches that the daemon has assigned."""
    return [span for batch in batches if batch.kind is Kind.ASSIGNED for span in batch.spans]

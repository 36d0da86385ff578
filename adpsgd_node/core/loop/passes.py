"""Make a script's passes over its loader this node's parts of the run's epochs, and find the batches of each step.

A batch is *drawn* when the loader gets its indices, *taken* when the loop or a wrapper receives it, and *counted* with
the step that trains on it. Batches that a pass has drawn but not trained are put back, and drawn again later.

Every pass begins as a *candidate*, and becomes the training pass at its first backward pass. A candidate that never has
one is an evaluation: it gets all batches, and counts none.

Training pass k ends with the first whole step after which the run has trained k + 1 epochs, at the latest after
`len(loader)` batches. If the run is past epoch k already, or has ended, the pass is *skipped*: it has no-op batches,
and ends after its first step, which changes nothing. An empty pass would break scripts that divide by its length.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

USUAL_READ_AHEAD = 2
"""Batches that a loop with Accelerate's loader takes before its first backward pass."""


class Run(NamedTuple):
    """How far the run is, as this node last heard."""

    progress: int = 0
    """Training of all nodes so far, in the samples with which one machine would have come as far."""
    target: int = 0
    """The progress at which the run ends; 0: it has no target."""
    steps: int = 0
    """Optimizer steps of all nodes so far."""
    ended: bool = False
    """Whether the run has ended, or this node leaves it."""
    extra: int = 0
    """Samples that the run has trained beyond its `progress`, and by which its position in the data is ahead."""


class Kind(enum.IntEnum):
    """Where a batch comes from, and so what a step on it counts."""

    ASSIGNED = 0
    """The daemon has assigned its samples to this node."""
    CHOSEN = 1
    """This node has chosen its samples, as the daemon assigns none. They count as samples of the run."""
    PADDING = 2
    """It completes a step or an evaluation, and is not counted."""
    NO_OP = 3
    """A step on it changes nothing."""


class Batch(NamedTuple):
    """One batch of a pass."""

    kind: Kind
    spans: tuple[range, ...]
    """Its positions in the run's data."""
    reached: int = 0
    """If the nodes divide the epoch evenly: the position after this batch and those of the other nodes; else 0."""

    @property
    def samples(self) -> int:
        """Samples that the batch adds to the run."""
        return sum(map(len, self.spans)) if self.kind <= Kind.CHOSEN else 0


class EpochShape(Protocol):
    """The size of an epoch; `trainer/data/order.py` explains the fields."""

    size: int
    batch: int
    length: int
    endless: bool

    def rest_of_group(self, position: int) -> int:
        """Return the positions from this one to the end of its group of repeated batches; 0 if a group begins here."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Ledger:
    """Receives what becomes of samples."""

    use: Callable[[list[range]], None]
    """Marks assigned positions as trained."""
    put_back: Callable[[list[range]], None]
    """Makes assigned positions the next ones to be drawn."""
    release: Callable[[], None]
    """Leaves the positions that are not drawn to other nodes."""
    count: Callable[[int], None]
    """Adds samples that belong to no step to those of this node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PassForm:
    """How a pass reads its data."""

    data: object = None
    """The data set; only its identity matters."""
    prefetch: int = 0
    """Batches that the loader's workers draw ahead."""
    whole: bool = False
    """Whether the pass goes on for `len(loader)` batches, also beyond the end of its epoch."""
    read_by_script: bool = False
    """Whether a batch sampler of the script reads the pass, perhaps to its end before the first step."""


@dataclass(eq=False, slots=True)
class Pass:
    """One iteration over a loader or sampler. Only `Passes` changes it."""

    shape: EpochShape | None
    """None for a stream."""
    form: PassForm
    epoch: int
    """The run's epoch that the pass is part of, if it trains."""
    after_end: bool
    """Whether the pass began after the run's end."""
    batches: list[Batch] = field(default_factory=list)
    """The batches that were drawn."""
    taken: int = 0
    """How many of them the loop has taken."""
    counted: int = 0
    """How many of those were counted."""
    stepped: int = 0
    """Backward passes that its optimizer steps have used."""
    held_ahead: int | None = None
    """Batches that a wrapper holds beyond those of the current step; None before the first step."""
    trains: bool = False
    """Whether the pass has had a backward pass."""
    closed: bool = False
    """Whether the pass yields no more batches."""
    exhausted: bool = False
    """Whether it ended without a `break`."""
    dropped: bool = False
    """Whether its assigned samples were put back, so that it goes on with padding."""

    @property
    def pending(self) -> int:
        """Batches that were taken and not counted."""
        return self.taken - self.counted

    @property
    def no_op(self) -> bool:
        """Whether a step on the latest batch changes nothing."""
        return bool(self.batches) and self.batches[max(0, self.taken - 1)].kind is Kind.NO_OP

    def repeats_after(self, count: int) -> range:
        """Return the positions of the repeats that follow the first `count` batches, if the sampler repeats batches.

        A loop such as GRPO's counts its steps to know where a group begins, so each group must come whole.
        """
        if self.shape is None or not count or not (spans := self.batches[count - 1].spans):
            return range(0)
        return range(spans[-1].stop, spans[-1].stop + self.shape.rest_of_group(spans[-1].stop))


class Passes:
    """The passes of one script over its training data."""

    def __init__(self, ledger: Ledger, named_size: int = 0, earlier_epochs: int = 0) -> None:
        """named_size: samples in an epoch, as given to `join`; 0: not given.

        earlier_epochs: epochs that an earlier loop of the same script has had, as the first stage of a fine-tuning.
        """
        self.earlier_epochs = earlier_epochs
        self.step_size_is_known = False
        """Whether two steps in a row have had `step_batches`, or a framework has said so."""
        self.sizes: list[int] = []
        """Samples in an epoch of each of the script's loaders and samplers; 0 for a stream."""
        self._named_size = named_size
        self.current: Pass | None = None
        """The latest training pass."""
        self.shape: EpochShape | None = None
        """The shape of the training data's epochs; None for a stream, or while it is not known."""
        self.first_epoch = 0
        """The epoch at which the script's loop began."""
        self.trained = 0
        """Training passes so far."""
        self.step_batches = 0
        """Batches in a usual step; 0: not known yet."""
        self.read_ahead = USUAL_READ_AHEAD
        """Most batches that the loop has taken before the first backward pass."""
        self.cursor = 0
        """If the nodes divide the epochs evenly: the position up to which they have trained."""
        self.counted = 0
        """Batches that were counted, or put back after a no-op step."""
        self.ledger = ledger
        self._candidates: list[Pass] = []
        self._resumed = False
        """Whether the script may read past the batches that its own checkpoint has trained."""
        self._has_new_batch = False
        """Whether the loop has taken a batch of the training pass since the last backward pass."""
        self._new_backwards = 0
        """Backward passes since the last step that have followed a new batch."""
        self._gradients = Counter[tuple[int, Hashable]]()
        """Gradients of each watched parameter since the last step, by its optimizer's number and the parameter."""
        self._last_step_batches = 0

    # Events

    def add_data(self, size: int) -> None:
        """Note that the script has a loader or sampler with epochs of so many samples; 0: a stream."""
        self.sizes += [size] * (size not in self.sizes)

    def start_at(self, epoch: int, *, resumed: bool) -> None:
        """Note the epoch at which the script's loop began. resumed: from a checkpoint of its own."""
        if self.current is not None:
            self.current.epoch += epoch - self.first_epoch
        self.first_epoch, self._resumed = epoch, resumed

    def expect(self, shape: EpochShape | None, step_batches: int = 0) -> None:
        """Note what is known before the first step: the shape of an epoch, and the batches in a step (or 0)."""
        self.shape, self.step_batches = shape or self.shape, step_batches or self.step_batches
        self.read_ahead = max(self.read_ahead, step_batches + 1)
        self.step_size_is_known |= step_batches > 0

    def begin(self, shape: EpochShape | None, form: PassForm, run: Run, *, jumps: bool = False) -> Pass:
        """Begin a candidate. jumps: the loop counts no epochs, so the pass can go straight to the run's epoch."""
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

    def redraw(self, this: Pass, batch: Batch) -> None:
        """Put back the batches of a pass that are not taken yet, and add this one instead."""
        self.put_back(this.batches[this.taken :])
        this.batches[this.taken :] = [batch]

    def take(self, this: Pass) -> None:
        """Note that the loop takes a batch. Other candidates that had no backward pass by now were only looked at."""
        self._has_new_batch |= this is self.current
        if self._candidates:
            self._drop(lambda candidate: candidate is not this and candidate.taken > 0)
        this.taken += 1

    def gradient(self, optimizer: int, parameter: Hashable) -> None:
        """Note that a watched parameter has got a gradient, from which backward passes are counted."""
        self.backward()
        self._gradients[optimizer, parameter] += 1

    def backward(self) -> None:
        """Note a backward pass; may be called several times for one. It makes the latest candidate a training pass."""
        candidates = [candidate for candidate in self._candidates if candidate.taken]
        if candidates and not self._has_new_batch:
            self.finish()
            this = self.current = candidates[-1]
            self._candidates.remove(this)
            this.trains, self.trained, self._has_new_batch = True, self.trained + 1, True
            if self._resumed and self.trained == 1:
                this.counted = max(0, this.taken - self.read_ahead - this.form.prefetch)
                self.put_back(this.batches[: this.counted])
            self.read_ahead = max(self.read_ahead, this.pending)
        elif candidates:  # the script has looked at other batches in the middle of a step
            self._drop(candidates.__contains__)
        self._new_backwards, self._has_new_batch = self._new_backwards + self._has_new_batch, False

    def step(self, *, no_op: bool) -> int | None:
        """Count the step that has ended. Returns its samples; None if its batches are from no pass."""
        batches, this, backwards = self.step_under_way(), self.current, self._backwards
        self._forget_backwards()
        if batches is None or this is None:
            self.counted += self.step_batches or 1
            return None
        # A skipped pass ends after its first step. That step is short in loops that step at `index % n == 0`.
        if batches and not (self.step_batches and this.no_op and not this.stepped):
            is_last = this.shape is not None and this.taken >= this.shape.length
            self._measure_step(len(batches), may_be_short=is_last or not this.stepped)
        this.stepped += max(1, backwards)
        samples = self._count(this, len(batches), put_back=no_op)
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
        """Note that the loop has left a pass. Sets only a flag, as the garbage collector calls it at any moment."""
        this.closed = True

    def finish(self) -> None:
        """Count what is left of the training pass."""
        if self.current is not None:
            self._settle(self.current)

    def put_back(self, batches: Sequence[Batch]) -> None:
        """Make the assigned ones among these batches the next to be drawn."""
        self.ledger.put_back(_assigned(batches))

    # Questions

    @property
    def epoch(self) -> int:
        """The run's epoch of the latest training pass; before the first, one less than `first_epoch`."""
        return self.first_epoch - 1 if self.current is None else self.current.epoch

    @property
    def epoch_samples(self) -> int:
        """Samples in an epoch; 0: not known."""
        return self.shape.size if self.shape else self._named_size or next(filter(None, self.sizes), 0)

    @property
    def origin(self) -> int:
        """The run's progress at which this loop took over from an earlier one; 0: it is the script's first."""
        return self.earlier_epochs * self.epoch_samples

    def epochs_at(self, samples: int) -> int:
        """Return the epochs that have begun after so many samples; 0 if the size of an epoch is not known."""
        return -(-samples // self.epoch_samples) if self.epoch_samples else 0

    def is_training_data(self, size: int) -> bool:
        """Return whether data of this size is what the run shares: that which `join` names, or else the first."""
        if self.shape is not None:
            return size == self.shape.size
        return size == self._named_size or not self._named_size or self._named_size not in self.sizes

    @property
    def in_pass(self) -> bool:
        """Whether the loop is in a training pass, and not between two."""
        this = self.current
        return this is not None and (not this.closed or (this.exhausted and this.pending > self._backwards))

    @property
    def clock(self) -> int:
        """Batches that have had a backward pass so far, no-op batches included."""
        return self.counted + (min(self.current.pending, self._backwards) if self.current else 0)

    def partner(self, shape: EpochShape, data: object) -> Pass | None:
        """Return the pass over other data that a new pass goes along with, as in `zip`; None if there is none."""
        for other in self._candidates:
            if not other.closed and other.taken and other.form.data is not data and other.shape is not None:
                return other if (other.shape.size, other.shape.batch) == (shape.size, shape.batch) else None
        return None

    def step_under_way(self) -> list[Batch] | None:
        """Return the batches of the step under way; None if they are from no pass, empty if it reuses the last ones."""
        if not self._backwards:  # no hook has seen a backward pass, as when the script sets gradients itself
            self.backward()
            self._forget_backwards()
        this, backwards = self.current, self._backwards
        if this is None:
            return None
        # A wrapper that fills a short last batch up from the next pass still makes a step after the pass has ended.
        step_is_owed = this.exhausted and this.stepped < this.taken
        if this.closed and backwards and not this.pending and not step_is_owed:
            return None
        count = max(backwards, 1, 0 if this.held_ahead is None else this.pending - this.held_ahead)
        return this.batches[this.counted : this.counted + min(count, this.pending)]

    def step_is_no_op(self) -> bool:
        """Return whether the step under way must change nothing. A step that takes no new batch is like the last."""
        batches, this = self.step_under_way(), self.current
        if batches is None or this is None:
            return False
        last = [] if this.closed else this.batches[max(0, this.counted - 1) : this.counted]
        return any(batch.kind is Kind.NO_OP for batch in batches or last)

    def is_skipped(self, this: Pass, run: Run) -> bool:
        """Return whether the run had trained the epoch of a pass before the pass had a real batch."""
        shape = this.shape
        if not shape or shape.endless or this.form.whole or (this.batches and this.batches[-1].kind is not Kind.NO_OP):
            return False
        return max(self.cursor - run.extra, run.progress) >= (this.epoch + 1) * shape.size

    def ends(self, this: Pass, run: Run) -> bool:
        """Return whether a pass ends before its next batch. Only a training pass ends early, and after a whole step."""
        if not this.trains or not self.step_batches or this.taken % self.step_batches:
            return False
        if run.ended:
            return bool(this.stepped) or not this.no_op
        if this.shape is None or this.shape.endless or this.dropped or this.repeats_after(this.taken):
            return False
        if this.no_op:
            return bool(this.stepped) and self.is_skipped(this, run)
        uncounted = sum(batch.samples for batch in this.batches[this.counted : this.taken])
        position = this.batches[this.taken - 1].reached
        reached = position - run.extra if position else run.progress + uncounted
        return not this.form.whole and reached >= (this.epoch + 1) * this.shape.size

    @property
    def _backwards(self) -> int:
        """Batches with a backward pass since the last step.

        A loop may take several batches before their backward passes, so gradients are counted, too. A GAN's critic gets
        several for each batch, so the optimizer with the fewest decides.
        """
        most = dict(sorted((optimizer, count) for (optimizer, _), count in self._gradients.items()))
        return max(self._new_backwards, min(most.values(), default=0))

    def _measure_step(self, batches: int, *, may_be_short: bool) -> None:
        """Learn the usual size of a step. Single steps may be short, or long after one that `GradScaler` skipped."""
        if batches == self._last_step_batches:
            self.step_batches, self.step_size_is_known = batches, True
        elif not self.step_batches or not (self.step_size_is_known or may_be_short):
            self.step_batches = batches
        self._last_step_batches = batches

    def _forget_backwards(self) -> None:
        self._new_backwards, self._gradients = 0, Counter()

    def _count(self, this: Pass, count: int, *, put_back: bool = False) -> int:
        """Count the next batches of a pass as trained, or put them back; return the samples that they add."""
        batches = this.batches[this.counted : this.counted + count]
        this.counted, self.counted = this.counted + count, self.counted + count
        if put_back:
            self.put_back(batches)
            return 0
        self.cursor = max([self.cursor, *(batch.reached for batch in batches)])
        self.ledger.use(_assigned(batches))
        return sum(batch.samples for batch in batches)

    def _settle(self, this: Pass) -> None:
        """Count the batches that the loop has taken without a step of their own, and put back all others."""
        if count := this.pending if this.exhausted else min(this.pending, self._backwards):
            self._forget_backwards()
            if samples := self._count(this, count):
                self.ledger.count(samples)
        self._unassign(this)

    def _drop(self, chosen: Callable[[Pass], bool]) -> None:
        """Take the assigned samples from candidates that have turned out not to train."""
        for candidate in reversed([candidate for candidate in self._candidates if chosen(candidate)]):
            self._candidates.remove(candidate)
            self._unassign(candidate)
            if candidate.taken > self.read_ahead + candidate.form.prefetch:  # the daemon has assigned a lot meanwhile
                self.ledger.release()

    def _unassign(self, this: Pass) -> None:
        """Put back what a pass has not counted. If the pass goes on, its batches are padding."""
        batches = this.batches[this.counted :]
        self.put_back(batches)
        this.batches[this.counted :] = [Batch(max(batch.kind, Kind.PADDING), batch.spans) for batch in batches]
        this.counted, this.dropped = this.taken, True


def _assigned(batches: Sequence[Batch]) -> list[range]:
    return [span for batch in batches if batch.kind is Kind.ASSIGNED for span in batch.spans]

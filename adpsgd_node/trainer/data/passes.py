"""Make a script's passes over its loader this node's parts of the run's epochs, and count the samples of each step.

A batch is *drawn* when the loader gets its indices, *handed out* when the loop or a wrapper takes it, and *counted*
with the step that trains on it. What a pass has drawn and not trained is drawn again.

Training pass k ends with the first whole step after which the run has trained k + 1 epochs, at the latest after
`len(loader)` batches. If the run is past epoch k already, or has ended, the pass has *void* batches, and ends with its
first step, which changes nothing. A pass without a backward pass is no training pass: it is whole, and counts nothing.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from adpsgd_node.core.dealing.ranges import Ranges
from adpsgd_node.plane.dealt import Supply
from adpsgd_node.plane.place import DataParallelRank
from adpsgd_node.trainer.data.dealt_samples import DealtSamples, Positions
from adpsgd_node.trainer.data.order import ALONE, Order, Spans
from adpsgd_node.trainer.progress import Progress

USUAL_READ_AHEAD = 2
"""Batches that a loop with Accelerate's loader takes before its first backward pass."""


class Kind(enum.IntEnum):
    """Where a batch comes from, and so what a step on it counts."""

    DEALT = 0
    """From the daemon's table or reserve."""
    CHOSEN = 1
    """Chosen by this node, as the daemon deals none. It counts as samples of the run."""
    SPARE = 2
    """Completes a step, or a pass without steps. It is not counted."""
    VOID = 3
    """A step on it changes nothing."""


class Draw(NamedTuple):
    """One batch of a pass."""

    kind: Kind
    spans: Spans
    reached: int = 0
    """If nodes divide the epoch evenly: the position after this batch and those of the others; else 0."""

    @property
    def samples(self) -> int:
        """Samples that it adds to the run."""
        return sum(map(len, self.spans)) if self.kind <= Kind.CHOSEN else 0


Decide = Callable[[], Draw | None]


@dataclass(frozen=True, slots=True, kw_only=True)
class RunView:
    """What passes need of their node. All ranks get the same answers from it."""

    progress: Callable[[], Progress]
    ended: Callable[[], bool]
    """Returns whether the run has ended, or this node leaves it."""
    place: Callable[[], DataParallelRank | None]
    dealt: DealtSamples | None
    """None: this is not rank 0."""
    count: Callable[[int], None]
    """Adds samples to those of this node between two steps."""
    relay: Callable[[tuple[int, int], Decide], Draw | None] = lambda _, decide: decide()
    """Returns what rank 0 decides for a batch, which is identified by the number of its pass and its own."""
    seed: int = 0
    """Differs by node."""


class Passes:
    """The passes of one script over its training data."""

    def __init__(self, run: RunView) -> None:
        self.run = run
        self.order: Order | None = None
        """That of the latest training pass."""
        self.first_epoch = 0
        """The epoch at which the script's loop has begun."""
        self.resumes = False
        """Whether the script has resumed, and so may read past the batches that its own checkpoint has trained."""
        self.skipped = 0
        """Epochs that the script has had no pass for, as its loop does not count them."""
        self.trained = 0
        """Training passes so far."""
        self.step_batches = 0
        """Batches in a usual step; 0: not known yet."""
        self.read_ahead = USUAL_READ_AHEAD
        """Most batches that the loop has taken before the first backward pass."""
        self.cursor = 0
        """If nodes divide the epochs evenly: the position up to which they have."""
        self.current: Pass | None = None
        """The latest training pass."""
        self.on_first: Callable[[Order], None] = lambda _: None
        """Called before each pass until one has trained."""
        self._looks: list[Pass] = []
        """Passes that have begun since, and have had no backward pass."""
        self.gradients = Counter[tuple[int, int]]()
        """How often watched parameters have got a gradient since the last step, by optimizer and parameter."""
        self._new_backwards = 0
        """Backward passes since then that have followed a new batch."""
        self._fresh = False
        """Whether the training pass has handed out a batch since the last backward pass."""
        self._last_step_batches = 0

    @property
    def epoch(self) -> int:
        """The run's epoch of the latest training pass; -1: there was none."""
        return self.first_epoch + self.skipped + self.trained - 1

    @property
    def _backwards(self) -> int:
        """Batches with a backward pass since the last step. A critic may have several for each batch."""
        most = dict(sorted((optimizer, count) for (optimizer, _), count in self.gradients.items()))
        return max(self._new_backwards, min(most.values(), default=0))

    def _forget_backwards(self) -> None:
        self.gradients.clear()
        self._new_backwards = 0

    def begin(self, order: Order | None, *, skips: bool = False, **form: Any) -> Pass:
        """Begin a pass. order: None for a stream. skips: whether to leave out past epochs. form: see `Pass`."""
        if self.current is not None and self.current.over:
            self._settle(self.current)
            self._fresh = False
        self._drop_looks(lambda look: look.over)
        if order is not None and not self.trained:
            self.on_first(order)
        self._looks.append(Pass(self, order, **form))
        if order is not None and skips:
            self._looks[-1].skipped += max(self.cursor, self.run.progress().samples) // order.size - self.epoch - 1
        return self._looks[-1]

    def partner(self, order: Order, data: Any) -> Pass | None:
        """Return the pass over other data that goes along with one that begins now, as in `zip`; None: none does."""
        for other in self._looks:
            if not other.over and other.handed and other.data is not data and other.order is not None:
                return other if (other.order.size, other.order.batch) == (order.size, order.batch) else None
        return None

    def handing_out(self, chosen: Pass) -> None:
        """Note that a pass hands out a batch: those that have had no backward pass by now were only looked at."""
        self._fresh = self._fresh or chosen is self.current
        if self._looks and self._looks != [chosen]:
            self._drop_looks(lambda look: look is not chosen and look.handed > 0)

    def backward(self) -> None:
        """Count a backward pass; the first one makes a pass a training pass."""
        current = self.current
        looks = [look for look in self._looks if look.handed]
        if looks and not self._fresh:
            if current is not None:
                self._settle(current)
            self.current = current = looks[-1]
            self._looks.remove(current)
            current.trains, self.order, self.trained = True, current.order, self.trained + 1
            if self.resumes and self.trained == 1:
                current.counted = max(0, current.handed - self.read_ahead - current.prefetch)
                self.put_back(current.draws[: current.counted])
            self.read_ahead, self.skipped = max(self.read_ahead, current.pending), current.skipped
        self._new_backwards, self._fresh = self._new_backwards + bool(looks or self._fresh), False

    @property
    def in_pass(self) -> bool:
        """Whether the loop is in a training pass, and not between two."""
        current = self.current
        return current is not None and (not current.over or (current.complete and current.pending > self._backwards))

    def step_draws(self) -> list[Draw] | None:
        """Return the batches of the step under way; None: they are from no pass."""
        if not self._backwards:  # no hook has seen it, as with gradients that the script sets itself
            self.backward()
            self._forget_backwards()
        current = self.current
        if current is None or (current.over and self._backwards and not current.pending and not current.owes):
            return None
        count = max(self._backwards, 1, 0 if current.ahead is None else current.pending - current.ahead)
        return current.draws[current.counted : current.counted + min(count, current.pending)]

    def step_is_void(self) -> bool:
        """Return whether the step under way must change nothing. One that takes no new batch is like the last."""
        draws = self.step_draws()
        if draws is None or self.current is None:
            return False
        last = self.current.draws[max(0, self.current.counted - 1) : self.current.counted]
        return any(draw.kind is Kind.VOID for draw in draws or ([] if self.current.over else last))

    def step(self, *, void: bool) -> int | None:
        """Count the step that has ended. Returns its samples; None: its batches are from no pass."""
        draws, current, backwards = self.step_draws(), self.current, self._backwards
        self._forget_backwards()
        if draws is None or current is None:
            return None
        current.counted += len(draws)
        current.stepped += max(1, backwards)
        if current.ahead is None:
            current.ahead = current.pending
        if draws and (not self.step_batches or len(draws) == self._last_step_batches):  # twice: no short last step
            self.step_batches = len(draws)
        self._last_step_batches = len(draws)
        if void:
            self.put_back(draws)
            return 0
        return self._use(draws)

    def steps_at(self, samples: int, step_batches: int = 0) -> int:
        """Return the steps that one machine makes for so many samples; there must be an `order`."""
        assert self.order is not None
        step_batches = step_batches or self.step_batches or 1
        epochs, rest = divmod(samples, self.order.size)
        return epochs * -(-self.order.length // step_batches) + rest // (self.order.batch * step_batches)

    def samples_at(self, steps: int, step_batches: int = 0) -> int:
        """Return the samples that one machine trains in so many steps; there must be an `order`."""
        assert self.order is not None
        step_batches = step_batches or self.step_batches or 1
        epochs, rest = divmod(steps, -(-self.order.length // step_batches))
        return epochs * self.order.size + rest * self.order.batch * step_batches

    def ending(self, ended: Pass) -> None:
        """Note that a pass is over. A wrapper that reads ahead may still have batches of it for the loop."""
        if ended is self.current and ended.pending <= self._backwards and ended.complete:
            self._settle(ended)
        elif not ended.trains and ended.handed > self.read_ahead and not ended.wrapped_by_script:
            self._drop_looks(lambda look: look is ended)

    def close(self) -> None:
        """Count what the last pass has left, as the script trains no more."""
        if self.current is not None:
            self._settle(self.current)

    def _settle(self, ended: Pass) -> None:
        """Count the batches that the loop has taken without a step of their own, and put back all others."""
        taken = ended.pending if ended.complete else min(ended.pending, self._backwards)
        if samples := self._use(ended.draws[ended.counted : ended.counted + taken]):
            self.run.count(samples)
        ended.counted += taken
        if taken:
            self._forget_backwards()
        self._take_from(ended)

    def _drop_looks(self, chosen: Callable[[Pass], bool]) -> None:
        """Remove the dealt samples from passes that have not trained."""
        for look in reversed([look for look in self._looks if chosen(look)]):
            self._looks.remove(look)
            self._take_from(look)
            if look.handed > self.read_ahead + look.prefetch and self.run.dealt is not None:
                self.run.dealt.release()

    def _take_from(self, dropped: Pass) -> None:
        """Put back what a pass has not counted; if it goes on, it does so with batches that count nothing."""
        draws = dropped.draws[dropped.counted :]
        self.put_back(draws)
        dropped.draws[dropped.counted :] = [Draw(max(draw.kind, Kind.SPARE), draw.spans) for draw in draws]
        dropped.counted, dropped.dropped = dropped.handed, True

    def put_back(self, draws: list[Draw]) -> None:
        """Make dealt batches the next ones to be drawn."""
        if self.run.dealt is not None:
            self.run.dealt.put_back([span for draw in draws if draw.kind is Kind.DEALT for span in draw.spans])

    def _use(self, draws: list[Draw]) -> int:
        """Mark batches as trained; return their samples."""
        for draw in draws:
            self.cursor = max(self.cursor, draw.reached)
            if draw.kind is Kind.DEALT and self.run.dealt is not None:
                self.run.dealt.use(draw.spans)
        return sum(draw.samples for draw in draws)


class Pass:
    """One iteration over a loader or sampler."""

    def __init__(
        self,
        passes: Passes,
        order: Order | None,
        *,
        data: Any = None,
        prefetch: int = 0,
        whole: bool = False,
        wrapped_by_script: bool = False,
    ) -> None:
        """data: the data set. prefetch: batches that the loader's workers draw ahead. whole: it ends only after
        `len(loader)` batches. wrapped_by_script: the script's own batch sampler reads it, perhaps all before a step.
        """
        self.order = order
        self.data = data
        self.wrapped_by_script = wrapped_by_script
        self.skipped = passes.skipped
        """The value of `Passes.skipped` if this turns out to be a training pass."""
        self.draws: list[Draw] = []
        self.handed = self.counted = 0
        """Batches that were handed out, and those of them that were counted."""
        self.ahead: int | None = None
        """Batches that the loop holds beyond those of its step; None: not known before the first step."""
        self.trains = False
        """Whether it has had a backward pass."""
        self.stepped = 0
        """Batches of the loop that its steps have trained on."""
        self.over = self.complete = False
        """Whether it hands out no more, and whether that is as it has ended, not as the loop has left it."""
        self.dropped = False
        """Whether it has lost its dealt samples to another pass."""
        self._passes = passes
        self._run = passes.run
        self._serial = passes.trained
        self.prefetch = prefetch
        self._whole = whole
        self.after_end = passes.run.ended()
        """Whether it has begun after the run's end."""
        self._spare: Positions | None = None
        self._decided = -1
        """The latest batch for which `goes_on` has said yes."""

    @property
    def pending(self) -> int:
        """Batches that were handed out and not counted."""
        return self.handed - self.counted

    @property
    def owes(self) -> bool:
        """Whether the loop may still get samples that are counted: a loader fills a short batch up from the next."""
        return self.complete and self.stepped < self.handed

    @property
    def epoch(self) -> int:
        """The run's epoch that this pass is part of."""
        return self._passes.first_epoch + self.skipped + self._serial

    @property
    def void(self) -> bool:
        """Whether its steps change nothing."""
        return bool(self.draws) and self.draws[max(0, self.handed - 1)].kind is Kind.VOID

    def goes_on(self) -> bool:
        """Return whether another batch is to be handed out. May wait for samples of other nodes at the run's end."""
        if self._decided < self.handed and not self.over:
            if self._ends() or (self.order is not None and self.draw(self.handed) is None):
                self.close(complete=True)
            else:
                self._decided = self.handed
        return not self.over

    def hand_out(self, samples: int = 0) -> None:
        """Note that the loop takes the next batch. samples: in a batch of a stream."""
        if self.order is None:
            self.draws.append(Draw(Kind.VOID if self.after_end else Kind.CHOSEN, (range(samples),)))
        self._passes.handing_out(self)
        self.handed += 1

    def close(self, *, complete: bool = False) -> None:
        """End this pass; may be called again. complete: the loop has taken all its batches."""
        if not self.over:
            self.over, self.complete = True, complete
            self._passes.ending(self)

    def batches(self, order: Order, first: int = 0) -> Iterator[Any]:
        """Yield the indices of the batches from number `first` on, as far as they can be drawn now."""
        while (draw := self.draw(first)) is not None:
            yield order.indices(draw.spans)
            first += 1

    def draw(self, number: int) -> Draw | None:
        """Return a batch, which is the next one or was drawn before; None: there is none, for now."""
        order = self.order
        assert order is not None, "a stream has no indices"
        if number >= len(self.draws):
            if self.over or (number >= order.length and not order.endless):
                return None
            if self.dropped:
                draw = self._from_spare(order, Kind.SPARE)
            elif self.wrapped_by_script and self.void and not self.after_end:
                return None  # all that it reads ahead would be void steps
            elif self.after_end or self._is_past(order):
                self._rest(order)
                draw = self._from_spare(order, Kind.VOID)
                if not number and not self.after_end:  # ranks hear of the run in this way, as void steps tell nothing
                    self._run.relay((self._serial, number), lambda: Draw(Kind.VOID, ()))
            else:
                draw = self._run.relay((self._serial, number), lambda: self._choose(order, number))
            if draw is None:
                return None
            self.draws.append(draw)
        return self.draws[number]

    def adopt(self, count: int) -> None:
        """Note that the first `count` batches of the first epoch were handed out before the script joined.

        They count if they are the very ones that this node is dealt, as on the node that starts the run; otherwise
        they are void, as the model that they have met was not the run's.
        """
        if self.order is None:  # the stream begins again
            self.draws, self.handed = [Draw(Kind.VOID, ())] * count, count
            return
        positions = Positions([range(self.order.size)])
        for number in range(count):
            self.order.skip(positions)
            spans = self.order.cut(positions) if positions.ready() else ()
            draw = self.draw(number)
            if draw is None or (draw.kind is not Kind.VOID and draw.spans != spans):
                self._passes.put_back(self.draws[number:])
                self.draws[number:] = [Draw(Kind.VOID, spans)]
            self.hand_out()

    def _ends(self) -> bool:
        """Return whether the pass ends before the next batch."""
        if not self.trains or not self._passes.step_batches or self.handed % self._passes.step_batches:
            return False
        if self._run.ended():
            return bool(self.stepped) or not self.void
        if self.order is None or self.order.endless or self.dropped:
            return False
        if self.void:
            return bool(self.stepped) and self._is_past(self.order)
        reached = self.draws[self.handed - 1].reached
        if not reached:
            reached = self._run.progress().samples + sum(
                draw.samples for draw in self.draws[self.counted : self.handed]
            )
        return not self._whole and reached >= (self.epoch + 1) * self.order.size

    def _is_past(self, order: Order) -> bool:
        """Return whether the run has trained this epoch before the pass has had a batch of it."""
        if self._whole or order.endless or (self.draws and self.draws[-1].kind is not Kind.VOID):
            return False
        return max(self._passes.cursor, self._run.progress().samples) >= (self.epoch + 1) * order.size

    def _rest(self, order: Order) -> None:
        """Leave the dealt samples to other nodes while this one makes void steps."""
        if self._run.dealt is not None and not self.after_end:
            self._run.dealt.want(order.size, 0)
            self._run.dealt.release()

    def _choose(self, order: Order, number: int) -> Draw | None:
        """Draw the next batch of the run, on rank 0."""
        dealt, passes = self._run.dealt, self._passes
        assert dealt is not None
        dealt.want(order.size, order.batch * (passes.step_batches or 1))
        last = self.draws[-1] if self.draws else None
        # Without a backward pass by now, the script only reads the data: the pass then keeps to one epoch.
        reads = last is not None and not self.trains and number >= passes.read_ahead + self.prefetch
        epoch = last.spans[0].start // order.size if reads and last is not None and last.spans else None
        if self._spare is None or not reads:
            if self._has_next(order, dealt) if reads else self._has_batch(order, dealt):
                if epoch in (None, (dealt.first() or 0) // order.size):
                    draw = Draw(Kind.DEALT, order.cut(dealt))
                    if self.trains:
                        self._skip(order, dealt)
                    return draw
            elif dealt.supply in (Supply.OPEN, Supply.NONE):
                cursor = (last and last.reached) or max(passes.cursor, self._run.progress().samples)
                if epoch in (None, cursor // order.size):
                    return Draw(Kind.CHOSEN, *order.share(cursor, self._run.place() or ALONE))
        if reads:
            return None if self.wrapped_by_script else self._from_spare(order, Kind.SPARE)
        if last is None:  # as may happen on all nodes at the run's end: each begins at another batch
            first = self.epoch * order.size
            start = first + (self._run.place() or ALONE).index % order.length * order.batch
            self._spare = Positions([range(start, first + order.size), range(first, start)])
            return self._from_spare(order, Kind.VOID)
        return self._from_spare(order, max(Kind.SPARE, last.kind)) if number % (passes.step_batches or 1) else None

    def _has_batch(self, order: Order, dealt: DealtSamples) -> bool:
        """Return whether a dealt batch is next. Waits at the run's end, while other nodes hold all that is left."""
        while dealt.await_others():
            if not self._skip(order, dealt):
                return True
        return False

    @staticmethod
    def _has_next(order: Order, dealt: DealtSamples) -> bool:
        """Return that for a pass that may never train: it counts nothing, and does not wait for the run's end."""
        first = dealt.first()
        return first is not None and not order.skip(Positions([range(first, first + order.batch)]))

    def _skip(self, order: Order, dealt: DealtSamples) -> bool:
        """Count the next positions if they are in no batch of this node, as with `drop_last`; return whether any."""
        if skipped := order.skip(dealt):
            dealt.use(skipped)
            self._run.count(sum(map(len, skipped)))
        return bool(skipped)

    def _from_spare(self, order: Order, kind: Kind) -> Draw | None:
        """Return a batch of the epoch that this pass has not had yet; None: it has had all."""
        if self._spare is None or (order.endless and not self._spare.ready()):
            first = self.draws[-1].spans[0].start // order.size if self.draws and self.draws[-1].spans else self.epoch
            drawn = [] if order.endless else [span for draw in self.draws for span in draw.spans if span.step == 1]
            epoch = Ranges(((first * order.size, (first + 1) * order.size),))
            rest = epoch - Ranges.of((span.start, span.stop) for span in drawn)
            self._spare = Positions(range(*span) for span in rest.spans)
        order.skip(self._spare)
        return Draw(kind, order.cut(self._spare)) if self._spare.ready() else None

"""Draw the batches of a pass: from the samples that the daemon assigns, or else as padding or no-op batches.

`core/loop/passes.py` decides what a pass is and where it ends. This module knows the position in the data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from adpsgd_node.core.assignment.ranges import Ranges
from adpsgd_node.core.loop.passes import Batch, Kind, Pass, Passes, Run
from adpsgd_node.model_buffer.assigned_table import Supply
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.trainer.data.assigned_samples import AssignedSamples, Positions
from adpsgd_node.trainer.data.order import ALONE, Order

Decide = Callable[[], Batch | None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Source:
    """Where the samples of a node come from. All ranks get the same answers from it."""

    run: Callable[[], Run]
    position: Callable[[], int]
    """Returns the samples that the run has trained, and so its position in the data."""
    place: Callable[[], DataParallelRank | None]
    """Returns this node's place among the nodes that train."""
    assigned: AssignedSamples | None
    """The samples that the daemon assigns; None on ranks other than 0."""
    relay: Callable[[tuple[int, int], Decide], Batch | None]
    """Returns the batch that rank 0 decides on. Its first argument has the numbers of the pass and of the batch."""


class Drawing:
    """Draws the batches of one pass."""

    def __init__(self, passes: Passes, this: Pass, order: Order | None, source: Source) -> None:
        """order: None for a stream, whose batches have no positions."""
        self.this = this
        self._passes = passes
        self._order = order
        self._source = source
        self._number = passes.trained
        self._padding: Positions | None = None
        self._promised = -1
        """The latest batch for which `goes_on` has said yes: the answer must not change while the run moves on."""

    def goes_on(self, *, probes: bool = False) -> bool:
        """Return whether the pass has another batch. At the run's end, may wait for the samples of other nodes.

        probes: a skipped pass is to go on, as another no-op step will show more of the loop.
        """
        this = self.this
        if self._promised < this.taken and not this.closed:
            ends = not (probes and this.no_op) and self._passes.ends(this, self._source.run())
            if ends or (self._order and self.draw(this.taken) is None):
                self._passes.exhaust(this)
            self._promised = this.taken
        return not this.closed

    def take(self, samples: int = 0) -> None:
        """Note that the loop takes the next batch. samples: in a batch of a stream."""
        if self._order is None:
            self._passes.draw(self.this, Batch(Kind.NO_OP if self.this.after_end else Kind.CHOSEN, (range(samples),)))
        self._passes.take(self.this)

    def indices(self, order: Order, first: int = 0) -> Iterator[Any]:
        """Yield the indices of the batches from number `first` on, as far as they can be drawn now."""
        while (batch := self.draw(first)) is not None:
            yield order.indices(batch.spans)
            first += 1

    def draw(self, number: int) -> Batch | None:
        """Return the next batch, or one that was drawn before; None if there is none for now."""
        if number >= len(self.this.batches):
            assert self._order is not None, "a stream has no indices"
            if (batch := self._next(self._order, number)) is None:
                return None
            self._passes.draw(self.this, batch)
        return self.this.batches[number]

    def adopt(self, count: int) -> None:
        """Note that the loop took the first `count` batches of the first epoch before the script joined.

        They count if they are the very batches that this node is assigned, as on the node that starts the run.
        Otherwise they become no-op batches, as the model that they have met was not the run's.
        """
        order = self._order
        positions = Positions([range(order.size if order else 0)])
        for number in range(count):
            batch, spans = None, tuple[range, ...]()
            if order is not None:  # a stream begins again instead
                order.skip(positions)
                spans, batch = order.cut(positions) if positions.ready() else (), self.draw(number)
            if batch is None or (batch.kind is not Kind.NO_OP and batch.spans != spans):
                self._passes.redraw(self.this, Batch(Kind.NO_OP, spans))
            self._passes.take(self.this)

    def _next(self, order: Order, number: int) -> Batch | None:
        """Draw the next batch, on any rank."""
        this, source = self.this, self._source
        if this.closed or (number >= order.length and not order.endless):
            return None
        if this.dropped or this.after_end:
            return self._pad(order, Kind.PADDING if this.dropped else Kind.NO_OP)
        if this.form.read_by_script and this.no_op:
            return None  # all that the script reads ahead would become no-op steps
        if not self._passes.is_skipped(this, source.run()):
            if (repeats := this.repeats_after(number)) and (kind := this.batches[-1].kind) >= Kind.PADDING:
                return Batch(kind, order.cut(Positions([repeats])))
            return source.relay((self._number, number), lambda: self._choose(order, number))
        if source.assigned is not None:  # other nodes can have this node's samples while it skips epochs
            source.assigned.want(order.size, 0, order.group)
            source.assigned.release()
        if not number:  # other ranks hear of the run's progress in this way, as no-op steps tell them nothing
            source.relay((self._number, number), lambda: Batch(Kind.NO_OP, ()))
        return self._pad(order, Kind.NO_OP)

    def _choose(self, order: Order, number: int) -> Batch | None:
        """Draw the next batch of the run, on rank 0."""
        this, assigned, step_batches = self.this, self._source.assigned, self._passes.step_batches or 1
        assert assigned is not None, "this is rank 0"
        assigned.want(order.size, order.batch * step_batches, order.group)  # the first call may wait for seconds
        if not number and self._passes.is_skipped(this, self._source.run()):  # the run has gone on during that wait
            return self._pad(order, Kind.NO_OP)
        last = this.batches[-1] if this.batches else None
        if last is not None and not this.trains and number >= self._passes.read_ahead + this.form.prefetch:
            return self._for_reading(order, assigned, last)
        if (due := this.repeats_after(number)) and (first := assigned.first()) is not None and first not in due:
            # A no-op step has put its batch back, ahead of these repeats. They are counted when their turn comes.
            return Batch(Kind.PADDING, order.cut(Positions([due])))
        while assigned.await_others():  # waits at the run's end, while other nodes hold all that is left
            if not self._skip(order, assigned) and not self._skip_broken_group(order, assigned):
                batch = Batch(Kind.ASSIGNED, order.cut(assigned))
                if this.trains:
                    self._skip(order, assigned)
                return batch
        if assigned.supply in (Supply.OPEN, Supply.NONE):
            return self._even_share(order, last)
        if last is None:  # this may happen on all nodes at the run's end, so each begins at another batch
            first = this.epoch * order.size
            start = first + (self._source.place() or ALONE).index % order.length * order.batch
            self._padding = Positions([range(start, first + order.size), range(first, start)])
            return self._pad(order, Kind.NO_OP)
        return self._pad(order, max(Kind.PADDING, last.kind)) if number % step_batches else None

    def _for_reading(self, order: Order, assigned: AssignedSamples, last: Batch) -> Batch | None:
        """Draw for a pass that has had no backward pass so far. It keeps to one epoch, and never waits or counts."""
        if self._padding is None:
            epoch, first = last.spans[0].start // order.size if last.spans else None, assigned.first()
            if first is not None and not order.skip(Positions([range(first, first + order.batch)])):
                if epoch in (None, first // order.size):
                    return Batch(Kind.ASSIGNED, order.cut(assigned))
            elif assigned.supply in (Supply.OPEN, Supply.NONE) and (batch := self._even_share(order, last, epoch)):
                return batch
        return None if self.this.form.read_by_script else self._pad(order, Kind.PADDING)

    def _even_share(self, order: Order, last: Batch | None, epoch: int | None = None) -> Batch | None:
        """Return this node's next batch if the nodes divide the data evenly; None if that is not in `epoch`."""
        cursor = (last and last.reached) or max(self._passes.cursor, self._source.position())
        if epoch not in (None, cursor // order.size):
            return None
        return Batch(Kind.CHOSEN, *order.share(cursor, self._source.place() or ALONE))

    def _skip(self, order: Order, assigned: AssignedSamples) -> bool:
        """Count the next positions if they are in no batch of this node, as with `drop_last`; return whether any."""
        return self._count_untrained(assigned, order.skip(assigned))

    def _skip_broken_group(self, order: Order, assigned: AssignedSamples) -> bool:
        """Count the next positions if they only repeat a batch that was trained before a restart or a `break`."""
        first, due = assigned.first() or 0, self.this.repeats_after(len(self.this.batches))
        rest = 0 if first in due else order.rest_of_group(first)
        return self._count_untrained(assigned, (assigned.take(rest),) if rest else ())

    def _count_untrained(self, assigned: AssignedSamples, skipped: tuple[range, ...]) -> bool:
        if skipped:
            assigned.use(skipped)
            self._passes.ledger.count(sum(map(len, skipped)))
        return bool(skipped)

    def _pad(self, order: Order, kind: Kind) -> Batch | None:
        """Return a batch of the epoch that this pass has not had yet; None if it has had all."""
        batches = self.this.batches
        if self._padding is None or (order.endless and not self._padding.ready()):
            epoch = batches[-1].spans[0].start // order.size if batches and batches[-1].spans else self.this.epoch
            drawn = [] if order.endless else [span for batch in batches for span in batch.spans if span.step == 1]
            whole = Ranges(((epoch * order.size, (epoch + 1) * order.size),))
            rest = whole - Ranges.of((span.start, span.stop) for span in drawn)
            self._padding = Positions(range(*span) for span in rest.spans)
        order.skip(self._padding)
        return Batch(kind, order.cut(self._padding)) if self._padding.ready() else None

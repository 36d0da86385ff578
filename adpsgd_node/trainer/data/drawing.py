"""Draw the batches of a pass, which is one iteration of the script over its loader.

A batch is a list of *positions*, which `Order` maps to samples. It is of one of four kinds:

- *Assigned*, the usual case: the daemon has assigned its positions to this node.
- *Chosen*: the daemon assigns no positions, so the nodes divide each epoch evenly.
- *Padding* completes a step or an evaluation, and is not counted as trained.
- *No-op*: a step on this batch changes nothing. With such steps a script skips an epoch that the run has trained.

`core/loop/passes.py` decides which passes train and where they end. This module knows the position in the data.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from adpsgd_node.core.assignment.ranges import Ranges
from adpsgd_node.core.loop.pace import ALLOWED_LEAD
from adpsgd_node.core.loop.passes import Batch, Kind, Pass, Passes, Run
from adpsgd_node.model_buffer.assigned_table import Supply
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.trainer.data.assigned_samples import AssignedSamples, Positions
from adpsgd_node.trainer.data.order import ALONE, Order

Decide = Callable[[], Batch | None]
"""Draws the next batch on rank 0; returns None if there is no batch."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Source:
    """Where the samples of a node come from. All ranks of the node get the same answers from it."""

    run: Callable[[], Run]
    """Returns how far the run is, as this node last heard."""
    position: Callable[[], int]
    """Returns the number of samples that the run has trained, which is the run's position in the data."""
    place: Callable[[], DataParallelRank | None]
    """Returns this node's index among the nodes that train, and their number; None if that is not known."""
    assigned: AssignedSamples | None
    """The samples that the daemon assigns; None on ranks other than 0."""
    relay: Callable[[tuple[int, int], Decide], Batch | None]
    """Calls the `Decide` function on rank 0, and returns its batch on every rank. The first argument identifies the
    batch: the number of the pass, and the number of the batch in the pass."""


class Drawing:
    """Draws the batches of one pass."""

    def __init__(self, passes: Passes, this: Pass, order: Order | None, source: Source) -> None:
        """Draw for the pass `this`. `order` is None for a stream, whose batches have no positions."""
        self.this = this
        self._passes = passes
        self._order = order
        self._source = source
        self._number = passes.trained
        self._padding: Positions | None = None
        """The positions left for padding and no-op batches; None until the pass needs such a batch."""
        self._has_short_batch = False
        self._filled: set[int] = set()
        """The numbers of the further short batches, which are filled up."""
        self._promised = -1
        """Number of the latest batch about which `goes_on` was asked. The run moves on between two calls, but the
        answer for one batch must not change."""
        self._prepared: dict[int, Any] = {}
        """The indices of the batches that were drawn ahead, by their numbers."""

    @property
    def starts_run(self) -> bool:
        """Whether this node is alone in a run that has trained nothing, so that its own model is the run's."""
        return not self._source.position() and (self._source.place() or ALONE).count == 1

    def goes_on(self, *, probes: bool = False) -> bool:
        """Return whether the pass has another batch. At the run's end, this may wait for the samples of other nodes.

        probes: let a pass that skips a trained epoch go on, because another no-op step will show more of how the
            script's loop works.
        """
        this = self.this
        if self._promised < this.taken and not this.closed:
            ends = not (probes and this.no_op) and self._passes.ends(this, self._source.run())
            has_indices = self._order is not None  # a stream shows its end only when it is read
            if ends or (has_indices and self.draw(this.taken) is None):
                self._passes.exhaust(this)
            self._promised = this.taken
        return not this.closed

    def take(self, samples: int = 0) -> None:
        """Note that the loop takes the next batch. `samples` is the batch's size, and is used only for a stream."""
        if self._order is None:
            self._passes.draw(self.this, Batch(Kind.NO_OP if self.this.after_end else Kind.CHOSEN, (range(samples),)))
        self._passes.take(self.this)

    def indices(self, order: Order, first: int = 0) -> Iterator[Any]:
        """Yield the data set's indices for each batch from number `first` on, until `draw` has no batch."""
        for number in itertools.count(first):
            if number in self._prepared and order is self._order:
                yield self._prepared[number]
            elif (batch := self.draw(number)) is not None:
                yield self._indices(order, number, batch)
            else:
                return

    def draw_ahead(self, count: int) -> int:
        """Draw up to `count` batches that follow the taken ones, as far as they are whole and need no wait.

        Returns the number of the first batch after them.
        """
        this, order, assigned = self.this, self._order, self._source.assigned
        assert order is not None, "a stream has no indices"
        assert assigned is not None, "a node with several ranks has no blocks"
        self._prepared = {}
        for number in range(this.taken, this.taken + count):
            is_at_hand = number < len(this.batches) or assigned.holds(2 * order.batch)
            batch = self.draw(number) if is_at_hand else None
            if batch is None or batch.kind is not Kind.ASSIGNED or batch.samples != order.batch:
                return number
            self._prepared[number] = self._indices(order, number, batch)
        return this.taken + max(0, count)

    def prepare_next(self) -> bool:
        """Draw the next batch and find its indices, so that any thread can load it. Return whether there is one.

        Before its first backward pass, a pass would seem to read further ahead than a training pass does.
        """
        assert self._order is not None, "a stream has no indices"
        number = self.this.taken
        is_undecided = not self.this.trains and number <= self._passes.read_ahead
        if is_undecided or (batch := self.draw(number)) is None:
            return False
        self._prepared = {number: self._indices(self._order, number, batch)}
        return True

    def draw(self, number: int) -> Batch | None:
        """Return the batch with this number in the pass; None if there is none at the moment.

        `number` must be that of the next batch, which is then drawn, or of a batch that was drawn before.
        """
        if number >= len(self.this.batches):
            assert self._order is not None, "a stream has no indices"
            if (batch := self._next(self._order, number)) is None:
                return None
            self._passes.draw(self.this, batch)
            spans, order = batch.spans, self._order
            is_whole = spans and spans[0].stop - spans[0].start >= order.batch  # the usual case takes no call
            if not (is_whole or self._passes.ends_passes) and order.samples_in(spans) < order.batch:
                self._note_short_batch(number, batch)
        return self.this.batches[number]

    def _note_short_batch(self, number: int, batch: Batch) -> None:
        """Keep a pass with all its iterations at one short batch, as a script may divide by the rows of its data set.

        A node may be assigned the short batches of several epochs in one pass.
        """
        if self._has_short_batch and batch.spans and (self._source.place() or ALONE).count > 1:
            self._filled.add(number)
        self._has_short_batch = True

    def _indices(self, order: Order, number: int, batch: Batch) -> Any:
        return order.indices(order.filled(batch.spans) if number in self._filled else batch.spans)

    def adopt(self, count: int, *, stand_in: bool = False) -> None:
        """Note that the loop took the first `count` batches of the first epoch before the script joined.

        This happens under `--auto`. The batches count as trained if they are the very batches that are assigned to this
        node, as on the node that starts the run. Otherwise they become no-op batches, because the model that they went
        through was not the run's model.

        stand_in: the batches went through the run's model, as the script has loaded it, and count in place of the
            assigned ones. A no-op step would leave this epoch, and so the run, a step short.
        """
        order = self._order
        positions = Positions([range(order.size if order else 0)])
        for number in range(self.this.taken, self.this.taken + count):
            batch, spans = None, tuple[range, ...]()
            if order is not None:  # a stream begins again instead
                order.skip(positions)
                spans, batch = order.cut(positions) if positions.ready() else (), self.draw(number)
            # Padding continues the positions of a no-op batch, so it would match: `islice(loader, done, None)`.
            follows_no_op = self.this.no_op and number > 0 and batch is not None and batch.kind is Kind.PADDING
            is_other = batch is not None and batch.kind is not Kind.NO_OP and batch.spans != spans and not stand_in
            if batch is None or is_other or follows_no_op:
                self._passes.redraw(self.this, Batch(Kind.NO_OP, spans))
            self._passes.take(self.this)

    def _next(self, order: Order, number: int) -> Batch | None:
        """Draw the next batch, on any rank; None if there is none. Rank 0 chooses batches that may be trained."""
        this, source = self.this, self._source
        if this.closed or (number >= order.length and not order.endless):
            return None
        if this.dropped or this.after_end:
            return self._pad(order, Kind.NO_OP if not this.dropped and (this.after_end or this.no_op) else Kind.PADDING)
        if this.form.read_by_script and this.no_op:
            return None  # every batch that the script's batch sampler reads ahead would become a no-op step
        has_real_batch = number and this.batches[-1].kind is not Kind.NO_OP
        if has_real_batch or not self._passes.is_skipped(this, source.run()):
            if number and (kind := this.batches[-1].kind) >= Kind.PADDING and (repeats := this.repeats_after(number)):
                return Batch(kind, order.cut(Positions([repeats])))
            return source.relay((self._number, number), functools.partial(self._choose, order, number))
        if source.assigned is not None:  # other nodes can have this node's samples while it skips epochs
            source.assigned.want(order.size, 0, order.group)
            source.assigned.release()
        if not number:  # this tells the other ranks the run's progress, of which no-op steps tell them nothing
            source.relay((self._number, number), lambda: Batch(Kind.NO_OP, ()))
        return self._pad(order, Kind.NO_OP)

    def _choose(self, order: Order, number: int) -> Batch | None:
        """Choose the next batch of a pass that is not skipped, on rank 0; None if there is none."""
        this, assigned = self.this, self._source.assigned
        step_batches = self._passes.part or self._passes.step_batches or 1
        assert assigned is not None, "this is rank 0"
        # The first call may wait for seconds.
        assigned.want(order.size, order.batch * step_batches, order.group, self._is_overtaken)
        if not number and self._passes.is_skipped(this, self._source.run()):  # the run has gone on during that wait
            return self._pad(order, Kind.NO_OP)
        last = this.batches[-1] if this.batches else None
        is_overdue = number >= self._passes.read_ahead + this.form.prefetch
        if last is not None and not this.trains and (is_overdue or this.is_elsewhere):
            return self._for_reading(order, assigned, last)
        due = this.repeats_after(number) if order.group > 1 else range(0)
        if due and (first := assigned.first()) is not None and first not in due:
            # A no-op step has put its batch back, so the queue does not go on with the repeats of the last batch.
            # The repeats are yielded as padding, and are counted when the queue reaches them.
            return Batch(Kind.PADDING, order.cut(Positions([due])))
        while assigned.await_others(self._is_overtaken):  # waits while other nodes hold all that is left
            if order.skips and (self._skip(order, assigned) or self._skip_broken_group(order, assigned)):
                continue
            batch = Batch(Kind.ASSIGNED, order.cut(assigned))
            if order.skips and this.trains:
                self._skip(order, assigned)
            return batch
        if assigned.supply in (Supply.OPEN, Supply.NONE):
            return self._even_share(order, last)
        if last is None:
            # No sample is left, but an empty pass would break scripts that divide by its length. This may happen on
            # all nodes at the run's end, so each node begins at another batch.
            first = this.epoch * order.size
            start = first + (self._source.place() or ALONE).index % order.length * order.batch
            self._padding = Positions([range(start, first + order.size), range(first, start)])
            return self._pad(order, Kind.NO_OP)
        # No sample is left. Complete a step of several batches that has begun, or an evaluation; else end the pass.
        goes_on = self._passes.is_within_step(this, number) or self._passes.only_reads(this, number)
        return self._pad(order, max(Kind.PADDING, last.kind)) if goes_on else None

    def _is_overtaken(self) -> bool:
        """Return whether other nodes have trained this pass's epoch, and may wait for this script at its validation."""
        passes, shape = self._passes, self.this.shape
        if passes.ends_passes or shape is None or shape.endless:
            return False
        run, end = self._source.run(), passes.end_of(self.this)
        # A script that divides its steps comes to the epoch's end a little before the run does.
        may_lead = self.this.trains and passes.part and end < run.target
        return run.progress + (ALLOWED_LEAD * passes.step_batches * shape.batch if may_lead else 0) >= end

    def _for_reading(self, order: Order, assigned: AssignedSamples, last: Batch) -> Batch | None:
        """Draw a batch for a pass that has had no backward pass so far, and so is probably an evaluation.

        Such a pass stays within one epoch, never waits for samples, and counts none as trained. Once this node has no
        further batch in that epoch, the pass goes on with padding, unless a batch sampler of the script reads it.
        """
        if self._padding is None:
            epoch, first = last.spans[0].start // order.size if last.spans else None, assigned.first()
            if first is not None and not order.skip(Positions([range(first, first + order.batch)])):
                if epoch in (None, first // order.size):
                    return Batch(Kind.ASSIGNED, order.cut(assigned))
            elif assigned.supply in (Supply.OPEN, Supply.NONE) and (batch := self._even_share(order, last, epoch)):
                return batch
        return None if self.this.form.read_by_script else self._pad(order, Kind.PADDING)

    def _even_share(self, order: Order, last: Batch | None, epoch: int | None = None) -> Batch | None:
        """Return this node's next batch if the nodes divide the data evenly, as the daemon assigns no positions.

        If `epoch` is given, return None instead of a batch of another epoch.
        """
        cursor = (last and last.reached) or max(self._passes.cursor, self._source.position())
        if epoch not in (None, cursor // order.size):
            return None
        return Batch(Kind.CHOSEN, *order.share(cursor, self._source.place() or ALONE))

    def _skip(self, order: Order, assigned: AssignedSamples) -> bool:
        """Count the next positions as trained if they are in no batch, as with `drop_last`.

        Returns whether there were such positions.
        """
        return self._count_untrained(assigned, order.skip(assigned))

    def _skip_broken_group(self, order: Order, assigned: AssignedSamples) -> bool:
        """Count the next positions as trained if they only repeat a batch from before a restart or a `break`.

        A group of repeated batches must come whole, so the loop does not get the rest of an interrupted group. Returns
        whether there were such positions.
        """
        first, due = assigned.first() or 0, self.this.repeats_after(len(self.this.batches))
        rest = 0 if first in due else order.rest_of_group(first)
        return self._count_untrained(assigned, (assigned.take(rest),) if rest else ())

    def _count_untrained(self, assigned: AssignedSamples, skipped: tuple[range, ...]) -> bool:
        if skipped:
            assigned.use(skipped)
            self._passes.ledger.count(sum(map(len, skipped)))
        return bool(skipped)

    def _pad(self, order: Order, kind: Kind) -> Batch | None:
        """Return a padding or no-op batch, of positions of the epoch that this pass has not had yet.

        Returns None if the pass has had the whole epoch.
        """
        batches = self.this.batches
        if self._padding is None or (order.endless and not self._padding.ready()):
            epoch = batches[-1].spans[0].start // order.size if batches and batches[-1].spans else self.this.epoch
            drawn = [] if order.endless else [span for batch in batches for span in batch.spans if span.step == 1]
            whole = Ranges(((epoch * order.size, (epoch + 1) * order.size),))
            rest = whole - Ranges.of((span.start, span.stop) for span in drawn)
            self._padding = Positions(range(*span) for span in rest.spans)
        order.skip(self._padding)
        return Batch(kind, order.cut(self._padding)) if self._padding.ready() else None

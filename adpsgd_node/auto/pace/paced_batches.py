"""Give each training pass as many batches as on one machine: this node's part of the epoch, and copies in between."""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Iterator
from typing import Any

import torch

from adpsgd_node.auto.data.early_pass import EarlyPass
from adpsgd_node.auto.pace.batch_cadence import BatchCadence, ScriptPass
from adpsgd_node.auto.pace.plain_scheduler import PlainScheduler
from adpsgd_node.auto.pace.stream_length import StreamLength
from adpsgd_node.core.loop.pace import StepKind
from adpsgd_node.core.loop.passes import Pass
from adpsgd_node.trainer.data.drawing import Drawing
from adpsgd_node.trainer.data.order import length_of
from adpsgd_node.trainer.data.pass_iterator import PassIterator
from adpsgd_node.trainer.data.prefetching import trains
from adpsgd_node.trainer.data.rest_order import RestOrder
from adpsgd_node.trainer.data.shard import samples_in
from adpsgd_node.trainer.dry.batch_copies import BatchCopies, with_rows
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.loader import NO_BATCH, AssignedLoader, Batches, index_sampler
from adpsgd_node.trainer.random_numbers.randomness import seeded


class PacedBatches(Batches):
    """The iterator of one pass of a plain loop over its training loader."""

    def __init__(
        self, assigned: AssignedLoader, cadence: BatchCadence, scheduler: PlainScheduler, copies: BatchCopies
    ) -> None:
        """copies: keeps the loader's last real batch, also from pass to pass."""
        super().__init__(assigned)
        self._cadence, self._position, self._copies = cadence, scheduler.position, copies
        self._scheduler = scheduler
        self._pass: ScriptPass | None = None
        self._has_kept_whole_batch = False
        self._keeps_short_batch = False
        """Whether only the epoch's short batch is there to copy, which would give the pass too few rows."""
        self._unused: Any = NO_BATCH
        """The one copy that serves for all rounds which the script leaves."""
        self._stream_has_ended = self._had_short_batch = False
        self._stream = None if assigned.has_indices else StreamLength(assigned)
        self._batches_had = self._copies_had = 0
        """The batches of this pass so far, and the copies among them. They include rounds that the script has left."""
        self._drawn_until = self._block_until = 0
        """`Pass.taken` up to which whole batches are drawn, and `ScriptPass.handed` up to which a block may go on."""
        self._begin_rest: Callable[[], Iterator[Any]] | None = None
        self._rest: Iterator[Any] | None = None

    @property
    def is_open(self) -> bool:
        """Whether the script has taken a batch of this pass, and may take further ones."""
        return self._pass is not None and not self._pass.has_ended

    @property
    def awaits_next_training(self) -> bool:
        """Whether the script has taken no batch since `hand_over`."""
        return self._begin_rest is not None

    def hand_over(self, begin: Callable[[], Iterator[Any]]) -> None:
        """Go on with the pass that `begin` returns, as the script's next training has begun within this pass."""
        self._begin_rest, self._block_until = begin, 0

    def adopt_early(self, early: EarlyPass | None, handed: int, *, holds_none: bool) -> None:
        """Continue the pass in which the script has joined; see `Batches.adopt`. early: None if that is dropped."""
        del early
        self.adopt(handed, holds_none=holds_none)

    def go_along_early(self, other: Batches, batches: Iterator[Any], handed: int) -> None:
        """Likewise for a pass that the script reads along with `other`."""
        del batches
        self.go_along(other, handed)

    def script_pass(self, handed: int = 0) -> ScriptPass:
        """Return the pass as the script sees it. handed: the batches that the script has taken before it joined."""
        if self._pass is None:
            assert self._drawing is not None, "the nodes share the pass"
            inner = self._drawing.this
            length = self._length(inner)
            self._pass = ScriptPass(inner, length, self._left_out(inner, length))
            self._copies_had = handed  # a stream begins again after them, unless this node starts the run
            for batch in range(handed):
                self._count(sum(map(len, inner.batches[batch].spans)) if batch < len(inner.batches) else 0)
        return self._pass

    def _left_out(self, inner: Pass, length: int | None) -> int:
        """Return the samples at an epoch's start that the first pass of a resumed script lacks."""
        shape, loop = inner.shape, self._assigned.loop
        if isinstance(shape, RestOrder):
            return shape.size - shape.rest_size
        if shape is None or length is None or loop.steps.made or not loop.restored.by_script:
            return 0
        # A wrapper of the sampler skips these batches, as that of Accelerate's `skip_first_batches` does.
        return max(0, shape.length - length) * shape.batch

    def _length(self, inner: Pass) -> int | None:
        """Return the batches that one machine has in a pass; None if they are not known. For a stream, a guess."""
        if self._stream is not None:
            return self._stream.earlier() or length_of(self.loader)
        order = self._assigned.order()
        if order.endless:
            return None
        return order.listed_length(index_sampler(self.loader), inner.epoch) or length_of(self.loader) or order.length

    def _take(self) -> Any:
        """Return the next batch. Inside a block of short steps, that has been planned and drawn already."""
        this, drawing, cadence = self._pass, self._drawing, self._cadence
        if this is None or drawing is None or this.handed >= self._block_until or ITERATIONS.is_passing:
            return self._plan_and_take()
        self._assigned.loop.data.between_batches()
        has_drawn_batch = drawing.this.taken < self._drawn_until
        is_open = torch.is_grad_enabled() and not (drawing.this.dropped or self._assigned.loop.steps.detached)
        if not is_open or (kind := cadence.next_in_block(this, has_drawn_batch=has_drawn_batch)) is None:
            return self._plan_and_take()
        if is_copy := kind is StepKind.DRY:
            batch = self._copies.copy()
        else:
            ITERATIONS.is_passing = True
            try:
                batch = self._load_assigned(drawing)
            except Exception:
                self._count_failed_batch()
                raise
            finally:
                ITERATIONS.is_passing = not ITERATIONS.is_on
        self._count(0)
        cadence.after_batch(is_copy=is_copy)
        return batch

    def _plan_and_take(self) -> Any:
        self._block_until = 0
        if self._begin_rest is not None:
            begin, self._begin_rest = self._begin_rest, None
            self._drop_batches()
            self._rest = itertools.islice(begin(), self._pass.handed if self._pass else self._num_yielded, None)
        if self._rest is not None:
            return next(self._rest)
        if self._batches is None:
            self._begin()
        if self._has_partner:
            return self._along_with_partner()
        if (drawing := self._drawing) is None:
            return super()._take()
        this, cadence = self._pass or self.script_pass(), self._cadence
        if self._stream is not None:
            self._correct_length(this)
        if this.has_ended or self._is_complete(this):
            self._end(drawing, this)
        can_be_dry = self._copies.has_batch or not ITERATIONS.repeats
        if this is not cadence.current and cadence.reads_on and can_be_dry:
            cadence.go_on_with(this)
        if cadence.batches_to_leave:
            return self._left_batch(drawing, this)
        if this is not cadence.current:
            cadence.before_unproven_batch()
            batch, is_copy = self._next_batch(drawing, this, wants_copy=False)
            cadence.after_unproven_batch(this, is_copy=is_copy)
            return batch
        is_shared = not self._scheduler.trains_alone
        wants_copy = cadence.next_is_copy(
            # A thread that the node cannot keep in step would take the copies at unknown moments.
            can_copy=self._can_copy and trains(),
            prefers_last_copy=is_shared and self._lacks_short_batch and self._others_make_up(),
            most_copies=self._most_copies(),
        )
        try:
            # Without gradients, the script evaluates on its training data.
            batch, is_copy = self._next_batch(drawing, this, wants_copy=wants_copy and torch.is_grad_enabled())
        except StopIteration:
            raise
        except Exception:
            self._count_failed_batch()
            raise
        cadence.after_batch(is_copy=is_copy)
        if ITERATIONS.in_block and self._assigned.has_indices and ITERATIONS.repeats:
            self._prepare_block(drawing, this)
        return batch

    def _prepare_block(self, drawing: Drawing, this: ScriptPass) -> None:
        """Draw the batches of a block's further steps. The last batch of the pass may be short, so it is left out."""
        self._block_until = this.handed + len(self._scheduler.block)
        if this.length is not None:
            self._block_until = min(self._block_until, this.length - 1)
        count = min(self._cadence.real_steps_ahead - 1, self._block_until - this.handed)
        self._drawn_until = drawing.draw_ahead(count)

    def _count_failed_batch(self) -> None:
        """Count a batch whose loading has raised, as the script may go on with the next one."""
        self._count(0)
        self._cadence.after_batch(is_copy=False)

    @property
    def _can_copy(self) -> bool:
        return self._copies.has_batch and not self._keeps_short_batch

    def _left_batch(self, drawing: Drawing, this: ScriptPass) -> Any:
        """Return a batch for a round that a restarted script leaves. Only its loop's header gets that batch."""
        cadence = self._cadence
        if self._unused is NO_BATCH:
            if not self._copies.has_batch and (batch := self._real_batch(drawing)) is not NO_BATCH:
                self._copies.keep(batch)
            self._unused = self._copies.copy()
            cadence.leave_steps_of(this)
        this.handed += 1
        self._batches_had, self._copies_had = self._batches_had + 1, self._copies_had + 1
        cadence.batches_to_leave -= 1
        if not cadence.batches_to_leave:
            cadence.end_leaving()
        return self._unused

    def _next_batch(self, drawing: Drawing, this: ScriptPass, *, wants_copy: bool) -> tuple[Any, bool]:
        """Return the next batch, and whether it is a copy. A real one is not to be had at the run's end."""
        loop = self._assigned.loop
        batch = NO_BATCH if wants_copy else self._real_batch(drawing)
        if is_copy := batch is NO_BATCH:
            self._correct_length(this)
            if not self._copies.has_batch or self._is_complete(this) or (self._stream_has_ended and not this.handed):
                if this is self._cadence.current:
                    self._cadence.no_batch()
                self._end(drawing, this)
            loop.data.between_batches()
            batch = self._copy(is_short=self._lacks_short_batch and this.handed + 1 == this.length)
            self._copies_had += 1
        else:
            self._keep(batch)
        self._count(0 if self._assigned.has_indices else self._assigned.samples_in(batch))
        return batch, is_copy

    def _real_batch(self, drawing: Drawing) -> Any:
        inner = drawing.this
        if self._stream_has_ended or (inner.shape is not None and drawing.draw(inner.taken) is None):
            return NO_BATCH
        if not self._assigned.loop.data.goes_on(drawing):
            return NO_BATCH
        # Within an iteration, the data set's transforms would otherwise get the draws that dry iterations repeat.
        with ITERATIONS.passing():
            if ITERATIONS.repeats_draws:
                with seeded(self._assigned.loop.new_seed()):
                    batch = self._load(drawing)
            else:
                batch = self._load(drawing)
        self._stream_has_ended = batch is NO_BATCH and inner.shape is None
        return batch

    def _count(self, samples: int) -> None:
        """Count a batch. samples: its size, which matters only in a stream."""
        this = self._pass
        assert this is not None, "it has yielded that batch"
        this.handed += 1
        self._batches_had += 1
        if (shape := this.inner.shape) is None:
            this.samples += samples
        elif this.length is None:
            this.samples += shape.batch
        else:
            size = shape.size - this.left_out
            is_even = -shape.batch < this.length * shape.batch - size < shape.batch  # else the batches differ in size
            this.samples = min(size, this.handed * shape.batch if is_even else this.handed * size // this.length)

    def _is_complete(self, this: ScriptPass) -> bool:
        """Return whether the pass has had as many batches as on one machine."""
        has_had_length = this.length is not None and this.handed >= this.length
        if self._stream is None or self._stream.counted() is not None:
            return has_had_length
        if this is not self._cadence.current:
            return self._stream_has_ended
        # A stream that is not read to its end shows no length, so a guess has to do.
        loop = self._assigned.loop
        run = loop.run()
        catches_up = not loop.steps.made and self._position.samples < run.progress
        if this.length is not None and (run.ended or catches_up or not self._stream.counts_rows):
            return has_had_length
        is_over = self._stream_has_ended or (run.ended and not loop.driver.has_counter)
        return is_over and self._position.samples >= run.progress

    def _correct_length(self, this: ScriptPass) -> None:
        """Replace the guess of a stream's length by what its rows have shown."""
        if self._stream is None:
            return
        if (counted := self._stream.counted()) is not None:
            this.length = max(0, counted - self._batches_had + this.handed)
        elif this.length is not None and this.handed > this.length:
            this.length = None

    def _most_copies(self) -> float:
        """Return how many further copies leave room in the pass for this node's own batches."""
        if self._stream is None or not self._stream.counts_rows:
            return math.inf
        loop = self._assigned.loop
        # A script that counts its steps need not read its stream to the end, and one that catches up has no rows yet.
        if loop.driver.counts_steps or not loop.steps.made or loop.run().ended:
            return math.inf
        return self._stream.most_copies() - self._copies_had

    def _end(self, drawing: Drawing, this: ScriptPass) -> None:
        """End the pass, and raise `StopIteration`."""
        if not this.has_ended:
            this.has_ended = True
            if this is self._cadence.current:
                self._cadence.pass_ended()
            if self._cadence.batches_to_leave:
                self._assigned.loop.passes.exhaust(drawing.this)
            else:
                self._assigned.loop.data.end_pass(drawing.this)
        raise self._ended()

    def _along_with_partner(self) -> Any:
        """Return the batch that belongs to the latest one of another loader, as in `zip`."""
        leader = self._cadence.current
        if self._cadence.gave_copy and self._copies.has_batch and leader is not None:
            return self._copy(is_short=leader.handed == leader.length and not self._had_short_batch)
        with ITERATIONS.passing():
            batch = super()._take()
        self._keep(batch)
        return batch

    # The short last batch of an epoch. A script may divide by the rows of its data set, so each pass has exactly one.

    @functools.cached_property
    def _rows(self) -> tuple[int, int]:
        """This rank's rows in a usual batch, and in the last one of an epoch; the second is 0 if there is none."""
        if not self._assigned.has_indices:
            return 0, 0
        order, ranks = self._assigned.order(), self._assigned.loop.rank.count
        usual = order.batch // ranks
        is_plain = order.batch == usual * ranks and not order.endless and order.length == -(-order.size // order.batch)
        return (usual, -(-(order.size % order.batch) // ranks) % usual) if is_plain else (0, 0)

    def _keep(self, batch: Any) -> None:
        short = self._rows[1]
        is_short = short > 0 and samples_in(batch) == short
        self._had_short_batch |= is_short
        if self._stream is not None:  # its batches of other nodes are whole
            is_short = self._assigned.samples_in(batch) < (self.loader.batch_size or 0)
        # Copying takes time. Should a dry step come against the plan, any batch of the pass will do.
        expects_real_step = self._scheduler.trains_alone or self._cadence.real_steps_ahead > 0
        is_needed = not (expects_real_step and self._has_kept_whole_batch)
        if is_needed and not (is_short and self._copies.has_batch):
            self._copies.keep(batch)
            self._has_kept_whole_batch |= not is_short
            self._keeps_short_batch = is_short and self._stream is None

    def _copy(self, *, is_short: bool) -> Any:
        batch = self._copies.copy()
        usual, short = self._rows
        return with_rows(batch, short, usual) if is_short and short else batch

    @property
    def _lacks_short_batch(self) -> bool:
        return not self._had_short_batch and self._rows[1] > 0

    def _others_make_up(self) -> bool:
        """Return whether other nodes can train the rows that a copy leaves. A peer that is still starting may not."""
        loop = self._assigned.loop
        run = loop.run()
        others_train = loop.nodes() > 1 and loop.steps.of_others(run) > 0
        return others_train and self._position.samples + loop.steps.samples_at(1) < run.target


class SideBatches(PassIterator):
    """The iterator of a loader that the script reads along with its training loader, and that no node shares."""

    def __init__(self, loader: Any, batches: Iterator[Any], cadence: BatchCadence) -> None:
        super().__init__(loader, batches)
        self._cadence = cadence
        self._copies = BatchCopies()
        self._read_at = -1
        """The training loader's batches at the last read."""

    def _take(self) -> Any:
        if not ITERATIONS.repeats:
            with ITERATIONS.passing():
                return super()._take()
        cadence = self._cadence
        is_in_step, self._read_at = cadence.handed == self._read_at + 1, cadence.handed
        if is_in_step and cadence.gave_copy and self._copies.has_batch and torch.is_grad_enabled():
            return self._copies.copy()
        with ITERATIONS.passing():
            batch = super()._take()
        self._copies.keep(batch)
        return batch

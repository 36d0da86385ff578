"""Give each training pass all true batches of its epoch, for a run that shares only its backward passes."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

from adpsgd_node.auto.data.early_pass import EarlyPass
from adpsgd_node.auto.pace.batch_cadence import ScriptPass
from adpsgd_node.auto.pace.paced_batches import PacedBatches
from adpsgd_node.core.loop.passes import Pass
from adpsgd_node.trainer.data.drawing import Drawing
from adpsgd_node.trainer.data.order import length_of
from adpsgd_node.trainer.data.whole_drawing import WholeDrawing
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.loader import NO_BATCH, Batches


class TrueBatches(PacedBatches):
    """The iterator of one such pass. A dry iteration gets its true batch in place of a copy."""

    def adopt_early(self, early: EarlyPass | None, handed: int, *, holds_none: bool) -> None:
        loop = self._assigned.loop
        drawing = self._drawing = self._assigned.begin()
        assert isinstance(drawing, WholeDrawing), "the script trains on it"
        self._batches = iter(()) if early is None else early.batches
        if (shape := drawing.this.shape) is not None:
            samples = min(shape.batch, shape.size)
        else:
            samples = loop.own_batch.stream_batch or (0 if early is None else early.rows) or 1
        has_own_model = loop.restored.is_at_save or not (loop.has_donor or loop.run().progress)
        read_past = handed - 1 if holds_none else 0
        loop.passes.pass_over(drawing.this, read_past)
        for _ in range(drawing.this.taken, handed):
            drawing.count(samples, is_no_op=not has_own_model)

    def go_along_early(self, other: Batches, batches: Iterator[Any], handed: int) -> None:
        del other, handed
        self._batches, self._has_partner = batches, True

    @property
    def _can_copy(self) -> bool:
        return True

    @property
    def _lacks_short_batch(self) -> bool:
        return False

    def _most_copies(self) -> float:
        return math.inf

    def _length(self, inner: Pass) -> int | None:
        return length_of(self.loader) if inner.shape is None else super()._length(inner)

    def _correct_length(self, this: ScriptPass) -> None:
        if this.length is not None and this.handed > this.length:  # a stream's `len` is wrong
            this.length = None

    def _is_complete(self, this: ScriptPass) -> bool:
        return this.inner.shape is not None and this.length is not None and this.handed >= this.length

    def _next_batch(self, drawing: Drawing, this: ScriptPass, *, wants_copy: bool) -> tuple[Any, bool]:
        assert isinstance(drawing, WholeDrawing), "the run shares only its backward passes"
        loop = self._assigned.loop
        if wants_copy:
            loop.data.between_batches()
        else:
            loop.data.goes_on(drawing)
        with ITERATIONS.passing():
            batch = self._load(drawing)
        if batch is NO_BATCH:
            if this is self._cadence.current:
                self._cadence.no_batch()
            self._end(drawing, this)
        before = this.samples
        self._count(0 if self._assigned.has_indices else self._assigned.samples_in(batch))
        if not wants_copy:
            drawing.count(this.samples - before)
        return batch, wants_copy

    def _along_with_partner(self) -> Any:
        with ITERATIONS.passing():
            return Batches._take(self)

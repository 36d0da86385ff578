"""Give a pass all batches of its epoch, in the order that all nodes have, for a run that shares only backward passes.

The daemon assigns no samples to such a pass. A batch belongs to the `Pass` only if its iteration is real.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import Any

from adpsgd_node.core.loop.passes import Batch, Kind, Pass, Passes
from adpsgd_node.trainer.data.drawing import Drawing, Source
from adpsgd_node.trainer.data.order import Order


class WholeDrawing(Drawing):
    """Yields the batches of one such pass. The script's loop calls `count` for the real ones."""

    def __init__(
        self, passes: Passes, this: Pass, order: Order | None, source: Source, has_trained: Callable[[], bool]
    ) -> None:
        """has_trained: returns whether the script has caught up with the run, and has made a real step."""
        super().__init__(passes, this, order, source)
        self.first = 0
        """The batches at the epoch's start that a resumed Trainer has had."""
        self.length = order.length if order is not None else 0
        """The batches of the pass. Several ranks without a `DistributedSampler` have those of the epoch again."""
        self._has_trained = has_trained

    def goes_on(self, *, probes: bool = False) -> bool:
        del probes
        self.draw(self.this.taken)
        return not self.this.closed

    def draw(self, number: int) -> Batch:
        this = self.this
        if number >= len(this.batches):
            is_skipped = not self._has_trained() and self._passes.is_skipped(this, self._source.run())
            self._passes.draw(this, Batch(Kind.NO_OP if this.after_end or is_skipped else Kind.CHOSEN, ()))
        return this.batches[number]

    def take(self, samples: int = 0) -> None:
        """Do nothing, as only the step's plan shows whether the batch is trained."""

    def count(self, samples: int, *, is_no_op: bool = False) -> None:
        """Note that the next real iteration has a batch of so many samples."""
        this = self.this
        kind = self.draw(this.taken).kind
        this.batches[this.taken] = Batch(Kind.NO_OP if is_no_op else kind, (range(samples),))
        self._passes.take(this)

    def prepare_next(self) -> bool:
        return True

    def indices(self, order: Order, first: int = 0) -> Iterator[Any]:
        epoch = self.this.epoch
        epochs = itertools.count(epoch) if order.endless else [epoch] * -(-self.length // order.length)
        return itertools.islice(itertools.chain.from_iterable(map(order.whole, epochs)), self.first + first, None)

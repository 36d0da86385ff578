"""Let a loader with the rest of an epoch stand for that whole epoch.

A script that resumes within an epoch may first train on a loader of the remaining rows. The run's epochs keep their
size, so this loader's batches become the last ones of the epoch.
"""

from __future__ import annotations

from typing import Any

from adpsgd_node.trainer.data.order import Order, ShuffledOrder, Spans


class RestOrder(ShuffledOrder):
    """Cuts positions as `ShuffledOrder` does, but takes the batches of a shorter order.

    If the run has more of the epoch left than the script, the earlier positions repeat these batches.
    """

    def __init__(self, rest: Order, size: int, batch: int) -> None:
        """size: the samples in a whole epoch. batch: those in a whole batch of all ranks, which `rest` may lack."""
        super().__init__(size, batch, run="")
        self.digest = 0  # the other nodes may have resumed elsewhere
        self.rest_size = rest.size
        self._batches = rest.first_epoch()

    def indices(self, spans: Spans) -> Any:
        number = spans[0].start % self.size // self.batch
        return self._batches[(number - self.length) % len(self._batches)]

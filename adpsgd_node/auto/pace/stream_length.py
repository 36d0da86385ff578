"""Find out how many batches one machine gets in a pass over a stream.

A stream's own `len` may be missing or wrong. But each node reads all rows, and its `Shard` counts them. So the length
is known when the node's part ends. Until then, copies may only stand for rows that the node has seen and left to other
nodes, or else its own last batches would come after the pass's end.
"""

from __future__ import annotations

from adpsgd_node.trainer.data.stream_position import RowCount
from adpsgd_node.trainer.loader import AssignedLoader


class StreamLength:
    """The length of one pass. Create it before that pass reads its first row."""

    def __init__(self, assigned: AssignedLoader) -> None:
        self._assigned = assigned
        self._before = assigned.row_count() or RowCount()
        self._batch: int = assigned.loader.batch_size or 1

    @property
    def counts_rows(self) -> bool:
        """False for a stream that the nodes cannot divide, such as a DataPipe. Valid once the pass has begun."""
        return self._assigned.row_count() is not None

    def earlier(self) -> int | None:
        """Return the batches of the last pass that was read to its end; None if there was none."""
        return self._batches(self._before) if self._before.passes else None

    def counted(self) -> int | None:
        """Return the batches of this pass; None as long as it has not been read to its end."""
        count = self._assigned.row_count()
        return self._batches(count) if count is not None and count.passes > self._before.passes else None

    def most_copies(self) -> int:
        """Return how many batches of other nodes the pass is known to have."""
        left = (self._assigned.row_count() or self._before).left_to_others - self._before.left_to_others
        # Each worker may end with a short batch.
        workers: int = self._assigned.loader.num_workers
        return left // self._batch - max(0, workers - 1)

    def _batches(self, count: RowCount) -> int:
        rounding = 0 if self._assigned.loader.drop_last else self._batch - 1
        return sum((rows + rounding) // self._batch for rows in count.rows)

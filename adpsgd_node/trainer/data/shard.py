"""Split a stream, data that can only be read in order, among the nodes and their DataLoader workers.

Each of the n training nodes takes every n-th row, and slower nodes leave some of theirs to faster ones (see
`stream_position`). A node that joins late or restarts first skips the rows on which the run has trained. A row is
one sample, or a whole batch, whose samples `samples_in` counts.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch.utils.data import IterableDataset, get_worker_info
from torch.utils.data._utils import worker as torch_worker

from adpsgd_node.errors import ConfigError
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.data.stream_position import MAX_SKIP_S, RowCount, Selection, SharedStreamPosition
from adpsgd_node.trainer.reporting.warning import warn

_WORKERS_CANNOT_END = (
    "the run has ended, but the loop reads on from node.shard(). With --algorithm allreduce, all nodes must stop after "
    "the same step, which a DataLoader's workers cannot ensure, as they read ahead: write loader = "
    "node.loader(loader), or leave the loop at node.should_stop"
)


class Shard(IterableDataset[Any]):
    """This node's part of `stream`; for `DataLoader(node.shard(stream), batch_size=64)`.

    Streams of `datasets` and webdataset call `torch.utils.data.get_worker_info()` to split their rows among the
    loader's workers; each worker then keeps this node's part of its rows. Any other stream is read in full by every
    worker, and each row is used by one of them.

    So each row is trained on by one node per pass. A stream that splits its rows itself needs the same number of
    workers on all nodes for that, as its order depends on that number. The nodes warn if their numbers differ.

    When the run ends, a pass ends after its current batch.

    All other attributes (`set_epoch`, `state_dict`, ...) are those of the stream.
    """

    def __init__(self, stream: Iterable[Any], place: SharedStreamPosition, batch_size: int | None = 1) -> None:
        """Wrap a stream.

        place: this node's place in the run, and the run's progress.
        batch_size: the rows in a step; None if each row is a whole batch.
        """
        self._stream = stream
        self._place = place
        self._batch_size = batch_size or 1
        self._batched = batch_size is None
        self._assigned = False
        """Whether the stream was changed in a worker process, as by a `worker_init_fn` that splits it."""
        self._cursor = place.cursor()

    def __iter__(self) -> Iterator[Any]:
        self._place.update()
        worker, cursor = get_worker_info(), self._cursor
        number = 0 if worker is None else worker.id
        samples_trained = cursor.samples_to_skip(self._place.get().samples)
        if samples_trained:
            cursor.go_to_pass(number, 0)
        until = time.monotonic() + MAX_SKIP_S  # later, rows that the run has trained are not skipped any more
        everything = False  # whether this node takes all rows, as there are fewer rows than nodes
        while True:
            rows, assigned = self._open(worker)  # assigned: the stream divides its rows among the workers itself
            parts = worker.num_workers if worker is not None and assigned else 1
            turn = (0, 1) if worker is None or assigned else (worker.id, worker.num_workers)
            ahead = samples_trained // parts
            selection = cursor.begin(self._place, number, self._batch_size * turn[1], parts)
            samples_read, rows_of_node = yield from self._assign(
                rows, _Part(*turn, ahead, until, everything), selection
            )
            if rows_of_node or not samples_read or self._place.get().ended:
                return
            # No row of this pass was for this node. Frameworks take an empty pass for the end of training, so begin
            # the next one. Either the run had trained on (nearly) all of its rows, or there are fewer rows than nodes.
            everything = not ahead
            if ahead >= samples_read:
                cursor.go_to_pass(number, ahead // samples_read)
            samples_trained = ahead % samples_read * parts if ahead >= samples_read else 0

    def __len__(self) -> int:
        """Return the length of this node's part; raises `TypeError` if the stream has no length."""
        self._place.update()
        return max(1, len(self._stream) // self._place.get().nodes)  # type: ignore[arg-type]

    def row_count(self) -> RowCount:
        """Return what has been read of the stream, in any process."""
        return self._cursor.count()

    def __bool__(self) -> bool:
        return True  # else Python calls `len`, which fails for most streams

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # an attribute of this class, not set yet during unpickling
            raise AttributeError(name)
        value = getattr(self._stream, name)
        return self._restoring(value) if name == "load_state_dict" else value

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("_"):
            super().__setattr__(name, value)
            return
        setattr(self._stream, name, value)
        self._assigned = self._assigned or get_worker_info() is not None

    def _restoring(self, load: Callable[..., Any]) -> Callable[..., Any]:
        """Return the stream's `load_state_dict`, extended so that no rows are skipped after it."""

        def load_state_dict(*args: Any, **kwargs: Any) -> Any:
            self._cursor.skip_nothing()  # the restored stream continues at its own position
            return load(*args, **kwargs)

        return load_state_dict

    def _open(self, worker: Any) -> tuple[Iterator[Any], bool]:
        """Begin a pass over the stream; return its rows, and whether the stream splits them among workers itself."""
        if worker is None:
            return iter(self._stream), False
        with _watched(worker) as watch:
            rows = iter(self._stream)
            first = list(itertools.islice(rows, 1))  # a generator runs only once a row is requested
        return itertools.chain(first, rows), self._assigned or watch.asked

    def _assign(self, rows: Iterator[Any], part: _Part, selection: Selection) -> Generator[Any, None, tuple[int, int]]:
        """Yield this worker's rows; return how many samples were read, and how many rows were for this node."""
        samples_read = rows_of_node = rows_yielded = 0
        number, ahead, began_after_end = -1, part.ahead, self._place.get().ended
        for number, row in enumerate(rows):
            samples_read += (samples_in(row) or 1) if self._batched else 1
            at = self._place.get()
            if at.ended and rows_yielded % self._batch_size == 0:
                if at.synchronous and not began_after_end and get_worker_info() is not None:
                    raise ConfigError(_WORKERS_CANNOT_END)  # reaches the script only if its loop reads on
                break
            if samples_read <= ahead:
                if time.monotonic() < part.until:
                    selection.leave_row()
                    continue
                _warn_of_slow_stream(samples_read, ahead)
                ahead = 0
            if selection.takes(number, at) or part.everything:
                rows_of_node += 1
                if number // (1 if part.everything else at.nodes) % part.workers == part.number:
                    rows_yielded += 1
                    yield row
            else:
                selection.leave_row()
        else:
            selection.end(number + 1)
        return samples_read, rows_of_node


@dataclass(frozen=True, slots=True)
class _Part:
    """The rows that one worker takes in a pass."""

    number: int
    """Index of the worker among those that share this node's rows."""
    workers: int
    """Number of these workers. The worker takes every `workers`-th of this node's rows, from the `number`-th on."""
    ahead: int
    """Samples to skip at the beginning, as the run has trained on them."""
    until: float
    """Time, by `time.monotonic`, at which the worker stops skipping."""
    everything: bool
    """Whether this node also takes the rows of all other nodes."""


class _Watch:
    """A worker's `WorkerInfo` that records whether it was read."""

    def __init__(self, info: Any) -> None:
        self._info = info
        self.asked = False

    def __getattr__(self, name: str) -> Any:
        self.asked = True
        return getattr(self._info, name)


@contextmanager
def _watched(info: Any) -> Iterator[_Watch]:
    """Watch whether the stream uses `get_worker_info` in the block, which means that it splits its rows itself."""
    watch = _Watch(info)
    undo = Patch.WORKER_INFO.put(torch_worker, "_worker_info", watch)
    try:
        current: Any = get_worker_info()
        watch.asked = current is not watch  # if this torch keeps it elsewhere, assume that the stream calls it
        yield watch
    finally:
        undo()


def _warn_of_slow_stream(read: int, ahead: int) -> None:
    warn(
        f"the run has already trained on the first {ahead} samples of this node's data, but this node skips only the "
        f"first {read} samples, as skipping all {ahead} would take more than {MAX_SKIP_S:.0f} s. Training goes "
        "on, and uses some samples twice"
    )


def samples_in(batch: Any) -> int | None:
    """Return the number of samples in a batch, which is a tensor or any structure of tensors.

    That is the size of the first dimension of the first array in `batch`. Without arrays, it is the length of the
    innermost list. Returns None if there is no list either.
    """
    if isinstance(batch, torch.Tensor | np.ndarray):
        return len(batch) if batch.ndim else None
    parts: Any = ()
    if isinstance(batch, Mapping):
        parts = batch.values()
    elif isinstance(batch, list | tuple):
        parts = batch
    elif hasattr(batch, "__dict__"):
        parts = vars(batch).values()
    for part in parts:
        if (samples := samples_in(part)) is not None:
            return samples
    return len(batch) if isinstance(batch, list) else None

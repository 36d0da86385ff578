"""Split a stream, data that can only be read in order, among the nodes and their DataLoader workers.

Each of the n training nodes takes every n-th row. A node that joins late or restarts first skips the rows on which the
run has already trained. A row is one sample, or a whole batch, whose samples `samples_in` counts.

`Shard` selects the rows. It may run in a loader's worker processes, so it reads the number of nodes and the run's
progress from shared memory (`SharedRunPosition`).
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import IterableDataset, get_worker_info
from torch.utils.data._utils import worker as torch_worker

from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.trainer.warning import warn

POLL_INTERVAL_S = 0.01
"""Longest time between two updates of `SharedRunPosition` while the process that joined the run reads rows. Each step
updates it, too."""

MAX_SKIP_S = 60.0
"""Longest time that a node spends skipping rows on which the run has trained; then it trains on the next row."""

_MAX_WORKERS = 1024
"""Number of a loader's workers that have an entry of their own in `Shard._begun`; further workers share entries."""

_WORKERS_CANNOT_END = (
    "the run has ended, but the loop reads on from node.shard(). With --algorithm allreduce, all nodes must stop after "
    "the same step, which a DataLoader's workers cannot ensure, as they read ahead: write loader = "
    "node.loader(loader), or leave the loop at node.should_stop"
)

_Read = tuple[Callable[[], DataParallelRank | None], Callable[[], int], Callable[[], bool]]
"""The three functions given to `SharedRunPosition`."""


class SharedRunPosition:
    """This node's place among those that train, and the run's progress, in memory shared with DataLoader workers."""

    def __init__(
        self,
        place: Callable[[], DataParallelRank | None],
        samples: Callable[[], int],
        ended: Callable[[], bool] = lambda: False,
        *,
        synchronous: bool = False,
    ) -> None:
        """Create the shared memory, which `update` fills from the given functions.

        place: returns this node's index among the nodes that train, and their number; None if that is not known.
        samples: returns the samples that the run has trained so far.
        ended: returns whether the run stops.
        synchronous: whether all nodes must make the same steps, as with allreduce. `ended` is then read only after a
            step, so that all nodes see the end of the run at the same row.
        """
        self._read: _Read | None = (place, samples, ended)
        self._share(_shared([0, 1, 0, 0, 0, int(synchronous)], torch.int64))  # the fields of `RunPosition`
        self.update()

    def update(self, *, stepped: bool = False) -> None:
        """Update the shared memory; does nothing in a worker process.

        stepped: whether this node has just made a step.
        """
        self._inspect = time.monotonic() + POLL_INTERVAL_S
        if self._read is None or get_worker_info() is not None:
            return
        read_place, read_samples, read_ended = self._read
        place = read_place()
        self._words[2] = read_samples()
        if stepped or not self._words[5]:
            self._words[4] = int(read_ended())
        self._words[0], self._words[1] = (0, 1) if place is None else (place.index, place.count)
        if stepped:
            self._words[3] = 1

    def get(self) -> RunPosition:
        """Return the present values; in the process that joined, update them first if no step has done so lately."""
        if self._read is not None and time.monotonic() >= self._inspect:  # no step has updated it
            self.update()
        return RunPosition(*self._words)

    def _share(self, words: torch.Tensor) -> None:
        """Keep the values in the shared tensor `words`."""
        self._tensor = words
        self._words = memoryview(words.numpy())  # type: ignore[arg-type] # numpy says so from Python 3.12 on
        """The same memory, in a form that is fast to read for each row."""
        self._inspect = 0.0

    def __getstate__(self) -> dict[str, Any]:
        return {"words": self._tensor}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._read = None
        self._share(state["words"])


class RunPosition(NamedTuple):
    """The values in a `SharedRunPosition`."""

    turn: int
    """Index of this node among those that train."""
    nodes: int
    """Number of nodes that train; 1 while it is not known."""
    samples: int
    """Samples on which the run has trained."""
    stepped: int
    """1 once this node has made a step since its script started."""
    ended: int
    """1 when the run stops."""
    synchronous: int
    """1 if all nodes must make the same steps."""


class Shard(IterableDataset[Any]):
    """This node's part of `stream`; for `DataLoader(node.shard(stream), batch_size=64)`.

    Streams of `datasets` and webdataset call `torch.utils.data.get_worker_info()` to split their rows among the
    loader's workers; each worker then keeps this node's part of its rows. Any other stream is read in full by every
    worker, and each row is used by one of them.

    So each row is trained on by one node per pass, with one exception: if a stream splits its rows itself and nodes
    have different numbers of workers, some rows are trained on twice in a pass and some not at all.

    When the run ends, a pass ends after its current batch.

    All other attributes (`set_epoch`, `state_dict`, ...) are those of the stream.
    """

    def __init__(self, stream: Iterable[Any], place: SharedRunPosition, batch_size: int | None = 1) -> None:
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
        self._begun = _shared([0] * _MAX_WORKERS, torch.uint8)
        """For each worker, 1 once it has skipped the rows on which the run had trained when this node joined. Workers
        may be new processes in each pass, so this is in shared memory."""

    def __iter__(self) -> Iterator[Any]:
        self._place.update()
        worker = get_worker_info()
        samples_trained = 0 if self._begun[_entry_of(worker)] else self._place.get().samples
        until = time.monotonic() + MAX_SKIP_S  # later, rows that the run has trained are not skipped any more
        everything = False  # whether this node takes all rows, as there are fewer rows than nodes
        while True:
            rows, assigned = self._open(worker)  # assigned: the stream divides its rows among the workers itself
            parts = worker.num_workers if worker is not None and assigned else 1
            turn = (0, 1) if worker is None or assigned else (worker.id, worker.num_workers)
            ahead = samples_trained // parts
            samples_read, rows_of_node = yield from self._assign(
                rows, _Part(*turn, ahead, until, everything), _entry_of(worker)
            )
            if rows_of_node or not samples_read or self._place.get().ended:
                return
            # No row of this pass was for this node. Frameworks take an empty pass for the end of training, so begin
            # the next one. Either the run had trained on (nearly) all of its rows, or there are fewer rows than nodes.
            everything = not ahead
            samples_trained = ahead % samples_read * parts if ahead >= samples_read else 0

    def __len__(self) -> int:
        """Return the length of this node's part; raises `TypeError` if the stream has no length."""
        self._place.update()
        return max(1, len(self._stream) // self._place.get().nodes)  # type: ignore[arg-type]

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

        def load_state_dict(*given: Any, **named: Any) -> Any:
            self._begun.fill_(1)  # the restored stream continues at its own position, so skip nothing
            return load(*given, **named)

        return load_state_dict

    def _open(self, worker: Any) -> tuple[Iterator[Any], bool]:
        """Begin a pass over the stream; return its rows, and whether the stream splits them among workers itself."""
        if worker is None:
            return iter(self._stream), False
        with _watched(worker) as watch:
            rows = iter(self._stream)
            first = list(itertools.islice(rows, 1))  # a generator runs only once a row is requested
        return itertools.chain(first, rows), self._assigned or watch.asked

    def _assign(self, rows: Iterator[Any], part: _Part, entry: int) -> Generator[Any, None, tuple[int, int]]:
        """Yield this worker's rows; return how many samples were read, and how many rows were for this node.

        entry: this worker's index in `_begun`.
        """
        samples_read = rows_of_node = rows_yielded = 0
        ahead, begun, began_after_end = part.ahead, 0, self._place.get().ended
        for position, row in enumerate(rows):
            samples_read += (samples_in(row) or 1) if self._batched else 1
            index, count, _, stepped, ended, synchronous = self._place.get()
            if ended and rows_yielded % self._batch_size == 0:
                if synchronous and not began_after_end and get_worker_info() is not None:
                    raise ConfigError(_WORKERS_CANNOT_END)  # reaches the script only if its loop reads on
                break
            if samples_read <= ahead:
                if time.monotonic() < part.until:
                    continue
                _warn_of_slow_stream(samples_read, ahead)
                ahead = 0
            if stepped and not begun:
                begun = self._begun[entry] = 1
            if part.everything:
                index, count = 0, 1
            if position % count == index:
                rows_of_node += 1
                if position // count % part.workers == part.number:
                    rows_yielded += 1
                    yield row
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
    torch_worker._worker_info = watch  # type: ignore[assignment]
    try:
        current: Any = get_worker_info()
        watch.asked = current is not watch  # if this torch keeps it elsewhere, assume that the stream calls it
        yield watch
    finally:
        torch_worker._worker_info = info


def _shared(values: Sequence[int], dtype: torch.dtype) -> torch.Tensor:
    """Create a tensor in memory shared with worker processes, writable even under `torch.inference_mode`."""
    with torch.inference_mode(False):
        tensor = torch.tensor(values, dtype=dtype, device="cpu")
        return tensor.share_memory_()  # type: ignore[no-untyped-call, no-any-return]


def _entry_of(worker: Any) -> int:
    """Return the index in `Shard._begun` of a loader's worker. `worker` is None in the process that joined."""
    return 0 if worker is None else worker.id % _MAX_WORKERS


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

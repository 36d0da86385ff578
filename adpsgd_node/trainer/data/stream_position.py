"""Tell readers of streams which rows are this node's, also in the worker processes of a DataLoader.

`core/assignment/lanes.py` explains lanes, gifts and positions. The process that joined the run keeps this node's place
and gifts in shared memory (`SharedStreamPosition`). Each reader notes there how far it has come (`Cursor`), and asks a
`Selection` about each row of a pass.
"""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import get_worker_info

from adpsgd_node.core.assignment.lanes import Lane, LaneReport, lanes_at
from adpsgd_node.model_buffer.header import DataParallelRank, Header
from adpsgd_node.model_buffer.lane_table import LANE_TABLE_BYTES, LaneTable

POLL_INTERVAL_S = 0.01
"""Longest time between updates of `SharedStreamPosition` while the process that joined the run reads rows. Each step
updates it, too."""
REPORT_INTERVAL_S = 0.1
"""Least time between two reports to the daemon."""
MAX_SKIP_S = 60.0
"""Longest time that a node spends skipping rows on which the run has trained; then it trains on the next row."""
MAX_WORKERS = 1024
"""Number of a loader's workers that have an entry of their own in a `Cursor`; further workers share entries."""

_Read = tuple[Callable[[], DataParallelRank | None], Callable[[], int], Callable[[], bool]]
"""The three functions given to `SharedStreamPosition`."""


class StreamPosition(NamedTuple):
    """The values in a `SharedStreamPosition`."""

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
    changes: int
    """Grows whenever `turn`, `nodes` or this node's gifts have changed."""


_WORDS = len(StreamPosition._fields)


class SharedStreamPosition:
    """This node's place among those that train, its gifts, and the run's progress, in memory shared with workers."""

    def __init__(
        self,
        place: Callable[[], DataParallelRank | None],
        samples: Callable[[], int],
        ended: Callable[[], bool] = lambda: False,
        *,
        synchronous: bool = False,
        header: Header | None = None,
    ) -> None:
        """Create the shared memory, which `update` fills from the given functions.

        place: returns this node's index among the nodes that train, and their number; None if that is not known.
        samples: returns the samples that the run has trained so far.
        ended: returns whether the run stops.
        synchronous: whether all nodes must make the same steps, as with allreduce. `ended` is then read only after a
            step, so that all nodes see the end of the run at the same row.
        header: carries the reports to and from other nodes. Without it, this node keeps to its lane.
        """
        self._read: _Read | None = (place, samples, ended)
        self._header = None if synchronous else header
        self._lane = Lane()
        self._cursors: weakref.WeakSet[Cursor] = weakref.WeakSet()
        self._trained: Cursor | None = None
        """The cursor of the stream on which the script trains; it may also read others, for validation."""
        self._moved: set[Cursor] = set()
        """The cursors that had moved at the last report."""
        self._heard, self._report_at = 0, 0.0
        self._share(_shared(np.zeros(_WORDS + LANE_TABLE_BYTES // 8, np.int64)))
        self._words[1], self._words[5] = 1, synchronous
        self.update()

    def update(self, *, stepped: bool = False) -> None:
        """Update the shared memory; does nothing in a worker process.

        stepped: whether this node has just made a step.
        """
        now = time.monotonic()
        self._inspect = now + POLL_INTERVAL_S
        if self._read is None or get_worker_info() is not None:
            return
        read_place, read_samples, read_ended = self._read
        place = read_place() or DataParallelRank(0, 1)
        if self._lane.holds(place.count, now):
            place = DataParallelRank(self._lane.report.index, self._lane.report.count)
        self._words[2] = read_samples()
        if stepped or not self._words[5]:
            self._words[4] = int(read_ended())
        if (place.index, place.count) != (self._words[0], self._words[1]):
            self._words[0], self._words[1] = place.index, place.count
            self._words[6] += 1
        if stepped:
            self._words[3] = 1
            if self._header is not None and now >= self._report_at:
                self._report_at = now + REPORT_INTERVAL_S
                self._report(self._header, place, now)

    def get(self) -> StreamPosition:
        """Return the present values; in the process that joined, update them first if no step has done so lately."""
        if self._read is not None and time.monotonic() >= self._inspect:  # no step has updated it
            self.update()
        return StreamPosition(*self._words)

    def gifts(self) -> LaneReport:
        """Return this node's gifts, with the place for which they hold."""
        while (report := self._gifts.read()) is None and self._gifts.version:
            time.sleep(0)  # the process that joined is just writing them
        return report or LaneReport(0, 0)

    def cursor(self) -> Cursor:
        """Return a cursor for a new reader. It goes on from the trained stream's, as each epoch may have one."""
        cursor = Cursor(self._trained)
        if self._read is not None:
            self._cursors.add(cursor)
        return cursor

    def _report(self, header: Header, place: DataParallelRank, now: float) -> None:
        """Measure the reader, answer a peer's latest report, and give the daemon this node's own."""
        moved = {cursor for cursor in self._cursors if cursor.has_moved()}
        if self._trained not in moved:
            # A stream for validation is read at one go, and so does not move before two reports in a row.
            self._trained = next(iter(moved & self._moved), self._trained)
        self._moved = moved
        if (cursor := self._trained) is None:
            return
        header.stream_parts = cursor.parts
        lane, before = self._lane, self._lane.report.gifts
        lane.place(place.index, place.count)
        lane.read(cursor.head, cursor.taken, now)
        if (version := header.peer_lane.version) != self._heard and (peer := header.peer_lane.read()) is not None:
            self._heard = version
            lane.hear(peer, cursor.round_rows * place.count)
        if lane.report.gifts != before:  # the readers must leave out a gift before its taker hears of it
            self._gifts.write(lane.report)
            self._words[6] += 1
        header.own_lane.write(lane.report)

    def _share(self, words: torch.Tensor) -> None:
        """Keep the values in the shared tensor `words`."""
        self._tensor = words
        self._words = memoryview(words.numpy()[:_WORDS])  # type: ignore[arg-type] # numpy says so from Python 3.12 on
        """The same memory, in a form that is fast to read for each row."""
        self._gifts = LaneTable(words.numpy()[_WORDS:].view(np.uint8))
        self._inspect = 0.0

    def __getstate__(self) -> dict[str, Any]:
        return {"words": self._tensor}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._read = self._trained = None
        self._share(state["words"])


_HEAD, _TAKEN, _PASSES, _LENGTH, _BEGUN, _ROUND, _PARTS, _ENDS, _LAST_LENGTH, _LEFT = range(10)
"""The words of a worker's entry in a `Cursor`: the position up to which it has read, the rows of this node among them,
its complete passes, the rows in the first of these, 1 once it has skipped what the run had trained, `round_rows`,
`parts`, and the three numbers of `RowCount`.
"""


class RowCount(NamedTuple):
    """What the workers of a loader have counted of a stream."""

    passes: int = 0
    """How often this node has read the stream to its end."""
    rows: tuple[int, ...] = ()
    """The rows in each of the stream's `Cursor.parts`, in the latest of these passes."""
    left_to_others: int = 0
    """The rows of all passes that this node has read, but not taken."""


class Cursor:
    """How far a stream is read, by each of a loader's workers. Workers may be new processes in each pass."""

    def __init__(self, earlier: Cursor | None = None) -> None:
        self._tensor = _shared(np.zeros((MAX_WORKERS, _LEFT + 1), np.int64) if earlier is None else earlier._entries)
        self._heads = int(self._entries[:, _HEAD].sum())
        self._decided = _shared(np.array([-1, 0], np.int64))
        """The base seed of the workers that started last, and the samples that they skip."""

    @property
    def _entries(self) -> Any:
        return self._tensor.numpy()

    @property
    def head(self) -> int:
        return int(self._entries[:, _HEAD].max())

    @property
    def taken(self) -> int:
        return int(self._entries[:, _TAKEN].max())

    @property
    def round_rows(self) -> int:
        """The rows of its lane that a node needs for one batch from each worker."""
        return int(self._entries[:, _ROUND].max())

    @property
    def parts(self) -> int:
        """The number of parts into which the stream divides itself, one for each worker; 1 if it does not."""
        return int(self._entries[0, _PARTS])

    def count(self) -> RowCount:
        entries = self._entries[: self.parts or 1].tolist()
        rows = tuple(entry[_LAST_LENGTH] for entry in entries)
        return RowCount(min(entry[_ENDS] for entry in entries), rows, sum(entry[_LEFT] for entry in entries))

    def has_moved(self) -> bool:
        """Return whether a worker has read on since the last call."""
        before, self._heads = self._heads, int(self._entries[:, _HEAD].sum())
        return before != self._heads

    def samples_to_skip(self, trained: int) -> int:
        """Return the samples that the calling reader skips as it begins a pass; 0 if it has read on after a step.

        trained: the samples on which the run has trained. That number grows while a loader's workers start, even by
            this node's own steps. So the first worker decides for all, as a later one would leave out further rows.
        """
        worker = get_worker_info()
        if self._entries[0 if worker is None else worker.id % MAX_WORKERS, _BEGUN]:
            return 0
        if worker is None:
            return trained
        # torch draws a base seed for the workers that it starts together, and adds each worker's id.
        decided, base_seed = self._decided.numpy(), worker.seed - worker.id
        if decided[0] != base_seed:
            decided[1] = trained  # first, as another worker reads it once the seed is there
            decided[0] = base_seed
        return int(decided[1])

    def skip_nothing(self) -> None:
        """Note that the stream is at the right position by itself."""
        self._entries[:, _BEGUN] = 1

    def begin(self, place: SharedStreamPosition, worker: int = 0, round_rows: int = 1, parts: int = 1) -> Selection:
        """Begin a worker's pass over the stream."""
        entry = self._entries[worker % MAX_WORKERS]
        entry[_ROUND], entry[_PARTS] = round_rows, parts
        return Selection(place, memoryview(entry), int(entry[_PASSES] * self._entries[:, _LENGTH].max()))

    def go_to_pass(self, worker: int, number: int) -> None:
        """Set the number of a worker's next pass in the run."""
        self._entries[worker % MAX_WORKERS, _PASSES] = number


class Selection:
    """Selects this node's rows in one pass of one worker."""

    def __init__(self, place: SharedStreamPosition, entry: memoryview, first: int) -> None:
        self.first = first
        """The position of the pass's first row."""
        self._place, self._entry = place, entry
        self._new_from = entry[_HEAD]
        """A pass that follows a `break` repeats positions, whose gifts may be forgotten. Gifts hold from here on."""
        self._lanes: set[int] = set()
        self._until = self._changes = 0
        """`_lanes` holds for the rows below `_until`, and for this value of `StreamPosition.changes`."""

    def takes(self, row: int, at: StreamPosition) -> bool:
        """Return whether the row with this number in the pass is this node's. Ask for the rows in their order."""
        position, entry = self.first + row, self._entry
        if at.stepped:
            entry[_BEGUN] = 1
        if position < self._new_from:
            return row % at.nodes == at.turn
        if row >= self._until or at.changes != self._changes:
            report = self._place.gifts()
            gifts = report.gifts if (report.index, report.count) == (at.turn, at.nodes) else ()
            self._lanes, rows = lanes_at(position, row, at.turn, gifts)
            self._until, self._changes = row + rows, at.changes
        taken = row % at.nodes in self._lanes
        entry[_HEAD] = position + 1
        entry[_TAKEN] += taken
        return taken

    def leave_row(self) -> None:
        """Count a row that another node trains, or has trained."""
        self._entry[_LEFT] += 1

    def end(self, rows: int) -> None:
        """Note that the stream has ended after so many rows."""
        self._entry[_LENGTH] = self._entry[_LENGTH] or rows
        self._entry[_LAST_LENGTH] = rows
        self._entry[_PASSES] += 1
        self._entry[_ENDS] += 1


def _shared(values: Any) -> torch.Tensor:
    """Copy an array to a tensor in memory shared with worker processes, writable even under `torch.inference_mode`."""
    with torch.inference_mode(False):
        return torch.tensor(values, device="cpu").share_memory_()  # type: ignore[no-untyped-call, no-any-return]

"""Pass the samples that a node is to train from its daemon to its trainer, through shared memory.

Samples are named by their *positions* in the run (see `core.assignment.order`). The daemon appends ranges of positions,
and the trainer's loader draws them in order, so the loader never waits for a message. A position stays in the table
until a step has used it, or the trainer has released it.

A trainer that finds the table empty draws *early* from the *reserve*: the positions that the daemon would assign next.
Each field has one writer, so there is no lock.
"""

from __future__ import annotations

import enum

import numpy as np
import numpy.typing as npt

from adpsgd_node.core.assignment.ranges import Ranges
from adpsgd_node.model_buffer.ordering import ordered

ENTRIES = 56
"""Most ranges that the table holds at a time."""
LISTED = 32
"""Most ranges in the reserve, and most ranges in the list of positions that were trained early."""
ASSIGNED_TABLE_BYTES = 2048
_FIRST_ENTRY = 128
"""Byte offset of the ranges. Before them come the daemon's counters and the trainer's, in separate cache lines."""
_WRITTEN, _SUPPLY, _RUN_SEED, _UNTRAINED = 0, 1, 2, 3
"""Indices of the 8-byte words that the daemon writes."""
_DRAWN, _TRAINED, _SIZE, _BATCH, _RELEASED, _GROUP, _PROPOSED_SEED = 8, 9, 10, 11, 12, 13, 14
"""Indices of the 8-byte words that the trainer writes."""

assert _FIRST_ENTRY + 16 * (ENTRIES + 2 * LISTED) <= ASSIGNED_TABLE_BYTES


class Supply(enum.IntEnum):
    """Whether the daemon assigns positions."""

    OPEN = 0
    """The daemon has not decided yet."""
    NONE = 1
    """The daemon assigns no positions. The trainer takes an equal part of the samples, by the number of nodes."""
    FLOWING = 2
    """The daemon assigns positions. If the table and the reserve are used up, other nodes hold all remaining positions,
    and more follow if one of those nodes dies."""
    OVER = 3
    """The daemon has assigned positions, and nothing is left to train in this run."""


class AssignedTable:
    """The table of assigned positions, in `ASSIGNED_TABLE_BYTES` of shared memory. Zeroed memory is an empty table."""

    def __init__(self, memory: npt.NDArray[np.uint8]) -> None:
        self._words = ordered(memoryview(memory[:_FIRST_ENTRY].view(np.uint64)))  # type: ignore[arg-type]
        self._ranges = memoryview(memory[_FIRST_ENTRY : _FIRST_ENTRY + 16 * ENTRIES].view(np.uint64))  # type: ignore[arg-type]
        self._reserve, self._early = memory[_FIRST_ENTRY + 16 * ENTRIES :].view(np.uint64).reshape(2, LISTED, 2)

    # The daemon's side

    def clear(self) -> None:
        """Forget all ranges and counters, but keep `run_seed`. Call this only while no trainer is attached."""
        self._words[_WRITTEN] = self._words[_DRAWN] = self._words[_TRAINED] = 0
        self._words[_SIZE] = self._words[_BATCH] = self._words[_RELEASED] = 0
        self._words[_GROUP] = self._words[_PROPOSED_SEED] = self._words[_UNTRAINED] = 0
        self._words[_SUPPLY] = Supply.OPEN
        self._reserve[:] = self._early[:] = 0

    def append(self, start: int, stop: int) -> None:
        """Add the positions [start, stop) for the trainer.

        The table is a ring, so the caller must ensure that at most `ENTRIES` ranges have positions that are neither
        trained nor released.
        """
        written = self._words[_WRITTEN]
        place = 2 * (written % ENTRIES)
        self._ranges[place], self._ranges[place + 1] = start, stop
        self._words[_WRITTEN] = written + 1  # written last, as it lets the trainer read the range

    @property
    def supply(self) -> Supply:
        """Whether the daemon assigns positions."""
        return Supply(self._words[_SUPPLY])

    @supply.setter
    def supply(self, supply: Supply) -> None:
        self._words[_SUPPLY] = supply

    @property
    def reserve(self) -> Ranges:
        """Positions that the trainer may draw early, before they are assigned. They include those in the table."""
        return _read(self._reserve)

    @reserve.setter
    def reserve(self, positions: Ranges) -> None:
        _write(self._reserve, positions.bridged(LISTED))

    @property
    def untrained(self) -> int:
        """Number of positions up to the run's end that no node has trained.

        0 means that the number is not known, or that this node has enough to train.
        """
        return self._words[_UNTRAINED]

    @untrained.setter
    def untrained(self, samples: int) -> None:
        self._words[_UNTRAINED] = samples

    @property
    def wanted(self) -> tuple[int, int]:
        """The numbers of samples in the trainer's epoch and in one of its steps, as set by `want`.

        0 means that a number is not known, and that the trainer wants no samples at present.
        """
        return self._words[_SIZE], self._words[_BATCH]

    @property
    def group(self) -> int:
        """Size of the groups of consecutive positions that must stay on one node. Each epoch starts a new group."""
        return self._words[_GROUP] or 1

    @property
    def run_seed(self) -> int:
        """The seed of the run's order, encoded by `core.assignment.order_seed`. It changes only from `OPEN_SEED`."""
        return self._words[_RUN_SEED]

    @run_seed.setter
    def run_seed(self, number: int) -> None:
        self._words[_RUN_SEED] = number

    # The trainer's side

    def want(self, size: int, batch: int, group: int = 1) -> None:
        """Ask the daemon for positions in a data set of `size` samples, for steps of `batch` samples; see `group`."""
        self._words[_GROUP] = group  # written first, as the daemon begins once it has read size and batch
        self._words[_BATCH], self._words[_SIZE] = batch, size

    @property
    def proposed_seed(self) -> int:
        """The script's own seed, proposed for a run that has none yet. Encoded like `run_seed`; 0 means no proposal."""
        return self._words[_PROPOSED_SEED]

    @proposed_seed.setter
    def proposed_seed(self, number: int) -> None:
        self._words[_PROPOSED_SEED] = number

    def range(self, index: int) -> tuple[int, int] | None:
        """Return (start, stop) of the range with this `index`, counted from 0; None if it is not appended yet."""
        if index >= self._words[_WRITTEN]:
            return None
        place = 2 * (index % ENTRIES)
        return self._ranges[place], self._ranges[place + 1]

    @property
    def drawn(self) -> int:
        """Number of positions that the trainer's loaders have drawn, minus those that they have put back."""
        return self._words[_DRAWN]

    def draw(self, samples: int) -> None:
        """Count samples that a loader has drawn. A negative number counts samples that it has put back."""
        self._words[_DRAWN] += samples

    @property
    def trained(self) -> int:
        """Number of positions that the trainer's steps have used."""
        return self._words[_TRAINED]

    def use(self, samples: int) -> None:
        """Count `samples` further samples as trained, but never more than were drawn."""
        trained, drawn = self._words[_TRAINED] + samples, self._words[_DRAWN]
        self._words[_TRAINED] = trained if trained < drawn else drawn

    @property
    def trained_early(self) -> Ranges:
        """Positions that steps have used before they were assigned. Those that have left the reserve may be missing."""
        return _read(self._early)

    @trained_early.setter
    def trained_early(self, positions: Ranges) -> None:
        _write(self._early, positions.lowest(LISTED))

    @property
    def released(self) -> int:
        """Number of positions that the trainer has handed back to the daemon, for other nodes."""
        return self._words[_RELEASED]

    def release(self, samples: int) -> None:
        """Hand back the first `samples` positions that are not trained."""
        self._words[_RELEASED] += samples


def _read(rows: npt.NDArray[np.uint64]) -> Ranges:
    """Return the ranges stored in `rows`, of shape (LISTED, 2). Unused rows are zeros."""
    return Ranges.of((start, stop) for start, stop in rows.copy().tolist() if stop)


def _write(rows: npt.NDArray[np.uint64], positions: Ranges) -> None:
    """Replace all ranges in `rows` by one copy operation.

    So the other process hardly ever reads a mix of old and new ranges, which could cost samples.
    """
    rows[:] = np.array(positions.spans + ((0, 0),) * (LISTED - len(positions.spans)), np.uint64)

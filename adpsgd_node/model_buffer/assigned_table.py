"""Pass the positions that a node is to train from its daemon to its trainer, in memory that both have.

The daemon appends ranges of positions, and the trainer draws them in order, so its loader never waits for a message. A
position stays in the table until a step has used it, or the trainer has released it. A trainer that finds the table
empty draws *early*, from the *reserve*: the positions that the daemon would assign next. Each field has one writer.
"""

from __future__ import annotations

import enum

import numpy as np
import numpy.typing as npt

from adpsgd_node.core.assignment.ranges import Ranges

ENTRIES = 56
"""Ranges that the table holds at a time."""
LISTED = 32
"""Ranges in the reserve, and in the list of what was trained early."""
ASSIGNED_TABLE_BYTES = 2048
_FIRST_ENTRY = 128
"""Offset of the ranges in bytes; before them stand the counters of daemon and trainer, each in its cache line."""
_WRITTEN, _SUPPLY, _RUN_SEED, _UNTRAINED = 0, 1, 2, 3
_DRAWN, _TRAINED, _SIZE, _BATCH, _RELEASED, _GROUP, _PROPOSED_SEED = 8, 9, 10, 11, 12, 13, 14

assert _FIRST_ENTRY + 16 * (ENTRIES + 2 * LISTED) <= ASSIGNED_TABLE_BYTES


class Supply(enum.IntEnum):
    """Whether the daemon assigns positions."""

    OPEN = 0
    """This is not decided yet."""
    NONE = 1
    """It does not: the trainer chooses its samples by the number of nodes."""
    FLOWING = 2
    """It does. If table and reserve are used up, other nodes hold all that is left; more follows if one dies."""
    OVER = 3
    """It did, and nothing is left to train in this run."""


class AssignedTable:
    """The table in `ASSIGNED_TABLE_BYTES` of shared memory. All zeros are an empty one."""

    def __init__(self, memory: npt.NDArray[np.uint8]) -> None:
        self._words = memoryview(memory[:_FIRST_ENTRY].view(np.uint64))  # type: ignore[arg-type]
        self._ranges = memoryview(memory[_FIRST_ENTRY : _FIRST_ENTRY + 16 * ENTRIES].view(np.uint64))  # type: ignore[arg-type]
        self._reserve, self._early = memory[_FIRST_ENTRY + 16 * ENTRIES :].view(np.uint64).reshape(2, LISTED, 2)

    # The daemon's side

    def clear(self) -> None:
        """Forget all ranges and counters. Only while no trainer is attached."""
        self._words[_WRITTEN] = self._words[_DRAWN] = self._words[_TRAINED] = 0
        self._words[_SIZE] = self._words[_BATCH] = self._words[_RELEASED] = 0
        self._words[_GROUP] = self._words[_PROPOSED_SEED] = self._words[_UNTRAINED] = 0
        self._words[_SUPPLY] = Supply.OPEN
        self._reserve[:] = self._early[:] = 0

    def append(self, start: int, stop: int) -> None:
        """Add the positions from `start` to `stop` for the trainer. At most `ENTRIES` ranges may have unused ones."""
        written = self._words[_WRITTEN]
        place = 2 * (written % ENTRIES)
        self._ranges[place], self._ranges[place + 1] = start, stop
        self._words[_WRITTEN] = written + 1  # last: from here on the trainer may read them

    @property
    def supply(self) -> Supply:
        """Whether the daemon assigns positions."""
        return Supply(self._words[_SUPPLY])

    @supply.setter
    def supply(self, supply: Supply) -> None:
        self._words[_SUPPLY] = supply

    @property
    def reserve(self) -> Ranges:
        """Positions that the trainer may draw early. Those in the table are among them."""
        return _read(self._reserve)

    @reserve.setter
    def reserve(self, positions: Ranges) -> None:
        _write(self._reserve, positions.bridged(LISTED))

    @property
    def untrained(self) -> int:
        """Positions up to the run's end that no node has trained; 0: not known, or this node has enough to train."""
        return self._words[_UNTRAINED]

    @untrained.setter
    def untrained(self, samples: int) -> None:
        self._words[_UNTRAINED] = samples

    @property
    def wanted(self) -> tuple[int, int]:
        """Samples in an epoch of the trainer, and in one of its steps; 0: not known, and it wants none for now."""
        return self._words[_SIZE], self._words[_BATCH]

    @property
    def group(self) -> int:
        """Number of consecutive positions that must stay on one node, counted from the beginning of each epoch."""
        return self._words[_GROUP] or 1

    @property
    def run_seed(self) -> int:
        """The seed of the run's order, as `core.assignment.order_seed` encodes it. It changes only while it is open."""
        return self._words[_RUN_SEED]

    @run_seed.setter
    def run_seed(self, number: int) -> None:
        self._words[_RUN_SEED] = number

    # The trainer's side

    def want(self, size: int, batch: int, group: int = 1) -> None:
        """Ask the daemon for positions: of a data set of `size` samples, for steps of `batch` samples; see `group`."""
        self._words[_GROUP] = group  # first: the daemon begins as soon as it has read both of the others
        self._words[_BATCH], self._words[_SIZE] = batch, size

    @property
    def proposed_seed(self) -> int:
        """The script's own seed, encoded as `run_seed`, for a run whose seed is open; 0: it has not named one."""
        return self._words[_PROPOSED_SEED]

    @proposed_seed.setter
    def proposed_seed(self, number: int) -> None:
        self._words[_PROPOSED_SEED] = number

    def range(self, index: int) -> tuple[int, int] | None:
        """Return (start, stop) of the range that was appended as number `index`, from 0; None: it is not there yet."""
        if index >= self._words[_WRITTEN]:
            return None
        place = 2 * (index % ENTRIES)
        return self._ranges[place], self._ranges[place + 1]

    @property
    def drawn(self) -> int:
        """Positions that the trainer's loaders have drawn, without those that they have put back."""
        return self._words[_DRAWN]

    def draw(self, samples: int) -> None:
        """Count samples that a loader has drawn; a negative number: that it has put back."""
        self._words[_DRAWN] += samples

    @property
    def trained(self) -> int:
        """Positions that the trainer's steps have used."""
        return self._words[_TRAINED]

    def use(self, samples: int) -> None:
        """Count drawn samples as trained."""
        self._words[_TRAINED] = min(self.trained + samples, self.drawn)

    @property
    def trained_early(self) -> Ranges:
        """Positions that steps have used before they were assigned; those that have left the reserve may be missing."""
        return _read(self._early)

    @trained_early.setter
    def trained_early(self, positions: Ranges) -> None:
        _write(self._early, positions.lowest(LISTED))

    @property
    def released(self) -> int:
        """Positions that the trainer has handed back to the daemon, for other nodes."""
        return self._words[_RELEASED]

    def release(self, samples: int) -> None:
        """Hand back the first `samples` positions that are not trained."""
        self._words[_RELEASED] += samples


def _read(rows: npt.NDArray[np.uint64]) -> Ranges:
    """Return the ranges in (LISTED, 2) words."""
    return Ranges.of((start, stop) for start, stop in rows.copy().tolist() if stop)


def _write(rows: npt.NDArray[np.uint64], positions: Ranges) -> None:
    """Replace the ranges in one copy, so that the other process hardly ever reads a mix: it could cost samples."""
    rows[:] = np.array(positions.spans + ((0, 0),) * (LISTED - len(positions.spans)), np.uint64)

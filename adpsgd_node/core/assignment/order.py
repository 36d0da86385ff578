"""Shuffle the samples of each pass (epoch): in the same order on every node, and in another order in each pass.

The order is computed from a key with integer arithmetic alone. Unlike the order from a random generator, it therefore
cannot depend on the machine or on the version of a library.

A data set of up to `TABLE_SIZE` samples is sorted by a hash. For a larger data set no table is stored. Instead, a
bijection of the numbers below a power of two is applied to each position, and applied again while the result lies
beyond the data set (cycle walking: Black and Rogaway 2002, "Ciphers with arbitrary finite domains").
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from adpsgd_node.core.assignment.ranges import Ranges
from adpsgd_node.recent import RecentDict

TABLE_SIZE = 1 << 20
"""Largest data set whose order is kept as a table, of 8 bytes a sample."""
BLOCK = 1 << 15
"""Positions that are computed at a time, so that the arithmetic stays in the processor's cache."""
ROUNDS = 6
"""Rounds of the bijection. With four, neighbors in the data set met in a batch slightly more often than by chance."""
KEPT_PASSES = 2
"""Number of passes whose order is cached. A loader's workers begin a pass before the pass before it has ended."""

_MASK = (1 << 64) - 1
_GOLDEN, _FIRST, _SECOND = 0x9E3779B97F4A7C15, 0xBF58476D1CE4E5B9, 0x94D049BB133111EB
"""The constants of SplitMix64 (Steele, Lea and Flood 2014, "Fast splittable pseudorandom number generators")."""

Numbers = NDArray[np.int64]


class Permutation:
    """The shuffled order of one pass over `size` samples."""

    def __init__(self, size: int, key: int) -> None:
        """Prepare the order that `key` selects. The key may be any integer, and another key gives another order."""
        self.size = size
        key = _mixed(key & _MASK)
        self._table = _sorted_by_hash(size, key) if size <= TABLE_SIZE else None
        self._bits = max(2, (size - 1).bit_length())
        self._rounds = [(_mixed(key + 2 * r + 1) | 1, _mixed(key + 2 * r + 2)) for r in range(ROUNDS)]

    def at(self, start: int, stop: int) -> Numbers:
        """Return the data set indices of the samples at the positions [start, stop) of the pass."""
        if not 0 <= start <= stop <= self.size:
            raise IndexError(f"positions {start} to {stop} of a pass over {self.size} samples")
        if self._table is not None:
            return self._table[start:stop]
        numbers = np.empty(stop - start, np.int64)
        for first in range(start, stop, BLOCK):
            last = min(stop, first + BLOCK)
            numbers[first - start : last - start] = self._walk(np.arange(first, last, dtype=np.uint64))
        return numbers

    def _walk(self, numbers: NDArray[np.uint64]) -> NDArray[np.uint64]:
        """Apply the bijection to each number, in place, until the result is an index of the data set."""
        size = np.uint64(self.size)
        self._permute(numbers)
        beyond = np.flatnonzero(numbers >= size)
        while beyond.size:
            again = numbers[beyond]
            self._permute(again)
            numbers[beyond] = again
            beyond = beyond[again >= size]
        return numbers

    def _permute(self, numbers: NDArray[np.uint64]) -> None:
        """Permute the numbers below 2**bits, in place. This is a bijection, as each of its operations can be undone."""
        mask = np.uint64((1 << self._bits) - 1)
        shift = np.uint64((self._bits + 1) // 2)
        for odd, offset in self._rounds:
            numbers *= np.uint64(odd)
            numbers += np.uint64(offset)
            numbers &= mask
            numbers ^= numbers >> shift


class EpochPermutations:
    """The order of the samples in all passes of a run over one data set.

    Positions of the run count on from pass to pass: position p is position p % size of pass p // size.
    """

    def __init__(self, size: int, seed: int) -> None:
        """Prepare the orders of a data set of `size` samples.

        seed: must be equal on all nodes, so it is derived from what they all know, such as the run's name.
        """
        self.size = size
        self._seed = _mixed(seed & _MASK)
        self._orders: RecentDict[int, Permutation] = RecentDict(KEPT_PASSES)

    def samples(self, positions: Ranges) -> Numbers:
        """Return the data set indices of the samples at these positions of the run."""
        parts = []
        for start, stop in positions.spans:
            while start < stop:
                number, first = divmod(start, self.size)
                last = min(self.size, first + stop - start)
                parts.append(self._order(number).at(first, last))
                start += last - first
        return np.concatenate(parts) if parts else np.empty(0, np.int64)

    def _order(self, number: int) -> Permutation:
        """Return the order of the pass with this number, and keep it for the next call."""
        order = self._orders[number] = self._orders.get(number) or Permutation(self.size, self._seed + number)
        return order


def _sorted_by_hash(size: int, key: int) -> Numbers:
    """Return the numbers below `size`, sorted by their SplitMix64 hashes.

    No two hashes are equal, so the order does not depend on the sorting algorithm.
    """
    hashes = np.arange(1, size + 1, dtype=np.uint64)
    hashes *= np.uint64(_GOLDEN)
    hashes += np.uint64(key)
    for factor, shift in ((_FIRST, 30), (_SECOND, 27)):
        hashes ^= hashes >> np.uint64(shift)
        hashes *= np.uint64(factor)
    hashes ^= hashes >> np.uint64(31)
    return np.argsort(hashes).astype(np.int64, copy=False)


def _mixed(number: int) -> int:
    """Return the SplitMix64 hash of a number."""
    number = (number + _GOLDEN) & _MASK
    number = (number ^ (number >> 30)) * _FIRST & _MASK
    number = (number ^ (number >> 27)) * _SECOND & _MASK
    return number ^ (number >> 31)

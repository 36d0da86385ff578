"""Store sets of sample positions as ranges, so that millions of samples cost no more than a few."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import pairwise

Span = tuple[int, int]
"""The half-open range of positions [start, stop)."""


@dataclass(frozen=True, slots=True)
class Ranges:
    """An immutable set of positions (integers), with the operators `|`, `&` and `-` of a set."""

    spans: tuple[Span, ...] = ()
    """The ranges in ascending order. None is empty, and no two overlap or touch; `of` establishes that."""

    @classmethod
    def of(cls, spans: Iterable[Span]) -> Ranges:
        """Return the union of the spans, which may be unsorted, empty or overlapping."""
        merged: list[Span] = []
        for start, stop in sorted(spans):
            if merged and start <= merged[-1][1]:
                if stop > merged[-1][1]:
                    merged[-1] = merged[-1][0], stop
            elif start < stop:
                merged.append((start, stop))
        return cls(tuple(merged))

    @property
    def total(self) -> int:
        """Number of positions."""
        return sum([stop - start for start, stop in self.spans])

    def __bool__(self) -> bool:
        return bool(self.spans)

    def __str__(self) -> str:
        return " ".join(f"{start}-{stop}" for start, stop in self.spans) or "nothing"

    def __or__(self, other: Ranges) -> Ranges:
        if not other.spans:
            return self
        return Ranges.of(self.spans + other.spans) if self.spans else other

    def __and__(self, other: Ranges) -> Ranges:
        mine, theirs = self.spans, other.spans
        if not mine or not theirs or mine[-1][1] <= theirs[0][0] or theirs[-1][1] <= mine[0][0]:
            return EMPTY
        found: list[Span] = []
        i = j = 0
        while i < len(mine) and j < len(theirs):
            start, stop = max(mine[i][0], theirs[j][0]), min(mine[i][1], theirs[j][1])
            if start < stop:
                found.append((start, stop))
            if mine[i][1] < theirs[j][1]:
                i += 1
            else:
                j += 1
        return Ranges(tuple(found))

    def __sub__(self, other: Ranges) -> Ranges:
        if not self & other:
            return self
        left: list[Span] = []
        theirs = other.spans
        j = 0
        for start, stop in self.spans:
            while j < len(theirs) and theirs[j][1] <= start:
                j += 1
            k = j
            while k < len(theirs) and theirs[k][0] < stop:
                if start < theirs[k][0]:
                    left.append((start, theirs[k][0]))
                start = max(start, theirs[k][1])
                k += 1
            if start < stop:
                left.append((start, stop))
        return Ranges(tuple(left))

    def first(self, count: int) -> Ranges:
        """Return the `count` lowest positions, or all if there are fewer."""
        taken: list[Span] = []
        for start, stop in self.spans:
            if count <= 0:
                break
            taken.append((start, min(stop, start + count)))
            count -= stop - start
        return Ranges(tuple(taken))

    def last(self, count: int) -> Ranges:
        """Return the `count` highest positions, or all if there are fewer."""
        return self - self.first(self.total - count)

    def lowest(self, limit: int) -> Ranges:
        """Return the `limit` lowest ranges. Unlike `first`, this counts ranges and not positions."""
        return self if len(self.spans) <= limit else Ranges(self.spans[:limit])

    def bridged(self, limit: int) -> Ranges:
        """Return the smallest superset that has at most `limit` ranges, by filling the narrowest gaps."""
        if len(self.spans) <= limit:
            return self
        gaps = sorted(range(1, len(self.spans)), key=lambda i: self.spans[i - 1][1] - self.spans[i][0])
        cuts = [0, *sorted(gaps[: limit - 1]), len(self.spans)]
        return Ranges(tuple((self.spans[a][0], self.spans[b - 1][1]) for a, b in pairwise(cuts) if a < b))


EMPTY = Ranges()


def pop_first(queue: deque[Span], count: int) -> Ranges:
    """Remove the first `count` positions from a queue of spans, and return them. The queue must have that many."""
    removed = []
    while count:
        start, stop = queue.popleft()
        if stop - start > count:
            queue.appendleft((start + count, stop))
            stop = start + count
        removed.append((start, stop))
        count -= stop - start
    return Ranges.of(removed)

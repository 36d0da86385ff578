"""Connect members by their positions among the sorted names: complete graph, ring, exponential graph, hypercube."""

from __future__ import annotations

from abc import abstractmethod
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence

from adpsgd_node.core.topology.contract import Topology


class IndexedTopology(Topology):
    """A topology that depends only on each member's position among the sorted names."""

    def neighbors(self, names: Sequence[str], own: str) -> tuple[str, ...]:
        index = bisect_left(names, own)
        found = index < len(names) and names[index] == own
        assert found, f"{own!r} is not among the sorted live names {list(names)}"
        return tuple(names[other] for other in sorted(set(self.adjacent(index, len(names))) - {index}))

    @abstractmethod
    def adjacent(self, index: int, count: int) -> Iterable[int]:
        """Return the positions next to `index` among `count` members. Duplicates and `index` itself are ignored."""


class Complete(IndexedTopology):
    """Each member has all others as neighbors."""

    name = "complete"

    def adjacent(self, index: int, count: int) -> Iterable[int]:  # noqa: ARG002
        return range(count)


class Ring(IndexedTopology):
    """Each member has the one before and the one after it as neighbors."""

    name = "ring"

    def adjacent(self, index: int, count: int) -> Iterable[int]:
        return ((index - 1) % count, (index + 1) % count)


def exponential_hops(count: int) -> Iterator[int]:
    """Yield the hops {1} U {2^i + 1, i >= 1} below `count`.

    The AD-PSGD paper writes "2^i + 1 hops". With i = 0 that would be 2, the only even hop, which the paper's own
    bipartite setting forbids. Hop 1 replaces it, so every such graph contains the ring.
    """
    if count > 1:
        yield 1
    power = 2
    while power + 1 < count:
        yield power + 1
        power *= 2


class Exponential(IndexedTopology):
    """Each member has as neighbors those that are 1, 3, 5, 9, 17, ... places away, in both directions."""

    name = "exponential"

    def adjacent(self, index: int, count: int) -> Iterable[int]:
        for hop in exponential_hops(count):
            yield (index + hop) % count
            yield (index - hop) % count


class Hypercube(IndexedTopology):
    """Each member has as neighbors those whose position differs from its own in exactly one bit.

    If the number of members is not a power of two, the missing positions are left out. The rest is connected: clearing
    a bit only makes a position smaller, so the path from i to j over `i & j` exists. It has as many hops as i and j
    differ in bits, so the diameter is at most ceil(log2(count)). A member alone in its half of the cube has few
    neighbors.
    """

    name = "hypercube"

    def adjacent(self, index: int, count: int) -> Iterable[int]:
        bit = 1
        while bit < count:
            if index ^ bit < count:
                yield index ^ bit
            bit <<= 1

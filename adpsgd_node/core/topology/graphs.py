"""Implement the topologies that the user can choose by name (`topology_named`).

The complete graph, the ring, the exponential graph and the hypercube connect members by their positions among the
sorted names. `Custom` uses a list of edges that the user has written.

`split` divides the members of a graph into a side that starts exchanges and a side that answers them, so that every
edge connects the two sides.
"""

from __future__ import annotations

from abc import abstractmethod
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from adpsgd_node.core.topology.contract import Topology
from adpsgd_node.errors import ConfigError
from adpsgd_node.ids import valid_name

MAX_EDGES = 65536
"""Maximum number of edges in a list."""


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


class Custom(Topology):
    """A graph given as `a:b,b:c`: undirected edges between node names.

    If a listed member is not live, its neighbors become neighbors of each other. So the graph of the live members stays
    connected whichever members die, is the same on every node, and is the listed one if all are live.
    """

    name = "custom"

    def __init__(self, edges: str) -> None:
        self._adjacent = _parse(edges)
        _require_connected(self._adjacent)

    @property
    def names(self) -> tuple[str, ...]:
        """All names in the list, sorted."""
        return tuple(sorted(self._adjacent))

    def placed(self, names: Sequence[str]) -> tuple[str, ...]:
        return tuple(name for name in names if name in self._adjacent)

    def neighbors(self, names: Sequence[str], own: str) -> tuple[str, ...]:
        if own not in self._adjacent:
            raise ConfigError(
                f"this node's name {own!r} is not in --edges, which names {', '.join(self.names)}: start this node "
                f"with one of these names, such as --name {self.names[0]}. To add a node to the run, start all nodes "
                f"with one more pair in --edges, such as {self.names[0]}:{own}."
            )
        live = set(names)
        seen = {own}
        frontier = [own]
        found = set()
        while frontier:
            for other in self._adjacent[frontier.pop()] - seen:
                seen.add(other)
                if other in live:
                    found.add(other)
                else:  # its neighbors take its place
                    frontier.append(other)
        return tuple(sorted(found))


def _parse(edges: str) -> Mapping[str, frozenset[str]]:
    """Return the neighbors of each name in a list of edges. Raises `ConfigError` if the list is not valid."""
    adjacent: dict[str, set[str]] = {}
    pairs = [pair.strip() for pair in edges.replace("\n", ",").split(",") if pair.strip()]
    if not pairs:
        raise ConfigError("--edges is empty: write the pairs of nodes that average their models, such as a:b,b:c.")
    if len(pairs) > MAX_EDGES:
        raise ConfigError(
            f"--edges has {len(pairs)} pairs of nodes, more than the {MAX_EDGES} that are allowed: use a --topology "
            "without --edges, such as ring."
        )
    for pair in pairs:
        ends = [end.strip() for end in pair.split(":")]
        if len(ends) != 2 or not all(valid_name(end) for end in ends):
            raise ConfigError(
                f"{pair!r} in --edges is not a pair of nodes: write two node names with a colon between them, such as "
                "a:b."
            )
        first, second = ends
        if first == second:
            raise ConfigError(f"the pair {pair!r} in --edges connects {first!r} with itself: remove this pair.")
        adjacent.setdefault(first, set()).add(second)
        adjacent.setdefault(second, set()).add(first)
    return {name: frozenset(others) for name, others in adjacent.items()}


def _require_connected(adjacent: Mapping[str, frozenset[str]]) -> None:
    """Raise `ConfigError` unless the edges, which are undirected, connect all nodes."""
    start = min(adjacent)
    seen = {start}
    frontier = [start]
    while frontier:
        new = adjacent[frontier.pop()] - seen
        seen |= new
        frontier.extend(new)
    apart = sorted(set(adjacent) - seen)
    if apart:
        raise ConfigError(
            f"the pairs in --edges do not connect all nodes: what {start!r} learns never reaches "
            f"{', '.join(map(repr, apart))}; add a pair such as {start}:{apart[0]} to --edges."
        )


_PLACED: dict[str, type[Complete | Exponential | Hypercube | Ring]] = {
    kind.name: kind for kind in (Complete, Exponential, Hypercube, Ring)
}

TOPOLOGIES: tuple[str, ...] = (*_PLACED, Custom.name)
"""The names that `topology_named` accepts."""


def topology_named(name: str, edges: str | None = None) -> Topology:
    """Return the topology called `name`. edges: for `custom` only, written as `a:b,b:c`.

    Raises `ConfigError`, which names the known topologies, or says what is wrong with the edges.
    """
    if name == Custom.name:
        if not edges:
            raise ConfigError(
                "the custom topology needs --edges: write the pairs of nodes that average their models, such as "
                "a:b,b:c."
            )
        return Custom(edges)
    if name not in _PLACED:
        raise ConfigError(f"unknown topology {name!r}: choose one of {', '.join(TOPOLOGIES)}.")
    if edges:
        raise ConfigError(f"the {name} topology takes no --edges: leave --edges out, or choose --topology custom.")
    return _PLACED[name]()


@dataclass(frozen=True, slots=True)
class Split:
    """The two sides of a graph. If it has none, an odd cycle shows why."""

    active: frozenset[str]
    """Members that start exchanges; empty if there are no two sides."""
    odd_cycle: tuple[str, ...]
    """An odd number of members, each connected to the next and the last to the first; empty if there are two sides."""


def split(topology: Topology, names: Sequence[str]) -> Split:
    """Color the graph over the sorted `names` with two colors by a breadth-first search.

    The larger side starts the exchanges, as a member can answer several at a time but start only one. Of two equal
    sides, the one with the first name does. So all nodes that know the same members find the same sides. A graph has
    two sides if and only if it has no cycle of odd length.
    """
    parents: dict[str, str] = {}
    sides: tuple[set[str], set[str]] = (set(), set())
    for start in names:  # if the graph is connected, one start is enough
        if start in sides[0] or start in sides[1]:
            continue
        own, other = 0, 1
        sides[own].add(start)
        frontier = [start]
        while frontier:
            following: list[str] = []
            for name in frontier:
                for neighbor in topology.neighbors(names, name):
                    if neighbor in sides[own]:
                        return Split(frozenset(), _cycle(parents, name, neighbor))
                    if neighbor not in sides[other]:
                        sides[other].add(neighbor)
                        parents[neighbor] = name
                        following.append(neighbor)
            frontier = following
            own, other = other, own
    return Split(frozenset(sides[1] if len(sides[1]) > len(sides[0]) else sides[0]), ())


def _cycle(parents: dict[str, str], one: str, other: str) -> tuple[str, ...]:
    """Return the cycle through two neighbors of the same color, which lie at the same depth of the search tree."""
    there, back = [one], [other]
    while there[-1] != back[-1]:
        there.append(parents[there[-1]])
        back.append(parents[back[-1]])
    return (*there, *reversed(back[:-1]))

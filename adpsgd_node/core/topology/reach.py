"""Find the members with which a node can agree if some can call but not be called: two of these need a relay."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from adpsgd_node.core.topology.contract import Topology
from adpsgd_node.core.topology.graphs import Complete


@dataclass(frozen=True, slots=True)
class Reach:
    """The topology around one node, without the edges over which neither side can call the other."""

    neighbors: tuple[str, ...]
    """Sorted. Each can call this node, or can be called by it."""
    diameter_bound: int
    """No two connected members are farther apart than this many hops."""
    cut_off: tuple[str, ...]
    """Members that cannot be reached over the remaining edges, sorted."""


def reach(
    topology: Topology, names: Sequence[str], own: str, outbound_only: Collection[str], *, relayed: bool = False
) -> Reach:
    """Return what `own` can reach in `topology` over the sorted `names`.

    outbound_only: members that can call, but cannot be called. relayed: whether they can call each other through
    a relay. In `complete` they only do so if nobody else has the model: all have the same neighbors that can be called,
    and a relayed exchange takes twice the bandwidth of one with such a neighbor.
    """
    uncallable = set(outbound_only).intersection(names)
    if isinstance(topology, Complete) and len(uncallable) < len(names):
        relayed = False
    if len(uncallable) < 2 or relayed:  # all edges work
        return Reach(topology.neighbors(names, own), diameter_bound(topology, names, own), ())

    def passable(name: str) -> list[str]:
        """Return the neighbors of `name` with which it can exchange, as one of the two can call the other."""
        neighbors = topology.neighbors(names, name)
        if name not in uncallable:
            return list(neighbors)
        return [other for other in neighbors if other not in uncallable]

    seen, frontier, hops = {own}, [own], 0
    while frontier and len(seen) < len(names):
        following: list[str] = []
        for name in frontier:
            fresh = [other for other in passable(name) if other not in seen]
            seen.update(fresh)
            following += fresh
            if len(seen) == len(names):
                break
        hops += bool(following)
        frontier = following
    cut_off = tuple(name for name in names if name not in seen)
    return Reach(tuple(passable(own)), min(2 * hops, max(0, len(names) - 1)), cut_off)


def diameter_bound(topology: Topology, names: Sequence[str], own: str) -> int:
    """Return an upper bound of the diameter: twice the hops to the member farthest from `own`. One search is enough."""
    return min(2 * _eccentricity(topology, names, own), max(0, len(names) - 1))


def _eccentricity(topology: Topology, names: Sequence[str], start: str) -> int:
    """Return the number of hops from `start` to the member farthest from it."""
    seen = {start}
    frontier = [start]
    hops = 0
    while len(seen) < len(names):
        frontier = [other for name in frontier for other in topology.neighbors(names, name) if other not in seen]
        assert frontier, f"the {topology.name} topology of {len(names)} members is not connected"
        seen.update(frontier)
        hops += 1
    return hops

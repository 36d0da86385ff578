"""Decide which nodes take part in an algorithm with a fixed set of nodes, and assign their ranks.

Ranks follow the order of names. Of the nodes that are ready, the one whose name sorts first decides, once all others
have applied to it. So all of them are alive, have initial parameters, and know each other. A node that comes later
cannot take part.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from adpsgd_node.core.membership.member import CONSENSUS_PHASES, Member, Phase
from adpsgd_node.ids import NodeId

MAX_WORLD = 1024
"""Maximum number of nodes that take part. Each of them connects to all others."""


@dataclass(frozen=True, slots=True)
class World:
    """The nodes that take part, in order of rank."""

    members: tuple[NodeId, ...]

    def rank_of(self, node: NodeId) -> int | None:
        """Return the rank of a node; None if it does not take part."""
        return self.members.index(node) if node in self.members else None

    def __str__(self) -> str:
        return ", ".join(node.name for node in self.members)


class WorldFormation:
    """Collects the nodes that want to take part until the set is decided. Each node has one."""

    def __init__(self, own: NodeId, size: int) -> None:
        self.world: World | None = None
        """The decided set of nodes, which never changes; None until then."""
        self._own = own
        self._size = size
        self._applicants: set[NodeId] = set()

    def apply(self, node: NodeId) -> None:
        """Record that a node wants to take part. At most `MAX_WORLD` nodes are remembered."""
        if len(self._applicants) < MAX_WORLD:
            self._applicants.add(node)

    def decide(self, ready_nodes: Iterable[NodeId]) -> World | None:
        """Return the decided set of nodes; None while it is not decided.

        ready_nodes: as `ready` returns them, this node included. Only the node whose name sorts first decides, once all
        others have applied. The others hear of the result and call `enter`.
        """
        if self.world is None:
            first = sorted(ready_nodes)[: self._size]
            if len(first) == self._size and first[0] == self._own and self._applicants.issuperset(first[1:]):
                self.world = World(tuple(first))
        return self.world

    def enter(self, world: World) -> bool:
        """Accept the set that another node has decided. Returns False if this node is not in it."""
        if world.rank_of(self._own) is None or len(world.members) != self._size:
            return False
        self.world = world
        return True

    def first_other(self, ready_nodes: Iterable[NodeId]) -> NodeId | None:
        """Return the node to ask for the decided set: the first by name, except this node; None if there is no other.

        That node decides. If this node is the first by name and would decide itself, that node still knows whether
        another set was decided before.
        """
        return min((node for node in ready_nodes if node != self._own), default=None)


def ready(members: Iterable[Member]) -> list[NodeId]:
    """Return the live members that have initial parameters and have not finished."""
    return [member.id for member in members if member.live and member.phase is Phase.TRAINING]


def absent(world: World, members: Iterable[Member]) -> tuple[list[NodeId], list[NodeId]]:
    """Return the nodes of `world` that are gone or restarted, and those that are alive but make no more steps."""
    live = {member.id: member for member in members if member.live}
    lost = [node for node in world.members if node not in live]
    stopped = [node for node in world.members if node in live and live[node].phase in CONSENSUS_PHASES]
    return lost, stopped

"""Keep the latest reservation of each node, and compute from them which positions are owned, trained or held twice.

A *reservation* is what a node says about itself: the samples that it holds and has trained, as positions in the run,
and its speed. Reservations spread by gossip, so they may be late or missing.
"""

from __future__ import annotations

import itertools
import random
from collections import OrderedDict
from dataclasses import replace

from adpsgd_node.core.assignment.message import Reservation
from adpsgd_node.core.assignment.ranges import Ranges, Span
from adpsgd_node.ids import NodeId
from adpsgd_node.recent import RecentDict

MAX_RESERVATIONS = 8192
"""Most nodes whose reservations are kept, dead nodes included. The least recently changed is forgotten first."""
RESERVATIONS_PER_S = 32
"""Approximate number of reservations that reach a node in a second, however large the run is."""


class Reservations:
    """The reservations that one node (`owner`) has heard, including its own, and which nodes are still in the run."""

    def __init__(self, owner: NodeId, late_s: float) -> None:
        self._owner = owner
        self._late_s = late_s
        self._latest: OrderedDict[NodeId, Reservation] = OrderedDict()  # the most recently changed last
        self._heard_at: RecentDict[NodeId, float] = RecentDict(MAX_RESERVATIONS)
        self._boots: dict[str, int] = {owner.name: owner.boot}
        """For each node name, the highest boot number heard of. A node with a lower number has been restarted."""
        self._live = frozenset({owner})
        self._members: dict[NodeId, Reservation] = {}
        """The part of `_latest` that belongs to live members which have not left."""

    @property
    def live(self) -> frozenset[NodeId]:
        """The nodes that the membership protocol takes to be alive, including this node."""
        return self._live

    @live.setter
    def live(self, live: frozenset[NodeId]) -> None:
        self._live = live | {self._owner}
        self._members = {
            node: reservation
            for node, reservation in self._latest.items()
            if node in self._live and reservation.heir is None
        }

    def hear(self, reservation: Reservation, now: float) -> bool:
        """Store a reservation if it is newer than the known reservation of its node; return whether it was stored."""
        known = self._latest.get(reservation.node)
        if known is not None and known.number >= reservation.number:
            return False
        self._latest[reservation.node] = reservation
        self._latest.move_to_end(reservation.node)
        self.notice(reservation.node, now)
        if reservation.heir is not None:
            self._members.pop(reservation.node, None)
        elif reservation.node in self._live:
            self._members[reservation.node] = reservation
        self._boots[reservation.node.name] = max(reservation.node.boot, self._boots.get(reservation.node.name, 0))
        if len(self._latest) > MAX_RESERVATIONS:
            oldest, _ = self._latest.popitem(last=False)
            self._members.pop(oldest, None)
            if self._boots.get(oldest.name) == oldest.boot:  # else a later start of that node is still known
                del self._boots[oldest.name]
        return True

    def notice(self, node: NodeId, now: float) -> None:
        """Record that this node has just heard of `node`, directly or through other nodes."""
        self._heard_at[node] = now

    def of(self, node: NodeId) -> Reservation | None:
        """Return the latest reservation of a node; None if no reservation of that node is known."""
        return self._latest.get(node)

    def there(self, node: NodeId, now: float) -> bool:
        """Return whether a node still counts as part of the run, and so keeps its positions.

        A live member counts, unless it has left or was restarted. So does a node that was heard of within `late_s`,
        because the list of members may be wrong.
        """
        reservation = self._latest.get(node)
        if node == self._owner:
            return True
        # The node was restarted, or has left.
        if node.boot < self._boots.get(node.name, 0) or (reservation is not None and reservation.heir is not None):
            return False
        return node in self.live or now - self._heard_at.get(node, -self._late_s) < self._late_s

    def others(self, now: float) -> set[NodeId]:
        """Return the other live members, or if there are none, the other nodes that were heard of recently."""
        for nodes in (self._live, self._latest):
            others = {node for node in nodes if node != self._owner and self.there(node, now)}
            if others:
                return others
        return set()

    def members(self) -> list[Reservation]:
        """Return the reservations of the live members, including this node, except for members that have left."""
        return list(self._members.values())

    def freshest(self) -> list[Reservation]:
        """Return the `RESERVATIONS_PER_S` most recently heard reservations among `members`.

        Choosing a node to ask from these has a fixed cost. They also differ from node to node, so that not all nodes
        ask the same peer.
        """
        if len(self._members) <= RESERVATIONS_PER_S:
            return self.members()
        latest_first = (reservation for node, reservation in reversed(self._latest.items()) if node in self._members)
        return list(itertools.islice(latest_first, RESERVATIONS_PER_S))

    @property
    def spread_s(self) -> float:
        """Seconds within which a live node's reservation reaches all nodes: `late_s`, or more in a large run."""
        return self._late_s * max(1.0, len(self._live) / RESERVATIONS_PER_S)

    def first(self, now: float) -> NodeId:
        """Return the live member that comes first by name."""
        return min(node for node in self._live if self.there(node, now))

    def gone(self, now: float) -> list[Reservation]:
        """Return the latest reservations of nodes that are dead, were restarted or have left."""
        return [reservation for node, reservation in self._latest.items() if not self.there(node, now)]

    def trained(self) -> Ranges:
        """Return the positions that some node has trained."""
        return Ranges.of(span for reservation in self._latest.values() for span in reservation.trained.spans)

    def owned(self, now: float, but: NodeId | None = None) -> Ranges:
        """Return the positions held or kept by the nodes that are `there`, leaving out the node `but`."""
        spans: list[Span] = []
        for node, reservation in self._latest.items():
            if node != but and self.there(node, now):
                spans += reservation.held.spans
                spans += reservation.kept.spans
        return Ranges.of(spans)

    def doubled(self) -> Ranges:
        """Return the positions that more than one live member holds."""
        twice: list[Span] = []
        reached = 0
        for start, stop in sorted(span for reservation in self.members() for span in reservation.held.spans):
            if start < reached:
                twice.append((start, min(stop, reached)))
            reached = max(reached, stop)
        return Ranges.of(twice)

    def sample(self, limit: int, completed_offset: int, rng: random.Random) -> tuple[Reservation, ...]:
        """Return up to `limit` reservations of other nodes to gossip: half the most recently changed, half at random.

        completed_offset: the position below which all samples are trained.
        """
        others = [
            reservation
            for reservation in reversed(self._latest.values())
            if self._should_pass_on(reservation, completed_offset)
        ]
        if len(others) <= limit:
            return tuple(others)
        recent = (limit + 1) // 2
        return (*others[:recent], *rng.sample(others[recent:], limit - recent))

    def settle(self, completed_offset: int) -> None:
        """Remove the positions below `completed_offset`, which are all trained, from each reservation's `trained`."""
        rest = Ranges(((completed_offset, 1 << 63),))
        for node, reservation in self._latest.items():
            if reservation.trained.spans and reservation.trained.spans[0][0] < completed_offset:
                reservation = self._latest[node] = replace(reservation, trained=reservation.trained & rest)
                if node in self._members:
                    self._members[node] = reservation

    def _should_pass_on(self, reservation: Reservation, completed_offset: int) -> bool:
        """Return whether a reservation is worth gossiping.

        That is so if its node is a live member, or if it lists positions from `completed_offset` on, below which all
        are trained. This node's own reservation is left out, as it is in each of its messages already.
        """
        relevant = reservation.node in self._members or any(
            ranges.spans and ranges.spans[-1][1] > completed_offset
            for ranges in (reservation.held, reservation.kept, reservation.trained)
        )
        return relevant and reservation.node != self._owner

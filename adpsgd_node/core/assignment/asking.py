"""Choose whom to ask for samples, and repeat an ask until it is answered.

    FREE --ask--> WAITING --answer--> FREE
                  WAITING --no answer in time--> the same ask again; after `TRIES` another node is asked

A node that did not answer may have given samples away all the same. So an ask to it keeps its number until the answer
is there, however late, and a node has at most one unanswered ask for each other node.

Compute how much of its samples a node gives to another, so that all finish together.

A `Reservation` is what one node says about itself: its speed, and how many samples it has yet to train.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace

from adpsgd_node.core.assignment.config import AssignmentConfig
from adpsgd_node.core.assignment.message import MAX_WAITING, Reservation
from adpsgd_node.core.assignment.ranges import Ranges
from adpsgd_node.core.assignment.reservations import Reservations
from adpsgd_node.ids import NodeId
from adpsgd_node.recent import RecentDict

TRIES = 3
"""Times that an ask is sent before another node is asked. For as long again the silent one is left alone."""
MIN_FINISH_RATIO = 1.5
"""A node is asked only if it needs more than this many times as long to finish its samples as the asker."""
COMPARED_PASSES = 2
"""Passes for whose ends that is tested, before it is tested for all that the nodes hold."""

MIN_SPEED, MAX_SPEED = 1e-6, 1e9
"""Samples per second that are believed of a node."""


class Asking:
    """The asks of one node."""

    def __init__(self, config: AssignmentConfig, size: int) -> None:
        """size: samples in a pass."""
        self._size = size
        self._config = config
        self.last = 0
        """Number of the latest ask."""
        self.asked: NodeId | None = None
        """The node whose answer is awaited; None: another one may be asked."""
        self.repeat_at = 0.0
        """When to repeat the ask."""
        self._tries = 0
        self._unanswered: RecentDict[NodeId, int] = RecentDict(MAX_WAITING)
        self._nothing: dict[
            NodeId, int
        ] = {}  # the number of the reservation with which a node said that it gives nothing
        self._ask_again_at: dict[NodeId, float] = {}  # for nodes that did not answer

    @property
    def waiting(self) -> tuple[int, ...]:
        """Numbers of the unanswered asks."""
        return tuple(self._unanswered.values())

    def silent(self, live: frozenset[NodeId], now: float) -> NodeId | None:
        """Return a node that has not answered and may be asked again: samples may be on the way from it."""
        return next(
            (node for node in self._unanswered if node in live and self._ask_again_at.get(node, 0) <= now), None
        )

    def choose(self, me: Reservation, reservations: Reservations, assigner: NodeId | None, now: float) -> NodeId | None:
        """Return the node to ask: the one that would finish a pass last, or the assigner if nobody has any to spare.

        me: what this node says about itself. reservations: what all nodes say about themselves. assigner: None if it has no
        more passes to open.
        """
        members = reservations.freshest()
        usual = mean_speed(members)
        others = [
            reservation for reservation in members if reservation.node != me.node and not self._skips(reservation, now)
        ]
        held = Ranges.of(span for reservation in members for span in reservation.held.spans)
        for end in (*pass_ends(held, self._size, COMPARED_PASSES), None):
            own = up_to(me, end)
            latest, chosen = MIN_FINISH_RATIO * finish_s(own, usual), None
            for reservation in (up_to(other, end) for other in others):
                if (finish := finish_s(reservation, usual)) > latest and would_finish_first(own, reservation, usual):
                    latest, chosen = finish, reservation.node
            if chosen is not None:
                return chosen
        short = finish_s(me, usual) < self._config.ahead_s or not me.speed
        able = (
            reservation
            for reservation in reservations.members()
            if reservation.node == assigner != me.node and not self._skips(reservation, now)
        )
        return assigner if short and any(able) else None

    def begin(self, owner: NodeId, now: float) -> int:
        """Record that a node is asked now; return the number of the ask, which stays the same until it is answered."""
        if owner not in self._unanswered:
            self.last += 1
            self._unanswered[owner] = self.last
        self._tries = self._tries + 1 if owner == self.asked else 1
        self.asked, self.repeat_at = owner, now + self._config.answer_s
        return self._unanswered[owner]

    def answered(self, owner: Reservation, number: int, *, given: bool) -> bool:
        """Record an answer; return whether it counts, as it is the first one to an ask of this node."""
        if self._unanswered.get(owner.node) != number:
            return False
        del self._unanswered[owner.node]
        self._ask_again_at.pop(owner.node, None)
        if given:
            self._nothing.pop(owner.node, None)
        else:
            self._nothing[owner.node] = owner.number  # not asked again before it sends a newer reservation
        if owner.node == self.asked:
            self.asked = None
        return True

    def overdue(self, now: float) -> NodeId | None:
        """Return the node to ask again; None if it did not answer `TRIES` times and another may be asked."""
        if self._tries < TRIES or self.asked is None:
            return self.asked
        self._ask_again_at[self.asked] = now + TRIES * self._config.answer_s
        self.asked = None
        return None

    def turn_from(self, live: frozenset[NodeId]) -> None:
        """Ask another node if the one that was asked is no live member. Its answer still counts if it comes."""
        if self.asked not in live:
            self.asked = None

    def forget(self, gone: Callable[[NodeId], bool]) -> None:
        """Ignore answers of nodes that are gone: what they gave is reassigned."""
        for known in (self._unanswered, self._nothing, self._ask_again_at):
            for node in [node for node in known if gone(node)]:
                del known[node]

    def drop(self) -> None:
        """Ignore answers to earlier asks."""
        self._unanswered.clear()
        self.asked = None

    def _skips(self, reservation: Reservation, now: float) -> bool:
        """Return whether not to ask a node: it had nothing to give at its latest reservation, or it did not answer."""
        return (
            self._nothing.get(reservation.node, -1) >= reservation.number
            or self._ask_again_at.get(reservation.node, 0.0) > now
        )


def speed_of(reservation: Reservation, usual: float) -> float:
    """Return the speed of a node; `usual` if it is not known, or not to be believed."""
    return reservation.speed if MIN_SPEED <= reservation.speed <= MAX_SPEED else usual


def mean_speed(reservations: Iterable[Reservation]) -> float:
    """Return the mean speed of the nodes whose speed is known; 1 if there are none. It stands for unknown speeds."""
    speeds = [speed for reservation in reservations if (speed := speed_of(reservation, 0.0))]
    return sum(speeds) / len(speeds) if speeds else 1.0


def finish_s(reservation: Reservation, usual: float) -> float:
    """Return how long the node takes for what it has yet to train. usual: see `mean_speed`."""
    return reservation.load / speed_of(reservation, usual)


def pass_ends(held: Ranges, size: int, count: int) -> list[int]:
    """Return where the first `count` passes end that have positions in `held`, without the last pass that has some."""
    ends: list[int] = []
    for start, stop in held.spans:
        first = max(start // size + 1, ends[-1] // size + 1 if ends else 0)
        ends += range(first * size, stop + size, size)[: count - len(ends)]
    return [end for end in ends if end < held.spans[-1][1]]


def up_to(reservation: Reservation, end: int | None) -> Reservation:
    """Return a reservation without the positions that it holds from `end` on; None: with all."""
    if end is None or not reservation.held or reservation.held.spans[-1][1] <= end:
        return reservation
    held = reservation.held & Ranges(((0, end),))
    return replace(reservation, held=held, load=max(0, reservation.load - reservation.held.total + held.total))


def would_finish_first(asker: Reservation, owner: Reservation, usual: float) -> bool:
    """Return whether the asker would train one batch more before the owner is through with all that it has."""
    batch = min(asker.batch, owner.held.total)
    return batch > 0 and (asker.load + batch) / speed_of(asker, usual) < finish_s(owner, usual)


def portion(asker: Reservation, owner: Reservation, members: Collection[Reservation]) -> int:
    """Return how many samples the owner gives. members: the reservations of all nodes that train, with these two.

    It is what the asker lacks to finish together with all of them, and no more than lets the two finish together. Whole
    batches, unless the owner has less than one.
    """
    usual = mean_speed(members)
    if not would_finish_first(asker, owner, usual):
        return 0
    fast, slow = speed_of(asker, usual), speed_of(owner, usual)
    pair = (owner.load * fast - asker.load * slow) / (fast + slow)  # with so many more, the two finish together
    together_s = sum(reservation.load for reservation in members) / sum(
        speed_of(reservation, usual) for reservation in members
    )
    batches = int(min(pair, together_s * fast - asker.load) // asker.batch)
    return min(owner.held.total, max(1, batches) * asker.batch)

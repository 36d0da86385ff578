"""Balance the work between nodes: choose whom to ask for samples, and compute how many the asked node gives.

A node with little work (the *asker*) sends an *ask* to a node that holds samples (the *owner*). The aim is that all
nodes finish together. Both decide by reservations, in which each node states its speed and how many samples it has yet
to train. `Asking` is the asker's side, and `portion` the owner's.

    FREE --ask--> WAITING --answer--> FREE
                  WAITING --no answer in time--> the same ask again; after `TRIES` another node is asked

An owner whose answer did not arrive may have given samples away all the same. So an ask keeps its number until its
answer arrives, however late, and a node has at most one unanswered ask for each other node.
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
"""How often an ask is sent before another node is asked. The silent node is then skipped for as long as these tries
took."""
MIN_FINISH_RATIO = 1.5
"""A node is asked only if it needs more than this many times as long to finish its samples as the asker."""
COMPARED_PASSES = 2
"""Number of passes (epochs) at whose ends finishing times are compared, before they are compared for all that the nodes
hold. This keeps the nodes in the same pass."""

MIN_SPEED, MAX_SPEED = 1e-6, 1e9
"""Range of plausible speeds, in samples per second. A speed outside it counts as unknown."""


class Asking:
    """Chooses whom one node asks for samples, and tracks its asks until they are answered."""

    def __init__(self, config: AssignmentConfig, size: int) -> None:
        """Start without any asks. `size` is the number of samples in a pass."""
        self._size = size
        self._config = config
        self.last = 0
        """Number of the latest ask."""
        self.asked: NodeId | None = None
        """The node whose answer is awaited; None if this node is free to ask another node."""
        self.repeat_at = 0.0
        """Time at which the ask to `asked` is overdue."""
        self._tries = 0
        self._unanswered: RecentDict[NodeId, int] = RecentDict(MAX_WAITING)
        """For each node that has not answered, the number of the ask that it was sent."""
        self._nothing: dict[NodeId, int] = {}
        """For each node that gave nothing, the number of the reservation that came with its empty answer."""
        self._ask_again_at: dict[NodeId, float] = {}
        """For each node that did not answer `TRIES` times, the time from which it may be asked again."""

    @property
    def waiting(self) -> tuple[int, ...]:
        """Numbers of the unanswered asks."""
        return tuple(self._unanswered.values())

    def silent(self, live: frozenset[NodeId], now: float) -> NodeId | None:
        """Return a live node that owes an answer and may be asked again; None if there is no such node.

        Its lost answer may contain samples, which only a repeated ask can fetch.
        """
        return next(
            (node for node in self._unanswered if node in live and self._ask_again_at.get(node, 0) <= now), None
        )

    def choose(self, me: Reservation, reservations: Reservations, assigner: NodeId | None, now: float) -> NodeId | None:
        """Return the node to ask for samples; None if no node is worth asking.

        Usually that is the node that would finish a pass last. If no node has samples to spare and this node has little
        work, it is the assigner, which can open a new pass.

        me: this node's own reservation.
        reservations: the latest reservations of all nodes.
        assigner: the node that opens passes; None if it has no more passes to open.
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
        """Record an ask to `owner`, and return its number. The number stays the same until `owner` answers."""
        if owner not in self._unanswered:
            self.last += 1
            self._unanswered[owner] = self.last
        self._tries = self._tries + 1 if owner == self.asked else 1
        self.asked, self.repeat_at = owner, now + self._config.answer_s
        return self._unanswered[owner]

    def answered(self, owner: Reservation, number: int, *, given: bool) -> bool:
        """Record an answer. Return True if it is the first answer to an open ask, and False if it must be ignored.

        owner: the reservation that came with the answer.
        given: whether the answer contains any samples.
        """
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
        """Handle an answer that is overdue: return the node to ask again, or None after `TRIES` tries.

        After None, another node may be asked.
        """
        if self._tries < TRIES or self.asked is None:
            return self.asked
        self._ask_again_at[self.asked] = now + TRIES * self._config.answer_s
        self.asked = None
        return None

    def turn_from(self, live: frozenset[NodeId]) -> None:
        """Stop waiting for the asked node if it is not among the `live` members. A late answer still counts."""
        if self.asked not in live:
            self.asked = None

    def forget(self, gone: Callable[[NodeId], bool]) -> None:
        """Forget the asks to nodes that are gone. Their answers are ignored, as the samples in them are reassigned."""
        for known in (self._unanswered, self._nothing, self._ask_again_at):
            for node in [node for node in known if gone(node)]:
                del known[node]

    def drop(self) -> None:
        """Forget all unanswered asks, so that late answers to them are ignored."""
        self._unanswered.clear()
        self.asked = None

    def _skips(self, reservation: Reservation, now: float) -> bool:
        """Return whether to skip a node, as it gave nothing and has sent no newer reservation, or failed to answer."""
        return (
            self._nothing.get(reservation.node, -1) >= reservation.number
            or self._ask_again_at.get(reservation.node, 0.0) > now
        )


def speed_of(reservation: Reservation, usual: float) -> float:
    """Return a node's samples per second, or `usual` if its speed is unknown or implausible."""
    return reservation.speed if MIN_SPEED <= reservation.speed <= MAX_SPEED else usual


def mean_speed(reservations: Iterable[Reservation]) -> float:
    """Return the mean of the known speeds, or 1 if none is known. Callers assume it for nodes of unknown speed."""
    speeds = [speed for reservation in reservations if (speed := speed_of(reservation, 0.0))]
    return sum(speeds) / len(speeds) if speeds else 1.0


def finish_s(reservation: Reservation, usual: float) -> float:
    """Return the seconds that a node needs for its remaining samples, at the speed `usual` if its own is unknown."""
    return reservation.load / speed_of(reservation, usual)


def pass_ends(held: Ranges, size: int, count: int) -> list[int]:
    """Return the end positions of the first `count` passes that have positions in `held`.

    The last pass with such positions is left out, as cutting `held` at its end would remove nothing. `size` is the
    number of samples in a pass.
    """
    ends: list[int] = []
    for start, stop in held.spans:
        first = max(start // size + 1, ends[-1] // size + 1 if ends else 0)
        ends += range(first * size, stop + size, size)[: count - len(ends)]
    return [end for end in ends if end < held.spans[-1][1]]


def up_to(reservation: Reservation, end: int | None) -> Reservation:
    """Return the reservation with only the held positions below `end`, and their load; unchanged if `end` is None."""
    if end is None or not reservation.held or reservation.held.spans[-1][1] <= end:
        return reservation
    held = reservation.held & Ranges(((0, end),))
    return replace(reservation, held=held, load=max(0, reservation.load - reservation.held.total + held.total))


def would_finish_first(asker: Reservation, owner: Reservation, usual: float) -> bool:
    """Return whether the asker could train its own samples and one more batch before the owner finishes."""
    batch = min(asker.batch, owner.held.total)
    return batch > 0 and (asker.load + batch) / speed_of(asker, usual) < finish_s(owner, usual)


def portion(asker: Reservation, owner: Reservation, members: Collection[Reservation]) -> int:
    """Return how many samples the owner gives to the asker; 0 if the asker would not finish them sooner.

    The asker gets what it lacks to finish together with all `members`, but no more than lets asker and owner finish
    together. The result is rounded down to whole batches of the asker. It is at least one batch, unless the owner holds
    less.

    members: the reservations of all nodes that train, including asker and owner.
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

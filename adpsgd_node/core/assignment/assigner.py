"""Open new passes (epochs) and reassign lost samples. One node at a time does this: the *assigner*.

Samples are named by their positions in the run (see `order`). The assigner takes ownership of the positions that it
assigns, and other nodes ask it for their part. So the owner of a position never depends on a list of members.

- New passes are opened while the nodes still have work for `ahead_s`, and earlier if an asker would get nothing.
- Positions that no reservation mentions for `late_s` are reassigned: their owner is dead, or the answer that carried
  them was lost. A dead node has usually trained and counted some of them after its last reservation, so as many are
  marked as *repeats*, which are not counted again.
- If two live nodes hold the same positions for `late_s`, as after a partition of the network, one of the two drops all
  that it holds. The positions that no other node holds are then reassigned.

When the assigner is gone, the live node that comes first by name takes over. Lists of members may differ, so there may
be two assigners for a moment. Therefore the larger `Assignment` wins, and a new assigner waits for `late_s` before it
assigns anything.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import replace

from adpsgd_node.core.assignment.asking import mean_speed, speed_of
from adpsgd_node.core.assignment.config import AssignmentConfig
from adpsgd_node.core.assignment.holdings import Holdings
from adpsgd_node.core.assignment.message import MAX_LAPSES, MAX_RANGES, Assignment, Lapse, Reservation
from adpsgd_node.core.assignment.ranges import EMPTY, Ranges
from adpsgd_node.core.assignment.reservations import MAX_RESERVATIONS, Reservations
from adpsgd_node.ids import NodeId
from adpsgd_node.recent import RecentDict


class Lasting:
    """Finds the positions that stay in a changing set for at least `seconds`.

    Reservations arrive late, so a position may seem lost, or held twice, while it moves between nodes. The assigner
    acts only if that lasts.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._since: list[tuple[float, Ranges]] = []
        """Pairs of a time and the positions that entered the set at that time, and were in it at each check since."""

    def observe(self, positions: Ranges, now: float) -> Ranges:
        """Record that the set consists of `positions`; return those that were in it at each check for `seconds`."""
        old = [(since, still_in) for since, ranges in self._since if (still_in := ranges & positions)]
        new = positions - _union(old)
        self._since = [*old, (now, new)] if new else old
        return _union([entry for entry in old if now - entry[0] >= self.seconds])

    def forget(self, positions: Ranges) -> None:
        """Forget that these positions were in the set, so that their time starts again at the next check."""
        self._since = [(since, left) for since, ranges in self._since if (left := ranges - positions)]

    def restart(self) -> None:
        """Forget all earlier checks."""
        self._since = []


def _union(entries: list[tuple[float, Ranges]]) -> Ranges:
    return Ranges.of(span for _, ranges in entries for span in ranges.spans) if entries else EMPTY


class Assigner:
    """Keeps one node's copy of the `Assignment`, and does the assigner's work while the node has that role."""

    def __init__(
        self, node: NodeId, size: int, reservations: Reservations, holdings: Holdings, config: AssignmentConfig
    ) -> None:
        self.assignment = Assignment()
        self.limit: int | None = None
        """Total number of samples that the run trains; None if no limit is known."""
        self.reassigned = 0
        """Samples that this node has reassigned, as no reservation mentioned them."""
        self.counter_of: Callable[[NodeId], int] = lambda _: 0
        """Returns the samples that a node has added to the run's progress."""
        self._marked: RecentDict[NodeId, int] = RecentDict(MAX_RESERVATIONS)
        """For each node that is gone, the value of its counter up to which this node has marked repeats."""
        self._node = node
        self._size = size
        self._reservations = reservations
        self._holdings = holdings
        self._config = config
        self._started_at: float | None = None
        """Time of the first call of `succeed`; None before that call."""
        self._acts_from = 0.0
        """Time before which this node assigns nothing, even if it is the assigner."""
        self._missing, self._doubled = Lasting(config.late_s), Lasting(config.late_s)

    def found(self, trained: int) -> None:
        """Become the first assigner of a run that has trained `trained` samples, unless the run has an assigner.

        The term starts above `trained` so that it exceeds the run's earlier terms, which a node that was suspended may
        bring back.
        """
        if not self.assignment.term:
            self.assignment = Assignment(1 + trained, self._node, opened=trained, completed_offset=trained)

    @property
    def exhausted(self) -> bool:
        """Whether all passes up to the limit are open."""
        return self.limit is not None and self.assignment.opened >= self.limit

    def acts(self, now: float) -> bool:
        """Return whether this node is the assigner and is not pausing (see `pause`)."""
        return self.assignment.assigner == self._node and now >= self._acts_from

    def hear(self, assignment: Assignment, now: float) -> bool:
        """Merge an assignment from another node; return whether it is newer or has a higher completed offset.

        The newer (larger) assignment is adopted, but the completed offset is never lowered: a node that was suspended
        may bring a larger assignment with an old offset.
        """
        known = self.assignment
        larger, completed_offset = max(known, assignment), max(known.completed_offset, assignment.completed_offset)
        self.assignment = replace(
            larger, completed_offset=completed_offset, opened=max(completed_offset, larger.opened)
        )
        if assignment > known:
            if assignment.assigner == self._node != known.assigner:  # the last assigner has left, and named this node
                self._acts_from = now
            self._reservations.notice(assignment.assigner, now)
        return assignment > known or completed_offset > known.completed_offset

    def pause(self, now: float) -> None:
        """Assign nothing for `late_s`, so that the reservations of the other nodes can arrive first.

        Called when this node has just taken over, or has not run for a while.
        """
        self._acts_from = now + self._config.late_s
        self._missing.restart()
        self._doubled.restart()

    def succeed(self, now: float) -> None:
        """Replace an assigner that is gone, if this node comes first by name among the remaining nodes.

        If this node has heard of no assigner at all for `late_s`, the first assigner may have gone before it told any
        node. This node then takes over with term 0, so that the assignment of any other assigner wins over its own.
        """
        self._started_at = now if self._started_at is None else self._started_at
        if self.assignment == Assignment():
            gone, term = now - self._started_at >= self._config.late_s, 0
        else:
            gone, term = not self._reservations.there(self.assignment.assigner, now), self.assignment.term + 1
        if gone and self._node == self._reservations.first(now):
            self.assignment = replace(self.assignment, term=term, assigner=self._node, number=1)
            self.pause(now)

    def hand_over(self, heir: NodeId) -> None:
        """Make `heir` the assigner, because this node leaves the run."""
        self.assignment = replace(self.assignment, term=self.assignment.term + 1, assigner=heir, number=0)

    def open_ahead(self, now: float, *, refused: bool = False) -> None:
        """Open further passes if the nodes hold too few undrawn samples. Does nothing unless this node `acts`.

        Passes are opened when the held samples last for less than `ahead_s`, and so many that they last twice as long.

        refused: whether an asker would get nothing otherwise. Passes are then opened below twice `ahead_s` already.
        """
        if self.exhausted or not self.acts(now):
            return
        members = self._reservations.members()
        usual = mean_speed(members)
        known = any(reservation.speed for reservation in members)
        # samples that last for twice `ahead_s`; one pass while no speed is known
        enough = (
            2 * self._config.ahead_s * sum(speed_of(reservation, usual) for reservation in members) if known else 1.0
        )
        held = sum(reservation.held.total for reservation in members)
        if held < (enough if refused else enough / 2):
            self._open(math.ceil((enough - held) / self._size), now)

    def audit(self, now: float) -> None:
        """Advance the completed offset, and repair positions that are lost or held twice.

        Called about every `audit_s`. Does nothing unless this node is the assigner.
        """
        if self.assignment.assigner != self._node:
            return
        trained = self._reservations.trained()
        completed_offset = self.assignment.completed_offset
        # If the first trained range reaches down to the offset, all positions up to that range's end are trained.
        if trained and trained.spans[0][0] <= completed_offset:
            completed_offset = max(completed_offset, min(trained.spans[0][1], self.assignment.opened))
        if completed_offset != self.assignment.completed_offset:
            repeats = self.assignment.repeats - Ranges(((0, completed_offset),))
            self._write(replace(self.assignment, completed_offset=completed_offset, repeats=repeats))
        assigned = Ranges(
            ((completed_offset, self.assignment.opened),) if completed_offset < self.assignment.opened else ()
        )
        self._missing.seconds = self._doubled.seconds = self._reservations.spread_s
        missing = self._missing.observe(assigned - trained - self._reservations.owned(now), now)
        doubled = self._doubled.observe(self._reservations.doubled(), now)
        if self.acts(now):
            self._mend(missing, doubled, now)

    def _mend(self, missing: Ranges, doubled: Ranges, now: float) -> None:
        """Reserve the `missing` positions here, and make the node with most `doubled` ones drop all it holds."""
        if missing:
            self._holdings.held |= missing
            self.reassigned += missing.total
            self._missing.forget(missing)
            dead = [reservation for reservation in self._reservations.gone(now) if reservation.heir is None]
            for reservation in dead:
                self._mark_repeats(reservation, missing)
            self._lapse(dead)
        if doubled:
            self._lapse([max(self._reservations.members(), key=lambda reservation: (reservation.held & doubled).total)])
            self._doubled.forget(doubled)

    def _mark_repeats(self, last: Reservation, missing: Ranges) -> None:
        """Mark as many `missing` positions as repeats as a dead node has counted after its `last` reservation.

        Counters also travel with pings and exchanges, so they are usually newer than reservations. Nobody knows which
        positions the node has trained in between, but only their number matters for the run's progress.
        """
        if last.counted is None or not (last.held | last.kept) & missing:
            return
        accounted = max(last.counted, self._marked.get(last.node, 0))
        marked = (missing - self.assignment.repeats).first(self.counter_of(last.node) - accounted)
        if marked and self._has_steps_for(marked):
            self._marked[last.node] = accounted + marked.total
            self._write(replace(self.assignment, repeats=(self.assignment.repeats | marked).lowest(MAX_RANGES)))

    def _has_steps_for(self, repeats: Ranges) -> bool:
        """Return whether the scripts have steps to spare for repeats. If not, these must count, or the run ends short.

        A script makes at most one machine's steps in an epoch. So a node that is left alone has steps to spare only in
        the epoch to which the dead node has contributed.
        """
        if len(self._reservations.members()) > 1:
            return True
        trained = self._reservations.trained() | Ranges.of([(0, self.assignment.completed_offset)])
        progress = trained.total + self._holdings.under_way + repeats.total  # once the repeats' turn has come
        return progress // self._size <= repeats.spans[0][0] // self._size

    def _lapse(self, reservations: Iterable[Reservation]) -> None:
        """Publish a `Lapse` for each reservation, which makes its node drop what it holds if it is still alive."""
        lapses = [
            lapse
            for reservation in reservations
            if (lapse := Lapse(reservation.node, reservation.number)) not in self.assignment.lapses
        ]
        if lapses:
            self._write(replace(self.assignment, lapses=(*self.assignment.lapses, *lapses)[-MAX_LAPSES:]))

    def _open(self, passes: int, now: float) -> None:
        """Open the next `passes` passes, up to the limit. This node owns their positions until others ask for them."""
        opened = (self.assignment.opened // self._size + passes) * self._size
        if self.limit is not None:
            opened = min(opened, self.limit)
        new = Ranges(((self.assignment.opened, opened),))
        # A trainer that ran out of samples may have trained some of the new positions before they were opened.
        self._holdings.held |= new - self._reservations.trained() - self._reservations.owned(now)
        self._write(replace(self.assignment, opened=opened))

    def _write(self, assignment: Assignment) -> None:
        """Store a changed assignment under the next number, so that it replaces the earlier version on all nodes."""
        self.assignment = replace(assignment, number=assignment.number + 1)

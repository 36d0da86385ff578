"""Assign new passes and lost samples. One node does it at a time: the assigner.

An assigner owns what it assigns, and others ask it for their part. So no sample depends on a list of members:

- New passes are opened while the nodes have work for `ahead_s` still, and earlier for a node that would get nothing.
- Positions that no reservation mentions for `late_s` are reassigned: their owner is dead, or an answer to it was lost.
- If two live nodes hold the same positions for `late_s`, as after a partition of the network, one of them drops all
  that it holds, and what only it held is reassigned.

When the assigner is gone, the first of the live nodes takes over, by name. Their lists of members may differ, so there
may be two for a moment: the larger `Assignment` counts, and a new assigner waits for `late_s` before it assigns.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace

from adpsgd_node.core.assignment.asking import mean_speed, speed_of
from adpsgd_node.core.assignment.config import AssignmentConfig
from adpsgd_node.core.assignment.holdings import Holdings
from adpsgd_node.core.assignment.message import MAX_LAPSES, Assignment, Lapse, Reservation
from adpsgd_node.core.assignment.ranges import EMPTY, Ranges
from adpsgd_node.core.assignment.reservations import Reservations
from adpsgd_node.ids import NodeId


class Lasting:
    """Remembers since when each position has been in a set that changes."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._since: list[tuple[float, Ranges]] = []  # when positions came that were there at each look from then on

    def look(self, positions: Ranges, now: float) -> Ranges:
        """Return the positions that were in the set at all looks for the given time."""
        old = [(since, still_in) for since, ranges in self._since if (still_in := ranges & positions)]
        new = positions - _union(old)
        self._since = [*old, (now, new)] if new else old
        return _union([entry for entry in old if now - entry[0] >= self.seconds])

    def forget(self, positions: Ranges) -> None:
        """Forget that positions were in the set."""
        self._since = [(since, left) for since, ranges in self._since if (left := ranges - positions)]

    def restart(self) -> None:
        """Forget all earlier looks."""
        self._since = []


def _union(entries: list[tuple[float, Ranges]]) -> Ranges:
    return Ranges.of(span for _, ranges in entries for span in ranges.spans) if entries else EMPTY


class Assigner:
    """The assignment as one node knows it, and what the node does while it is the assigner."""

    def __init__(
        self, node: NodeId, size: int, reservations: Reservations, holdings: Holdings, config: AssignmentConfig
    ) -> None:
        self.assignment = Assignment()
        self.limit: int | None = None
        """Samples that the run trains in all; None: no limit is known."""
        self.reassigned = 0
        """Samples that this node has reassigned, as no reservation mentioned them."""
        self._node = node
        self._size = size
        self._reservations = reservations
        self._holdings = holdings
        self._config = config
        self._started_at: float | None = None
        self._acts_from = 0.0
        self._missing, self._doubled = Lasting(config.late_s), Lasting(config.late_s)

    def found(self, trained: int) -> None:
        """Found the assignment: become the first assigner of a run that has trained so many samples, unless there is one.

        Its term is above those of the run so far, which a node that has slept may bring back.
        """
        if not self.assignment.term:
            self.assignment = Assignment(1 + trained, self._node, opened=trained, completed_offset=trained)

    @property
    def exhausted(self) -> bool:
        """Whether all passes up to the limit are open."""
        return self.limit is not None and self.assignment.opened >= self.limit

    def acts(self, now: float) -> bool:
        """Return whether this node assigns now."""
        return self.assignment.assigner == self._node and now >= self._acts_from

    def hear(self, assignment: Assignment, now: float) -> bool:
        """Keep the larger assignment and the higher completed offset, as a node that slept may bring the first; return whether new."""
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
        """Wait for the reservations of others, as this node has just taken over, or did not run for a while."""
        self._acts_from = now + self._config.late_s
        self._missing.restart()
        self._doubled.restart()

    def succeed(self, now: float) -> None:
        """Take over from an assigner that is gone, if this node is the first by name of those that are left.

        If no assigner was heard of for `late_s`, the first one may have gone before it told anybody. A node that takes
        over then does so with term 0, so that the assignment of any other assigner counts more.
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
        """Make another node the assigner, as this one leaves."""
        self.assignment = replace(self.assignment, term=self.assignment.term + 1, assigner=heir, number=0)

    def open_ahead(self, now: float, *, refused: bool = False) -> None:
        """Open passes until the nodes have enough work that none of them has drawn yet.

        refused: whether a node asks that would get nothing otherwise.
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
        """See how far the run is, and reassign what is lost. Called about every `audit_s`."""
        if self.assignment.assigner != self._node:
            return
        trained = self._reservations.trained()
        completed_offset = self.assignment.completed_offset
        if (
            trained and trained.spans[0][0] <= completed_offset
        ):  # all positions are trained up to the end of the first range
            completed_offset = max(completed_offset, min(trained.spans[0][1], self.assignment.opened))
        if completed_offset != self.assignment.completed_offset:
            self._write(replace(self.assignment, completed_offset=completed_offset))
        assigned = Ranges(
            ((completed_offset, self.assignment.opened),) if completed_offset < self.assignment.opened else ()
        )
        self._missing.seconds = self._doubled.seconds = self._reservations.spread_s
        missing = self._missing.look(assigned - trained - self._reservations.owned(now), now)
        doubled = self._doubled.look(self._reservations.doubled(), now)
        if self.acts(now):
            self._mend(missing, doubled, now)

    def _mend(self, missing: Ranges, doubled: Ranges, now: float) -> None:
        """Reassign what is missing, and let one node drop what it holds if another holds some of it."""
        if missing:
            self._holdings.held |= missing
            self.reassigned += missing.total
            self._missing.forget(missing)
            self._lapse(reservation for reservation in self._reservations.gone(now) if reservation.heir is None)
        if doubled:
            self._lapse([max(self._reservations.members(), key=lambda reservation: (reservation.held & doubled).total)])
            self._doubled.forget(doubled)

    def _lapse(self, reservations: Iterable[Reservation]) -> None:
        """Ask the nodes of these reservations to drop what they hold, in case they still live."""
        lapses = [
            lapse
            for reservation in reservations
            if (lapse := Lapse(reservation.node, reservation.number)) not in self.assignment.lapses
        ]
        if lapses:
            self._write(replace(self.assignment, lapses=(*self.assignment.lapses, *lapses)[-MAX_LAPSES:]))

    def _open(self, passes: int, now: float) -> None:
        """Assign the next passes: this node owns their positions until others ask for them."""
        opened = (self.assignment.opened // self._size + passes) * self._size
        if self.limit is not None:
            opened = min(opened, self.limit)
        new = Ranges(((self.assignment.opened, opened),))
        self._holdings.held |= new - self._reservations.trained() - self._reservations.owned(now)
        self._write(replace(self.assignment, opened=opened))

    def _write(self, assignment: Assignment) -> None:
        """Store a changed assignment under the next number, so that it replaces the earlier one everywhere."""
        self.assignment = replace(assignment, number=assignment.number + 1)

"""Share out the samples of a run among its nodes by demand: each position belongs to one node at a time.

A node that runs low asks the node that would finish last, and gets the end of what that one holds of each pass, so that
all nodes train the same pass at a time. Nodes choose whom to ask by the reservations that they gossip. These may be late or
missing: a wrong guess costs one message. Ownership moves only by an answer, by the last reservation of a node that leaves,
and by the assigner (see `assigner`).
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterable
from dataclasses import dataclass, replace

from adpsgd_node.core.assignment.asking import Asking, mean_speed, pass_ends, portion, up_to
from adpsgd_node.core.assignment.assigner import Assigner
from adpsgd_node.core.assignment.config import AssignmentConfig
from adpsgd_node.core.assignment.holdings import AnswerLog, Holdings, Pace
from adpsgd_node.core.assignment.message import MAX_RANGES, Answer, Ask, Assignment, Gossip, Reservation
from adpsgd_node.core.assignment.ranges import EMPTY, Ranges
from adpsgd_node.core.assignment.reservations import Reservations
from adpsgd_node.ids import NodeId

GOSSIPED_RESERVATIONS = 16
"""Reservations of other nodes that are passed on at a time."""
LONGEST_POLL_S = 1.0
"""Longest time between two looks for a node to ask, while this one has little work."""
SHARED_PASSES = 6
"""Passes of each of which an answer gives a part. Later ones are given in one piece, and shared when they come near."""
NO_LIMIT = 1 << 62
"""A position that no run reaches."""


@dataclass(frozen=True, slots=True)
class Founded:
    """This node has begun the run, or nobody assigns its samples: it assigns those that follow."""

    trained: int = 0
    """Samples that the run has trained before, as when it resumes from a checkpoint."""
    later: Ranges = EMPTY
    """Positions from `trained` on that are trained, too."""

    @classmethod
    def after(cls, trained: Ranges) -> Founded:
        """Return the event for a run that has trained these positions."""
        first = trained.spans[0][1] if trained and not trained.spans[0][0] else 0
        return cls(first, trained - trained.first(first))


@dataclass(frozen=True, slots=True)
class LimitChanged:
    """The run trains so many samples in all; None: no target is known."""

    samples: int | None


@dataclass(frozen=True, slots=True)
class MembersChanged:
    """The live members according to membership."""

    live: frozenset[NodeId]


@dataclass(frozen=True, slots=True)
class Heard:
    """Another node passed on what it knows."""

    gossip: Gossip


@dataclass(frozen=True, slots=True)
class Asked:
    """Another node asks for samples."""

    ask: Ask


@dataclass(frozen=True, slots=True)
class Answered:
    """Another node has answered an ask."""

    answer: Answer


@dataclass(frozen=True, slots=True)
class Leaving:
    """The script trains no more, and the node leaves the run."""


@dataclass(frozen=True, slots=True)
class SendAsk:
    to: NodeId
    ask: Ask


@dataclass(frozen=True, slots=True)
class SendAnswer:
    to: NodeId
    answer: Answer


@dataclass(frozen=True, slots=True)
class SendGossip:
    """Send this now: it leaves this node's samples to `to`."""

    to: NodeId
    gossip: Gossip


Event = Founded | LimitChanged | MembersChanged | Heard | Asked | Answered | Leaving
Effect = SendAsk | SendAnswer | SendGossip


class AssignmentProtocol:
    """The samples of one node. Pass it events, carry out its effects, and call `expire` at `deadline`.

    The trainer's side are `draw`, `trained` and `returned`, which never wait for another node.
    """

    def __init__(
        self, node: NodeId, size: int, *, batch: int, rng: random.Random, config: AssignmentConfig | None = None
    ) -> None:
        """size: samples in the data set. batch: samples in a step of this node."""
        self.node = node
        self.batch = batch
        self.resting = False
        """Whether the script trains no assigned samples for now: this node then asks for none, and gives all away."""
        self._size = size
        self._config = config or AssignmentConfig()
        self._rng = rng
        self._reservations = Reservations(node, self._config.late_s)
        self._holdings = Holdings(size)
        self._assigner = Assigner(node, size, self._reservations, self._holdings, self._config)
        self._asking = Asking(self._config, size)
        self._journal = AnswerLog()
        self._pace = Pace()
        self._number = 0
        self._lapsed_at = 0
        self._final_reservation: Reservation | None = (
            None  # the reservation with which this node left; None: it has not left
        )
        self._leaving = False
        self._left_here = EMPTY  # positions that leaving nodes left to this one, and that another one still mentions
        self._look_at = math.inf
        self._audit_at = 0.0
        self._ran_at: float | None = None

    @property
    def assignment(self) -> Assignment:
        """How far the run's samples are assigned and trained, as far as this node knows."""
        return self._assigner.assignment

    @property
    def finished(self) -> bool:
        """Whether all samples up to the run's limit are trained."""
        return self._assigner.limit is not None and self.assignment.completed_offset >= self._assigner.limit

    @property
    def reassigned(self) -> int:
        """Samples that this node has reassigned, as their owner was gone."""
        return self._assigner.reassigned

    @property
    def held(self) -> Ranges:
        """Positions that this node can draw."""
        return self._holdings.held

    @property
    def reserve(self) -> Ranges:
        """Positions that this node can train without an answer: its own, then those that are assigned to no node yet."""
        unopened = Ranges.of([(self.assignment.opened, self._assigner.limit or NO_LIMIT)])
        return self._holdings.drawn | self._holdings.held | (unopened - self._holdings.trained)

    @property
    def all_trained(self) -> Ranges:
        """Positions that some node is known to have trained."""
        below = Ranges(((0, self.assignment.completed_offset),) if self.assignment.completed_offset else ())
        return below | self._reservations.trained() | self._holdings.trained

    def draw(self, samples: int, now: float) -> Ranges:
        """Return the next positions to train, at most `samples`, all of one pass. Empty: nothing is held now."""
        idle = not self._holdings.under_way
        drawn = self._holdings.draw(samples)
        if idle and drawn:
            self._pace.begin(now)
        self._plan(now)
        return drawn

    def trained(self, samples: int, now: float, early: Ranges = EMPTY) -> None:
        """Count a step: it has trained the samples that were drawn first.

        early: positions of the reserve that were trained without being drawn; they may be named again. Once this
        node's reservation has them, no node assigns or holds them.
        """
        counted = self._holdings.train(samples)
        if early:
            counted += self._holdings.train_early(early & Ranges(((self.assignment.completed_offset, NO_LIMIT),)))
        if counted:
            self._pace.trained(counted, now, more=bool(self._holdings.under_way))

    def returned(self, positions: Ranges) -> None:
        """Hold drawn positions again that no step will use, as when a loader begins again."""
        self._holdings.take_back(positions)

    def gossip(self, now: float) -> Gossip:
        """Return what to tell another node. Call it about once a second for a random member, and for its answer."""
        return Gossip(
            self.assignment,
            (
                self._reservation(now),
                *self._reservations.sample(GOSSIPED_RESERVATIONS, self.assignment.completed_offset, self._rng),
            ),
        )

    def handle(self, event: Event, now: float) -> tuple[Effect, ...]:
        """Process one event; return what to send."""
        self._wake(now)
        match event:
            case Heard(gossip):
                self._hear(gossip.assignment, gossip.reservations, now)
            case Asked(ask):
                answer = self._answer(ask, now)
                self._plan(now)
                return (SendAnswer(ask.reservation.node, answer),)
            case Answered(answer):
                self._take(answer, now)
            case MembersChanged(live):
                self._reservations.live = live
                self._asking.turn_from(self._reservations.live)
            case LimitChanged(samples):
                self._assigner.limit = samples
            case Founded(trained, later):
                self._holdings.trained |= later
                self._assigner.found(trained)
                self._reservation(now)
                self._assigner.open_ahead(now)
            case Leaving():
                self._leaving = True
        if self._leaving:
            return self._leave(now)
        self._plan(now)
        return ()

    def deadline(self) -> float:
        """Return when to call `expire` if no event comes before."""
        return min(self._audit_at, self._look_at if self._asking.asked is None else self._asking.repeat_at)

    def expire(self, now: float) -> tuple[Effect, ...]:
        """Ask for samples if there is little work, repeat an unanswered ask, and do what the assigner has to do."""
        self._wake(now)
        if self._final_reservation is not None:  # this node has left
            return ()
        if now >= self._audit_at:
            self._audit(now)
        owner = None
        if self._asking.asked is not None:
            if now < self._asking.repeat_at:
                return ()
            owner = self._asking.overdue(now)
        if owner is None and (self.resting or self._low(now)):  # else what was sent to a resting node is never trained
            owner = self._asking.silent(self._reservations.live, now)
        if owner is None and self._low(now):
            assigner = None if self._assigner.exhausted else self.assignment.assigner
            owner = self._asking.choose(self._reservation(now), self._reservations, assigner, now)
        self._plan(now, looked=True)
        if owner is None:
            return ()
        number = self._asking.begin(owner, now)
        return (SendAsk(owner, Ask(number, self._reservation(now))),)

    def _audit(self, now: float) -> None:
        """Forget nodes that are gone, take over from an assigner that is gone, and do the assigner's regular work."""
        self._audit_at = now + self._config.audit_s

        def gone(node: NodeId) -> bool:
            return not self._reservations.there(node, now)

        self._journal.forget(gone)
        self._asking.forget(gone)
        self._assigner.succeed(now)
        self._reservation(now)
        self._assigner.open_ahead(now)
        self._assigner.audit(now)
        self._follow_assignment()

    def _hear(self, assignment: Assignment, reservations: Iterable[Reservation], now: float) -> None:
        """Merge what another node passed on: the assignment, and what nodes say about themselves (their reservations)."""
        if self._assigner.hear(assignment, now):
            self._follow_assignment()
        for reservation in reservations:
            if reservation.node == self.node or not self._reservations.hear(reservation, now):
                continue
            self._holdings.held |= self._journal.hear(reservation)  # given to a node that has left without it
            self._holdings.held -= reservation.trained
            if reservation.heir == self.node:
                self._left_here |= reservation.held
        self._inherit(now)

    def _inherit(self, now: float) -> None:
        """Own the positions that leaving nodes left to this one, once no other node mentions them.

        A node that had given some of them away mentions them until it hears that its answer has arrived. And if the
        node that left had seemed dead before, another one may own them.
        """
        if self._left_here:
            others = self._reservations.owned(now, but=self.node)
            self._holdings.held |= self._left_here - others - self._reservations.trained() - self._mine
            self._left_here &= others

    def _answer(self, ask: Ask, now: float) -> Answer:
        """Give the asker its part, or what the same ask was given before."""
        self._hear(Assignment(), (ask.reservation,), now)  # an empty assign is older than any other
        asker = ask.reservation.node
        given = self._journal.earlier(asker, ask.number)
        if given is None:
            gives = self._final_reservation is None and asker != self.node and self._reservations.there(asker, now)
            given = self._give(ask.reservation, now) if gives else EMPTY
            self._journal.record(asker, ask.number, given)
        return Answer(ask.number, given, self._reservation(now))

    def _give(self, asker: Reservation, now: float) -> Ranges:
        """Give the asker its part. If there is nothing for it, but another pass to come, open that one first."""
        given = self._part(asker, now) or self._part(asker, now, refused=True)
        given = Ranges(given.spans[:MAX_RANGES])  # as many ranges as an answer may have
        self._holdings.held -= given
        return given

    def _part(self, asker: Reservation, now: float, *, refused: bool = False) -> Ranges:
        """Return the positions to give to the asker. refused: whether it would get none unless a pass is opened."""
        if self.resting:
            self._assigner.open_ahead(now, refused=refused)
            return self._holdings.held
        self._reservation(now)
        self._assigner.open_ahead(now, refused=refused)
        me, held, given = self._reservation(now), self._holdings.held, EMPTY
        others = [
            reservation
            for reservation in self._reservations.members()
            if reservation.node not in (asker.node, self.node)
        ]
        for end in (*pass_ends(held, self._size, SHARED_PASSES), None):
            taker = replace(asker, held=asker.held | given, load=asker.load + given.total)
            giver = replace(me, held=held - given, load=me.load - given.total)
            taker, giver, *rest = (up_to(reservation, end) for reservation in (taker, giver, *others))
            given |= self._aligned(giver.held, portion(taker, giver, [taker, giver, *rest]), asker.batch)
        return given

    def _aligned(self, held: Ranges, samples: int, batch: int) -> Ranges:
        """Return about the last `samples` of `held`, cut where a step of `batch` samples begins on one machine."""
        if not samples:
            return EMPTY
        start = held.last(samples).spans[0][0]
        earlier = start - start % self._size % batch
        later = min(earlier + batch, (start // self._size + 1) * self._size)
        cut = later if earlier < start and later < held.spans[-1][1] else earlier
        return held - Ranges(((0, cut),) if cut else ())

    def _take(self, answer: Answer, now: float) -> None:
        """Own the positions in an answer, if it is the first one to an ask of this node."""
        self._hear(Assignment(), (answer.reservation,), now)  # an empty assign is older than any other
        if (
            self._asking.answered(answer.reservation, answer.number, given=bool(answer.ranges))
            and self._final_reservation is None
        ):
            self._holdings.held |= answer.ranges - self._reservations.trained()

    def _follow_assignment(self) -> None:
        """Forget positions below the assignment's completed offset, as all are trained. Drop what is held if the assignment says to.

        It does so if this node seemed dead for a while, and what it held was reassigned.
        """
        completed_offset = self.assignment.completed_offset
        self._reservations.settle(completed_offset)
        below = Ranges(((0, completed_offset),) if completed_offset else ())
        self._holdings.trained -= below
        self._holdings.held -= below
        if any(lapse.node == self.node and lapse.number >= self._lapsed_at for lapse in self.assignment.lapses):
            self._holdings.held = EMPTY
            self._asking.drop()
            self._number += 1
            self._lapsed_at = self._number

    def _leave(self, now: float) -> tuple[Effect, ...]:
        """Leave all that is not trained to the assigner, or if that is this node, to the first of the others.

        If there is no other, leave it to the first one that comes.
        """
        self._holdings.take_back(self._holdings.drawn)
        others = self._reservations.others(now)
        if not others or self._final_reservation is not None:
            return ()
        heir = self.assignment.assigner if self.assignment.assigner in others else min(others)
        if self.assignment.assigner == self.node:
            self._assigner.hand_over(heir)
        self._final_reservation = replace(self._reservation(now), heir=heir, load=0)
        self._asking.drop()
        self._audit_at = self._look_at = math.inf
        return (SendGossip(heir, self.gossip(now)),)

    def _reservation(self, now: float) -> Reservation:
        """Return what this node says about itself (its reservation), with a new number; once it has left, its last reservation."""
        if self._final_reservation is not None:
            return self._final_reservation
        holdings = self._holdings
        self._number += 1
        held, trained = holdings.held.lowest(MAX_RANGES), holdings.trained.lowest(MAX_RANGES)
        kept = holdings.drawn | self._journal.on_the_way
        if held is not holdings.held or trained is not holdings.trained:  # more ranges than a reservation may have
            kept |= (holdings.held | holdings.trained) - held - trained
        reservation = Reservation(
            node=self.node,
            number=self._number,
            held=held,
            trained=trained,
            kept=kept.bridged(MAX_RANGES),
            load=holdings.load,
            speed=self._speed(now),
            batch=self.batch,
            asks=self._asking.last,
            waiting=self._asking.waiting,
        )
        self._reservations.hear(reservation, now)
        return reservation

    @property
    def _mine(self) -> Ranges:
        """Positions that this node owns: held, drawn, or given away in an answer that may not have arrived."""
        return self._holdings.held | self._holdings.drawn | self._journal.on_the_way

    def _low(self, now: float) -> bool:
        """Return whether this node has so little work that it should ask for more."""
        return not self.resting and self._left_s(now) < self._config.ahead_s

    def _left_s(self, now: float) -> float:
        """Return how long this node's work lasts in the first pass that is not trained; 0: its speed is not known."""
        speed, end = self._speed(now), (self.assignment.completed_offset // self._size + 1) * self._size
        load = self._holdings.under_way + (self._holdings.held & Ranges(((0, end),))).total
        return max(0.0, load / speed - self._pace.elapsed_s(now)) if speed else 0.0

    def _speed(self, now: float) -> float:
        """Return this node's samples per second; 0: not known yet, as its first step has not ended."""
        if self._pace.known:
            return self._pace.speed(now)
        others = [
            reservation
            for reservation in self._reservations.members()
            if reservation.speed and reservation.node != self.node
        ]
        return self._pace.speed(now, self.batch, mean_speed(others)) if others else 0.0

    def _plan(self, now: float, *, looked: bool = False) -> None:
        """Set when to look again for a node to ask: the less work is left, the sooner. looked: it has just looked."""
        if self._final_reservation is not None:
            return
        left_s = self._left_s(now)
        if left_s >= self._config.ahead_s:
            self._look_at = now + max(self._config.poll_s, left_s - self._config.ahead_s)
        else:
            pause_s = min(LONGEST_POLL_S, max(self._config.poll_s, left_s / 8))
            self._look_at = now + pause_s if looked else min(self._look_at, now + pause_s)

    def _wake(self, now: float) -> None:
        """If this node did not run for a while, assign nothing for now: others may have taken it for dead."""
        if self._ran_at is not None and now - self._ran_at > self._config.late_s:
            self._assigner.pause(now)
        self._ran_at = now

"""Share the samples of a run among its nodes by demand, as a state machine without I/O.

Samples are named by their *positions* in the run (see `order`), and each position belongs to one node at a time. A node
that runs low asks the node that would finish last. That node gives away the end of what it holds of each pass (epoch),
so that all nodes train the same pass at the same time.

Nodes choose whom to ask by gossiped *reservations*, in which each node states its positions and its speed. Reservations
may be late or missing, but a wrong choice costs only one message. Ownership moves in only three ways: by an answer to
an ask, by the last reservation of a node that leaves, and by the assigner (see `assigner`).
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterable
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
"""Most reservations of other nodes in one gossip message."""
LONGEST_POLL_S = 1.0
"""Longest time between two searches for a node to ask, while this node has little work."""
SHARED_PASSES = 6
"""Number of passes that an answer divides one by one. Positions of later passes are given in one piece, and are shared
again when those passes come near."""
NO_LIMIT = 1 << 62
"""A position that no run reaches."""


@dataclass(frozen=True, slots=True)
class Founded:
    """Event: this node becomes the first assigner, because it began the run or no other node assigns samples."""

    trained: int = 0
    """Number of positions that the run has trained from its start without a gap, as when it resumes a checkpoint."""
    later: Ranges = EMPTY
    """Positions beyond `trained` that are trained too, and must not be assigned again."""

    @classmethod
    def after(cls, trained: Ranges) -> Founded:
        """Return the event for a run that has trained these positions."""
        first = trained.spans[0][1] if trained and not trained.spans[0][0] else 0
        return cls(first, trained - trained.first(first))


@dataclass(frozen=True, slots=True)
class LimitChanged:
    """Event: the total number of samples that the run trains has changed. `samples` is None if no target is known."""

    samples: int | None


@dataclass(frozen=True, slots=True)
class MembersChanged:
    """Event: the set of nodes that the membership protocol takes to be alive has changed."""

    live: frozenset[NodeId]


@dataclass(frozen=True, slots=True)
class Heard:
    """Event: gossip from another node has arrived."""

    gossip: Gossip


@dataclass(frozen=True, slots=True)
class Asked:
    """Event: another node asks for samples."""

    ask: Ask


@dataclass(frozen=True, slots=True)
class Answered:
    """Event: another node has answered an ask of this node."""

    answer: Answer


@dataclass(frozen=True, slots=True)
class Leaving:
    """Event: the script has stopped training, and this node leaves the run."""


@dataclass(frozen=True, slots=True)
class SendAsk:
    """Effect: ask the node `to` for samples."""

    to: NodeId
    ask: Ask


@dataclass(frozen=True, slots=True)
class SendAnswer:
    """Effect: answer an ask of the node `to`."""

    to: NodeId
    answer: Answer


@dataclass(frozen=True, slots=True)
class SendGossip:
    """Effect: send this gossip at once. It has this node's last reservation, by which `to` inherits its samples."""

    to: NodeId
    gossip: Gossip


Event = Founded | LimitChanged | MembersChanged | Heard | Asked | Answered | Leaving
Effect = SendAsk | SendAnswer | SendGossip


class AssignmentProtocol:
    """Decides which samples one node trains. Pass it events, carry out its effects, and call `expire` at `deadline`.

    The trainer is served through `draw`, `trained` and `returned`, which never wait for another node.
    """

    def __init__(
        self,
        node: NodeId,
        size: int,
        *,
        batch: int,
        rng: random.Random,
        config: AssignmentConfig | None = None,
        counter_of: Callable[[NodeId], int] = lambda _: 0,
    ) -> None:
        """Start without any samples.

        size: number of samples in the data set, and so in a pass.
        batch: number of samples in one step of this node.
        counter_of: returns the samples that another node has added to the run's progress.
        """
        self.node = node
        self.batch = batch
        self.resting = False
        """Whether the script wants no assigned samples at present. A resting node seeks no further samples, and gives
        all that it holds to a node that asks."""
        self.counted: int | None = None
        """Samples that this node has added to the run's progress. The caller updates it after each `trained`."""
        self.repeated = 0
        """Number of `Assignment.repeats` that this node has trained, and must not add to the run's progress."""
        self._size = size
        self._config = config or AssignmentConfig()
        self._rng = rng
        self._reservations = Reservations(node, self._config.late_s)
        self._holdings = Holdings(size)
        self._assigner = Assigner(node, size, self._reservations, self._holdings, self._config)
        self._assigner.counter_of = counter_of
        self._asking = Asking(self._config, size)
        self._journal = AnswerLog()
        self._pace = Pace()
        self._number = 0
        """Number of this node's latest reservation."""
        self._lapsed_at = 0
        """Value of `_number` when this node last obeyed a `Lapse`. Lapses with a lower number are ignored."""
        self._final_reservation: Reservation | None = None
        """The reservation with which this node left the run; None if it has not left."""
        self._leaving = False
        self._left_here = EMPTY
        """Positions that this node has inherited from leaving nodes, but that another node's reservation still lists.
        """
        self._search_at = math.inf
        """Time of the next search for a node to ask."""
        self._audit_at = 0.0
        self._ran_at: float | None = None
        """Time of the last call of `handle` or `expire`; None before the first call."""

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
        return self._within_limit(self._holdings.held)

    def _within_limit(self, positions: Ranges) -> Ranges:
        """Leave out the positions of passes that were opened before the run's limit was known, or was lowered."""
        limit = self._assigner.limit
        if limit is None or self.assignment.opened <= limit:
            return positions
        return positions & Ranges.of([(0, limit)])

    @property
    def reserve(self) -> Ranges:
        """Positions that the trainer may use without waiting for a peer: this node's own, then the unassigned ones."""
        unopened = Ranges.of([(self.assignment.opened, self._assigner.limit or NO_LIMIT)])
        # A resumed checkpoint may have trained some of a pass that is not open yet, which only the founder has noted.
        return self._holdings.drawn | self.held | (unopened - self.all_trained)

    @property
    def all_trained(self) -> Ranges:
        """Positions that some node is known to have trained."""
        below = Ranges(((0, self.assignment.completed_offset),) if self.assignment.completed_offset else ())
        return below | self._reservations.trained() | self._holdings.trained

    def last_counts(self, now: float) -> dict[NodeId, int]:
        """Return the samples that each dead node had counted at its last reservation, which may be its last word."""
        return {last.node: last.counted for last in self._reservations.gone(now) if last.counted and last.heir is None}

    def draw(self, samples: int, now: float) -> Ranges:
        """Return up to `samples` positions to train next, all of one pass. The result is empty if none are held."""
        idle = not self._holdings.under_way
        drawn = self._holdings.draw(min(samples, self.held.total))
        if idle and drawn:
            self._pace.begin(now)
        self._plan(now)
        return drawn

    def trained(self, samples: int, now: float, early: Ranges = EMPTY) -> None:
        """Record that the trainer has trained `samples` further samples, in the order in which they were drawn.

        early: positions of the `reserve` that the trainer has trained without a call of `draw`. Passing the same
            positions again is harmless. Once this node's reservation lists them, no node assigns or holds them.
        """
        before, counted = self._holdings.trained, self._holdings.train(samples)
        if early:
            counted += self._holdings.train_early(early & Ranges(((self.assignment.completed_offset, NO_LIMIT),)))
        if counted:
            self.repeated += ((self._holdings.trained & self.assignment.repeats) - before).total
            self._pace.trained(counted, now, more=bool(self._holdings.under_way))

    def holds_last_samples(self, limit: int) -> bool:
        """Return whether another node is idle, as all samples up to `limit` are assigned, and this one has drawn some.

        No node can ask for drawn samples, so the run cannot end until this node trains them or leaves.
        """
        holdings = self._holdings
        if not holdings.under_way or holdings.held.total > self.batch:
            return False
        loads = [one.load for one in self._reservations.members() if one.node != self.node]
        return 0 in loads and (Ranges(((0, limit),)) - self.all_trained).total <= holdings.load + sum(loads)

    def returned(self, positions: Ranges) -> None:
        """Mark drawn positions as unused again, because no step will use them, as when a loader starts over."""
        self._holdings.take_back(positions)

    def gossip(self, now: float) -> Gossip:
        """Return the gossip to send: about once a second to a random member, and in the reply to a peer's call."""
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
        return min(self._audit_at, self._search_at if self._asking.asked is None else self._asking.repeat_at)

    def expire(self, now: float) -> tuple[Effect, ...]:
        """Do the work that is due at `deadline`, and return what to send.

        This does the regular audit, repeats an unanswered ask, and asks for samples if this node has little work.
        """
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
        # A resting node repeats its open asks too, or else the samples in a lost answer would never be trained.
        if owner is None and (self.resting or self._low(now)):
            owner = self._asking.silent(self._reservations.live, now)
        if owner is None and self._low(now):
            assigner = None if self._assigner.exhausted else self.assignment.assigner
            owner = self._asking.choose(self._reservation(now), self._reservations, assigner, now)
        self._plan(now, searched=True)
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
        """Merge an assignment and reservations that another node has sent."""
        if self._assigner.hear(assignment, now):
            self._follow_assignment()
        for reservation in reservations:
            if reservation.node == self.node or not self._reservations.hear(reservation, now):
                continue
            self._holdings.held |= self._journal.hear(reservation)  # an answer whose asker left without it
            self._holdings.held -= reservation.trained
            if reservation.heir == self.node:
                self._left_here |= reservation.held
        self._inherit(now)

    def _inherit(self, now: float) -> None:
        """Hold the positions that this node has inherited from leaving nodes, once no other node lists them.

        Another node may list them for two reasons. It gave them to the leaving node, and has not yet heard that its
        answer arrived. Or the leaving node seemed dead earlier, and its positions were reassigned.
        """
        if self._left_here:
            others = self._reservations.owned(now, but=self.node)
            self._holdings.held |= self._left_here - others - self._reservations.trained() - self._mine
            self._left_here &= others

    def _answer(self, ask: Ask, now: float) -> Answer:
        """Answer an ask with the asker's part of the held positions. A repeated ask gets the same positions again."""
        self._hear(Assignment(), (ask.reservation,), now)  # an empty assignment changes nothing
        asker = ask.reservation.node
        given = self._journal.earlier(asker, ask.number)
        if given is None:
            gives = self._final_reservation is None and asker != self.node and self._reservations.there(asker, now)
            given = self._give(ask.reservation, now) if gives else EMPTY
            self._journal.record(asker, ask.number, given)
        return Answer(ask.number, given, self._reservation(now))

    def _give(self, asker: Reservation, now: float) -> Ranges:
        """Remove the asker's part from the held positions, and return it.

        If the part is empty and this node is the assigner, it tries again after opening a further pass, if one is due.
        """
        given = self._part(asker, now) or self._part(asker, now, refused=True)
        given = Ranges(given.spans[:MAX_RANGES])  # as many ranges as an answer may have
        self._holdings.held -= given
        return given

    def _part(self, asker: Reservation, now: float, *, refused: bool = False) -> Ranges:
        """Return the positions to give to the asker, without removing them.

        refused: whether the asker would get nothing unless a pass is opened; see `Assigner.open_ahead`.
        """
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
        # Divide pass by pass, counting what was given of earlier passes, so that all finish each pass together.
        for end in (*pass_ends(held, self._size, SHARED_PASSES), None):
            taker = replace(asker, held=asker.held | given, load=asker.load + given.total)
            giver = replace(me, held=held - given, load=me.load - given.total)
            taker, giver, *rest = (up_to(reservation, end) for reservation in (taker, giver, *others))
            given |= self._aligned(giver.held, portion(taker, giver, [taker, giver, *rest]), asker.batch)
        return given

    def _aligned(self, held: Ranges, samples: int, batch: int) -> Ranges:
        """Return about the last `samples` positions of `held`, cut at a multiple of `batch` from the start of a pass.

        There a step would begin if one machine trained the whole pass.
        """
        if not samples:
            return EMPTY
        start = held.last(samples).spans[0][0]
        earlier = start - start % self._size % batch
        later = min(earlier + batch, (start // self._size + 1) * self._size)
        cut = later if earlier < start and later < held.spans[-1][1] else earlier
        return held - Ranges(((0, cut),) if cut else ())

    def _take(self, answer: Answer, now: float) -> None:
        """Hold the positions in an answer, unless the answer is a duplicate or outdated, or this node has left."""
        self._hear(Assignment(), (answer.reservation,), now)  # an empty assignment changes nothing
        if (
            self._asking.answered(answer.reservation, answer.number, given=bool(answer.ranges))
            and self._final_reservation is None
        ):
            self._holdings.held |= answer.ranges - self._reservations.trained()

    def _follow_assignment(self) -> None:
        """Forget the positions below the completed offset, which are all trained, and obey a new `Lapse` of this node.

        A lapse makes this node drop all that it holds: it seemed dead for a while and its positions were reassigned, or
        another node holds some of them too.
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
        """Hand all untrained positions to an heir, and return the message that tells the heir.

        The heir is the assigner. If the assigner is this node or is gone, the heir is the first other node by name. If
        there is no other node, nothing happens yet, and the first node that appears inherits.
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
        self._audit_at = self._search_at = math.inf
        return (SendGossip(heir, self.gossip(now)),)

    def _reservation(self, now: float) -> Reservation:
        """Build this node's reservation under a new number, store it among the known reservations, and return it.

        Callers that ignore the result only bring the stored reservation up to date. Once this node has left, the result
        is always its final reservation.
        """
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
            counted=self.counted,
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
        """Return the seconds of work that this node has in the first unfinished pass; 0 if its speed is unknown."""
        speed, end = self._speed(now), (self.assignment.completed_offset // self._size + 1) * self._size
        load = self._holdings.under_way + (self._holdings.held & Ranges(((0, end),))).total
        return max(0.0, load / speed - self._pace.elapsed_s(now)) if speed else 0.0

    def _speed(self, now: float) -> float:
        """Return this node's samples per second; 0 if that is not known yet (see `Pace.speed`)."""
        if self._pace.known:
            return self._pace.speed(now)
        others = [
            reservation
            for reservation in self._reservations.members()
            if reservation.speed and reservation.node != self.node
        ]
        return self._pace.speed(now, self.batch, mean_speed(others)) if others else 0.0

    def _plan(self, now: float, *, searched: bool = False) -> None:
        """Schedule the next search for a node to ask: the less work is left, the sooner.

        searched: whether a search has just been made. If not, a node with little work never postpones its next search.
        """
        if self._final_reservation is not None:
            return
        left_s = self._left_s(now)
        if left_s >= self._config.ahead_s:
            self._search_at = now + max(self._config.poll_s, left_s - self._config.ahead_s)
        else:
            pause_s = min(LONGEST_POLL_S, max(self._config.poll_s, left_s / 8))
            self._search_at = now + pause_s if searched else min(self._search_at, now + pause_s)

    def _wake(self, now: float) -> None:
        """Pause assigning if this node has not run for `late_s`, because other nodes may have taken it for dead."""
        if self._ran_at is not None and now - self._ran_at > self._config.late_s:
            self._assigner.pause(now)
        self._ran_at = now

"""Schedule D-PSGD's rounds: after each step a node averages once with each neighbor.

This is algorithm 1 of Lian et al. 2017, arXiv 1705.09056:

    x_i <- x_i + sum_j w_ij (x_j - x_i)          from the parameters after the same step on both sides of an edge

A round begins with a step. It is over when this node has exchanged with every neighbor that still counts. A neighbor no
longer counts once membership has declared it dead, or it has left, stopped or been quarantined. The trainer computes
its next step during the round, but applies it only afterwards.

Each edge is one exchange. `opens` decides which end opens it, and the exchange carries that node's round. If the other
node is in an earlier round, or between two rounds, the exchange waits until that node gets there. Nobody waits for a
node that is in no round because its trainer makes no more steps: the other end opens the exchange.

All nodes number rounds alike, although their steps differ. A node that joins late, or was cut off, hears from its peers
how far they are, and numbers its next round accordingly. Until then it exchanges at once with peers in later rounds,
and these do not wait for it in a round that it will never be in. This prevents circular waits: a node waits only for
nodes in its own round or an earlier one, and two nodes in the same round do exchange. (If each node counted for itself,
a newcomer that meets one neighbor in its round 640 and another in its round 643 would block all three forever.)
"""

from __future__ import annotations

import random
import zlib
from dataclasses import dataclass

from adpsgd_node.core.backoff import backoff_s
from adpsgd_node.core.exchange.frame import Outcome

FIRST_RETRY_S = 0.01
LARGEST_RETRY_S = 1.0
"""First and longest pause before a failed exchange is tried again, as long as the peer is a neighbor."""
LEAST_JITTER = 0.5
"""A pause is drawn uniformly between this fraction of its length and its full length."""

MAX_HEARD = 1 << 61
"""Largest round number accepted from a peer. A false one thus stays far below `MAX_ROUND`, the limit of the
protocol."""

MET = frozenset({Outcome.COMPLETE, Outcome.PARTIAL, Outcome.BROKEN})
"""Outcomes after which an edge is done for the round. After a broken exchange both sides keep the same chunks, or
none."""


@dataclass(frozen=True, slots=True)
class RoundStepped:
    """The trainer has made `step` steps, and waits for the round after the last one."""

    step: int


@dataclass(frozen=True, slots=True)
class Resumed:
    """The trainer makes steps from now on."""


@dataclass(frozen=True, slots=True)
class Paused:
    """No trainer makes steps, or its model must not reach others.

    Rounds then end at once, and every peer that opens an exchange is admitted.
    """


@dataclass(frozen=True, slots=True)
class RoundNeighborsChanged:
    names: tuple[str, ...]
    opened_here: frozenset[str]
    """The neighbors to which this node opens the exchange."""
    never_called: frozenset[str] = frozenset()
    """Neighbors that nobody can call: only they open exchanges."""


@dataclass(frozen=True, slots=True)
class RoundNeighborRenewed:
    """A neighbor was restarted. Exchanges with its earlier process end by themselves."""

    name: str


@dataclass(frozen=True, slots=True)
class RoundRequested:
    """A peer has opened an exchange and waits for it to begin."""

    ticket: int
    """Identifies this exchange in later events. A peer may wait twice, once from before its restart."""
    peer: str
    round: int = 0
    """The round that the peer is in; 0: none."""


@dataclass(frozen=True, slots=True)
class Withdrawn:
    """A waiting peer has gone away."""

    ticket: int


@dataclass(frozen=True, slots=True)
class InboundEnded:
    """An admitted exchange has ended, successfully or not."""

    ticket: int
    began: bool = True
    """False if it was admitted but then declined: the peer will come again."""


@dataclass(frozen=True, slots=True)
class ParametersRefused:
    """A neighbor has refused this node's parameters in an exchange that the neighbor had opened.

    It may stop opening exchanges without saying so. So this node opens them, and hears the answer, until the neighbor
    opens one again.
    """

    name: str


@dataclass(frozen=True, slots=True)
class OutboundEnded:
    peer: str
    outcome: Outcome
    round: int = 0
    """The round that the peer was in; 0: none, or it did not say."""


@dataclass(frozen=True, slots=True)
class OpenRound:
    """Open an exchange with a neighbor, which may keep it waiting for any length of time."""

    peer: str


@dataclass(frozen=True, slots=True)
class Admit:
    """Admit an exchange that a peer has opened."""

    ticket: int


@dataclass(frozen=True, slots=True)
class Mixed:
    """The round after `step` is over: the trainer may apply its next step."""

    step: int


Event = (
    RoundStepped
    | Resumed
    | Paused
    | RoundNeighborsChanged
    | RoundNeighborRenewed
    | RoundRequested
    | Withdrawn
    | InboundEnded
    | ParametersRefused
    | OutboundEnded
)
Action = OpenRound | Admit | Mixed


def opens(own: str, other: str) -> bool:
    """Return whether `own`, and not `other`, opens the exchanges between them.

    Both nodes agree on this, and each opens the exchanges of about half of its edges.
    """
    low, high = sorted((own, other))
    return (own == low) == bool(zlib.crc32(f"{low}/{high}".encode()) & 1)  # names contain no "/"


class DPsgd:
    """The rounds of one node. Pass it events, carry out its actions, and call `expire` at `deadline`."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._step = 0
        self._in_round = False
        self._paused = True
        self._neighbors: tuple[str, ...] = ()
        self._opened_here: frozenset[str] = frozenset()
        self._never_called: frozenset[str] = frozenset()
        self._in_no_round: set[str] = set()
        """Peers that were in no round when last heard, or that refused this node's parameters: this node opens."""
        self._round = 0
        self._latest_round = 0
        """The latest round that any peer was in."""
        self._met: set[str] = set()
        """Neighbors with which this node has exchanged in this round."""
        self._outbound: set[str] = set()
        self._inbound: dict[int, RoundRequested] = {}
        """Admitted exchanges by ticket."""
        self._waiting: dict[int, RoundRequested] = {}
        self._failures: dict[str, int] = {}
        self._not_before: dict[str, float] = {}

    @property
    def round(self) -> int:
        """The round that this node is in; 0: none, as no trainer makes steps."""
        return 0 if self._paused else self._round

    def handle(self, event: Event, now: float) -> tuple[Action, ...]:
        """Process one event; return what to do now."""
        match event:
            case RoundStepped(step):
                self._begin(step)
            case Resumed():
                self._paused = False
            case Paused():
                self._paused = True
            case RoundNeighborsChanged(names, opened_here, never_called):
                self._met.difference_update(set(self._neighbors).difference(names))
                self._in_no_round.intersection_update(names)
                self._neighbors, self._opened_here, self._never_called = names, opened_here, never_called
                self._not_before = {name: at for name, at in self._not_before.items() if name in names}
                self._failures = {name: count for name, count in self._failures.items() if name in names}
            case RoundNeighborRenewed(
                name
            ):  # its new process has exchanged with nobody, and may be waiting for this node
                self._met.discard(name)
                self._in_no_round.discard(name)
            case RoundRequested(ticket, peer, round_):
                self._waiting[ticket] = event
                self._record_round(peer, round_)
            case Withdrawn(ticket):
                self._waiting.pop(ticket, None)
            case InboundEnded(ticket, began):
                ended = self._inbound.pop(ticket)
                if began and ended.round in (0, self._round):  # otherwise the peer is behind, and will come again
                    self._met.add(ended.peer)
            case ParametersRefused(name):
                if name in self._neighbors:
                    self._in_no_round.add(name)
            case OutboundEnded(peer, outcome, round_):
                self._outbound.discard(peer)
                if outcome in MET:
                    self._record_round(peer, round_)
                self._record_outcome(peer, outcome, now)
        return self._act(now)

    def deadline(self) -> float | None:
        """Return when to retry an exchange; None if there is none to retry."""
        if not self._in_round:
            return None
        return min((self._not_before.get(name, 0.0) for name in self._to_open()), default=None)

    def expire(self, now: float) -> tuple[Action, ...]:
        """Retry the exchanges whose pause is over."""
        return self._act(now)

    def _begin(self, step: int) -> None:
        """Begin the round after a step, unless it has begun already."""
        if step > self._step or not self._in_round:
            self._step, self._in_round = step, True
            self._round = max(self._round + 1, self._latest_round)
            self._met.clear()

    def _record_round(self, peer: str, round_: int) -> None:
        """Record the round that a peer says it is in; 0: none, as it makes no steps."""
        self._latest_round = max(self._latest_round, min(round_, MAX_HEARD))
        if round_:
            self._in_no_round.discard(peer)
        elif peer in self._neighbors:
            self._in_no_round.add(peer)

    def _record_outcome(self, peer: str, outcome: Outcome, now: float) -> None:
        """Record how an exchange that this node opened has ended. A failed one is opened again after a pause."""
        if outcome in MET:
            self._met.add(peer)
            self._failures.pop(peer, None)
            self._not_before.pop(peer, None)
            return
        failures = self._failures[peer] = self._failures.get(peer, 0) + 1
        longest = backoff_s(FIRST_RETRY_S, LARGEST_RETRY_S, failures - 1)
        self._not_before[peer] = now + longest * self._rng.uniform(LEAST_JITTER, 1.0)

    def _act(self, now: float) -> tuple[Action, ...]:
        """Return the exchanges that may begin now, and the end of the round if all of it is done."""
        actions: list[Action] = [Admit(ticket) for ticket in self._admissible()]
        if self._in_round and not self._paused:
            due = [name for name in self._to_open() if self._not_before.get(name, 0.0) <= now]
            self._outbound.update(due)
            actions += [OpenRound(name) for name in due]
        if self._in_round and (self._paused or not (self._not_met() or self._outbound or self._inbound)):
            self._in_round = False
            actions.append(Mixed(self._step))
        return tuple(actions)

    def _admissible(self) -> list[int]:
        """Remove and return the waiting exchanges that may begin now.

        During a round, these are all exchanges of peers that are in the same or an earlier round. The peer need not be
        a neighbor, as news of a member reaches one end of an edge before the other. A peer that is in no round is
        always admitted: it makes no steps, and others may be waiting until it is free for them. An exchange that this
        node has opened to the same peer does not matter. Both ends may open one while one of them begins to make steps
        again, and each could otherwise wait for the other.
        """
        if not (self._paused or self._in_round):
            return []
        admitted: list[int] = []
        admitted_peers = {asked.peer for asked in self._inbound.values()}
        for ticket, asked in self._waiting.items():
            if asked.peer not in admitted_peers and (self._paused or asked.round <= self._round):
                admitted.append(ticket)
                admitted_peers.add(asked.peer)
                self._inbound[ticket] = asked
        for ticket in admitted:
            del self._waiting[ticket]
        return admitted

    def _busy(self) -> set[str]:
        """Return the peers with which an exchange is running."""
        return self._outbound.union(asked.peer for asked in self._inbound.values())

    def _not_met(self) -> set[str]:
        """Return the neighbors still to exchange with in this round. One that waits in a later round does not count."""
        past = {asked.peer for asked in self._waiting.values() if asked.round > self._round}
        return set(self._neighbors) - self._met - past

    def _to_open(self) -> list[str]:
        """Return the neighbors to which this node still has to open the exchange of this round."""
        opened = self._opened_here | (self._in_no_round - self._never_called)
        wanted = self._not_met() & opened - self._busy()
        return [name for name in self._neighbors if name in wanted]

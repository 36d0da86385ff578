"""Decide when a node's model and its neighbors' models agree within the tolerance, without a coordinator.

After training has stopped, two nodes that average their whole models hold the same model, and two that compare
sketches of them know the distance. A node that has moved since then can be farther away by at most the distance that it
moved (triangle inequality). So each node sums up its own moves (the odometer), and

    |x_i - x_j| <= distance at their last meeting + moves of i since + moves of j since

Moves of other exchanges that ended while the two met count as moves since.

Each node accounts for its own moves: an edge is close when `distance + own moves <= tolerance / (2 * diameter)`. When
all nodes find all their edges close, neighbors are within tolerance / diameter of each other, and any two nodes are
within the tolerance. Any connected graph will do, so a sparse one is used (`partners`). A node also accounts to every
other node that it has met, as that node may rely on it: one with a partner in quarantine has all as neighbors.

Averaging never leaves the convex hull of the models, so models that are this close stay close. Only exchanges that
overlap may leave the hull, by a fraction of the remaining distance; the factor 2 allows for that.

All distances are relative to the norm of this node's model.

To agree after few exchanges, the nodes order them as a butterfly all-reduce, which averages n models in log2(n) stages
(`Sweeps`). In stage k, the members at the positions i and 2^k - 1 - i (mod n) of the sorted names average their models.
Each stage doubles the number of models that a node has the mean of. If n is a power of two, all nodes have the mean of
all models after one sweep through the stages; otherwise they are close to it, and further sweeps average the pairs that
still differ. For even n the pairs form a Knödel graph (Knödel 1975).

This order only saves exchanges: `Agreement` proves that the models agree, in whatever order they were averaged.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import zip_longest

STILL = 1e-6
"""If two models that have met before are at most this relative distance apart, neither has moved since. fp32 rounds at
6e-8."""
MAX_LATE_DIFFERENCES = 10_000
"""Up to this many exchanges between models that are farther apart count as progress, as each halves the distance; and
as many comparisons."""
MAX_PASSES = 8
"""The whole model may be averaged this many times without other progress before that counts as a standstill. An
exchange between other nodes, which this node does not see, may take as long."""

MAX_MOVES = 256
"""Moves whose times are kept; older ones count as later ones."""
MARGIN = 1.5
"""How much larger than its estimate the distance of two sketches may be."""

PATIENCE_S = 15.0
PATIENCE_EXCHANGES = 4
"""A node waits for a partner that is at an earlier stage for so many seconds, or for the time of so many exchanges if
that is longer. Then it averages out of order."""


@dataclass(frozen=True, slots=True)
class _Edge:
    """What is known of one neighbor's model."""

    distance: float
    """Upper bound of the distance when the two nodes last met."""
    odometer: float
    """This node's odometer at that time."""


class Agreement:
    """The distances from one node to its neighbors, measured since it stopped making steps."""

    def __init__(self, tolerance: float) -> None:
        self._tolerance = tolerance
        self._odometer = 0.0
        self._moves: deque[tuple[float, float]] = deque(maxlen=MAX_MOVES)
        """Times at which exchanges ended, and the odometer before each."""
        self._edges: dict[str, _Edge] = {}

    @property
    def met(self) -> Collection[str]:
        """The peers with which this node has averaged or compared its model."""
        return self._edges.keys()

    def reset(self) -> None:
        """Discard all distances, because this node or a peer has made another step."""
        self._edges.clear()
        self._moves.clear()
        self._odometer = 0.0

    def exchanged(
        self, peer: str, distance: float, *, began: float, now: float, distance_after: float | None = None
    ) -> None:
        """Record one exchange, which moved both models by half of `distance` towards each other.

        distance: relative distance before the exchange. distance_after: upper bound of the distance after it; infinite
        if only a part of the model was exchanged; None if the exchange was cut short.
        """
        if not math.isfinite(distance):
            self.reset()  # one of the two models was all zero, so there is no relative distance
            return
        moved_meanwhile = self.moved_since(began)  # by other exchanges
        self._moves.append((now, self._odometer))
        self._odometer += distance / 2
        bound = math.inf if distance_after is None else min(distance_after, distance) + moved_meanwhile
        self._edges[peer] = _Edge(bound, self._odometer)

    def compared(self, peer: str, distance: float, *, began: float) -> None:
        """Record the estimated distance of a peer's model, from a comparison that began at `began`."""
        if math.isfinite(distance):
            self._edges[peer] = _Edge(MARGIN * distance + self.moved_since(began), self._odometer)

    def moved_since(self, time: float) -> float:
        """Return how far exchanges that ended after `time` have moved this model."""
        moves = self._moves
        if len(moves) == MAX_MOVES and moves[0][0] > time:
            return self._odometer  # earlier moves after `time` may have been forgotten: count all
        return self._odometer - next((odometer for ended, odometer in moves if ended > time), self._odometer)

    def bound(self, peer: str) -> float:
        """Return how far `peer` may be, without its own moves; infinite before a complete exchange."""
        edge = self._edges.get(peer)
        return float("inf") if edge is None else edge.distance + self._odometer - edge.odometer

    def far(self, neighbors: Collection[str], diameter: int) -> list[str]:
        """Return the neighbors whose models may still differ too much from this one."""
        limit = self.limit(diameter)
        return sorted(name for name in neighbors if not self.bound(name) <= limit)

    def limit(self, diameter: int) -> float:
        """Return up to which bound a neighbor is close."""
        return self._tolerance / (2 * max(1, diameter))

    def widest(self, neighbors: Collection[str]) -> float:
        """Return the largest bound over `neighbors`; 0 without any."""
        return max((self.bound(name) for name in neighbors), default=0.0)


class AgreementProgress:
    """Decides whether to keep waiting for the models to agree: as long as anything brings them closer."""

    def __init__(self, patience_s: float, chunks: int, now: float) -> None:
        """patience_s: how long to wait without any progress. chunks: number of chunks of the model."""
        self._patience_s = patience_s
        self._max_averaged_between = MAX_PASSES * chunks
        self._last_at = now
        self._pending = math.inf
        self._late_differences = self._measured = 0
        self._chunks_averaged = -1
        self._max_useful_chunks = -1
        """While `chunks_averaged` is at most this, each further chunk counts as progress."""

    def keep_waiting(
        self, now: float, *, pending: int, late_differences: int, measured: int, chunks_averaged: int
    ) -> bool:
        """Return whether to keep waiting. Call this regularly.

        pending: members that do not agree yet. late_differences: exchanges since training stopped whose two models
        still differed; each brought them closer. measured: comparisons that told another distance than the last one
        with that neighbor, whose model thus moves. chunks_averaged: so far.
        """
        nearer = (
            pending < self._pending
            or self._late_differences < late_differences <= MAX_LATE_DIFFERENCES
            or self._measured < measured <= MAX_LATE_DIFFERENCES
        )
        self._pending, self._late_differences = min(pending, self._pending), late_differences
        self._measured = measured
        if nearer:
            self._max_useful_chunks = chunks_averaged + self._max_averaged_between
        if nearer or self._chunks_averaged < chunks_averaged <= self._max_useful_chunks:
            self._last_at = now
        self._chunks_averaged = chunks_averaged
        return now - self._last_at < self._patience_s


def stage_count(members: int) -> int:
    """Return the number of stages of a sweep. No two members are more hops apart."""
    return 0 if members < 2 else (members - 1).bit_length() + members % 2


def partners(names: Sequence[str], own: str, neighbors: Sequence[str], uncallable: Collection[str]) -> tuple[str, ...]:
    """Return the partner of `own` in each stage of a sweep; `own` itself where it has none.

    names: the members, sorted. neighbors: those with which it can exchange, sorted; at least one. uncallable: members
    that may be unable to exchange with each other. They get the even positions, as far as these go: with an even number
    of members, partners are odd and even. If two of them meet nevertheless, both take the same neighbor instead, which
    puts them two hops apart.
    """
    sides = [name for name in names if name in uncallable], [name for name in names if name not in uncallable]
    names = [name for pair in zip_longest(*sides) for name in pair if name]
    position, allowed = names.index(own), {own, *neighbors}
    others = [((2 << stage) - 1 - position) % len(names) for stage in range(stage_count(len(names)))]
    return tuple(
        names[other] if names[other] in allowed else neighbors[min(position, other) % len(neighbors)]
        for other in others
    )


class Sweeps:
    """The stage at which one node is. Stages are numbered from 1, and on through all sweeps."""

    def __init__(self) -> None:
        self._stage = 1
        self._done = False
        self._waits_since = math.inf

    @property
    def stage(self) -> int:
        """The stage to announce; 0: no partner is far, so none needs to wait for this node."""
        return 0 if self._done else self._stage

    def advance(self, partners: Sequence[str], far: Collection[str]) -> str | None:
        """Go on to the next stage whose partner is `far`, unless that is the present one; return that partner."""
        for stage in range(self._stage, self._stage + len(partners)):
            if (partner := partners[(stage - 1) % len(partners)]) in far:
                if stage != self._stage or self._done:
                    self._stage, self._done, self._waits_since = stage, False, math.inf
                return partner
        self._done = True
        return None

    def skip(self) -> None:
        """Leave the present stage out, as its partner does not answer. Other partners may wait for this node."""
        self._stage, self._waits_since = self._stage + 1, math.inf

    def waits_for(self, stage: int, now: float, exchange_s: float = 0.0) -> bool:
        """Return whether to wait for a partner that announces this stage. It calls when it gets to the present one.

        Nodes wait only for smaller numbers, so they cannot wait in a circle. exchange_s: how long an exchange takes.
        """
        if not 0 < stage < self.stage:
            return False
        self._waits_since = min(self._waits_since, now)
        return now - self._waits_since < max(PATIENCE_S, PATIENCE_EXCHANGES * exchange_s)

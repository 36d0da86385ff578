"""Order the exchanges after the last step as a butterfly all-reduce, so that n models are averaged in log2(n) stages.

In stage k, the members at the positions i and 2^k - 1 - i (mod n) of the sorted names average their models. Each stage
doubles the number of models that a node has the mean of. If n is a power of two, all have the mean of all after one
sweep through the stages; else they are close to it, and further sweeps average the pairs that still differ. For even n
the pairs form a Knödel graph (Knödel 1975).

The order only saves exchanges: `core.agreement` proves that the models agree, in whatever order they were averaged.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from itertools import zip_longest

PATIENCE_S = 15.0
"""How long a node waits for a partner that is at an earlier stage. Then it averages out of order."""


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

    def waits_for(self, stage: int, now: float) -> bool:
        """Return whether to wait for a partner that announces this stage. It calls when it gets to the present one.

        Nodes wait only for smaller numbers, so they cannot wait in a circle.
        """
        if not 0 < stage < self.stage:
            return False
        self._waits_since = min(self._waits_since, now)
        return now - self._waits_since < PATIENCE_S

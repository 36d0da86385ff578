"""Track the best evaluations of a run. Each node announces its own best one, and keeps that model.

To merge two lists, a node takes the best entry of each node, and of these the best `MAX_BEST` (`best_of`). Like all of
the run's state, this merge is commutative, associative and idempotent: once `MAX_BEST` nodes have surpassed an entry,
it never returns.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass

MAX_BEST = 4
"""Maximum number of evaluations to remember. The later ones count if the nodes of the earlier ones are gone."""
MAX_KEY = (1 << 64) - 1


@dataclass(frozen=True, slots=True, order=True)
class Best:
    """The best evaluation of one node. Of two equal scores the later one wins, then the larger name."""

    score: float
    """Higher is better; always finite."""
    samples: int
    """Samples that the whole run had trained at the evaluation."""
    node: str
    key: int
    """A random number that is also in the file with the model, to identify it."""

    def is_as_good_as(self, other: Best) -> bool:
        """Return whether this evaluation is no worse than another one, whichever node has the model."""
        return (self.score, self.samples) >= (other.score, other.samples)


@dataclass(frozen=True, slots=True, order=True)
class Choice:
    """The model that all nodes end with, chosen once before any node writes it.

    Of two choices the one for the later target wins, then the better one.
    """

    revision: int
    """Revision of the run's target at that time. Another target needs another choice."""
    best: tuple[Best, ...] = ()
    """The evaluation whose model it is. Empty if none is left: the nodes then end with the model that they agree on."""

    @property
    def keys(self) -> tuple[int, ...]:
        """Identify the chosen model, of which several nodes may have announced a copy."""
        return tuple(best.key for best in self.best)


class Handover(enum.IntEnum):
    """A node's answer to a leaving one that asks it to keep the best model. The numbers are those of the schema."""

    UNKNOWN = 0
    """It was not asked."""
    FETCHING = 1
    KEPT = 2
    """It has this model, or a better one."""
    FAILED = 3


def best_of(*evaluations: Iterable[Best], since: int = 0) -> tuple[Best, ...]:
    """Return the best `MAX_BEST` evaluations, at most one per node, the best first.

    since: ignore evaluations made when the run had trained at most this many samples, as it was finished then; 0:
    ignore none.
    """
    by_node: dict[str, Best] = {}
    for each in (best for group in evaluations for best in group if best.samples > since or not since):
        by_node[each.node] = max(each, by_node.get(each.node, each))
    return tuple(sorted(by_node.values(), reverse=True)[:MAX_BEST])

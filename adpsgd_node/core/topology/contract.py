"""Define what a topology is: which live members exchange with each other.

`metropolis_weight` gives the edges of any topology the weights of a synchronous average that keeps the mean of all
members.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import ClassVar


class Topology(ABC):
    """An undirected, connected graph over the live members.

    It is a pure function of the sorted names, so nodes with the same membership agree on it without communication.
    """

    name: ClassVar[str]

    def placed(self, names: Sequence[str]) -> tuple[str, ...]:
        """Return the names that have a place in this graph."""
        return tuple(names)

    @abstractmethod
    def neighbors(self, names: Sequence[str], own: str) -> tuple[str, ...]:
        """Return the sorted neighbors of `own`. names: the live members, sorted, including `own`."""


def metropolis_weight(own_degree: int, other_degree: int) -> float:
    """Return the weight that two neighbors give each other: w_ij = 1 / (1 + max(degree_i, degree_j)).

    Each of them can compute it from the two degrees alone. The matrix of these weights is symmetric and its rows sum to
    1, so it is doubly stochastic, and the mean of all members is kept. The 1 in the denominator leaves every member a
    share in its own average; without it, the members of an even ring would only swap values. (Xiao, Boyd, Lall 2005, "A
    scheme for robust distributed sensor fusion based on average consensus".)
    """
    return 1.0 / (1 + max(own_degree, other_degree))

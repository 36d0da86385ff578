"""Define what a topology is: which live members exchange with each other."""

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

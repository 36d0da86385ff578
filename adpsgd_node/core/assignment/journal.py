"""Remember what a node gave away, so that a repeated ask gets the same answer and nothing is lost on the way."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from adpsgd_node.core.assignment.message import Reservation
from adpsgd_node.core.assignment.ranges import EMPTY, Ranges
from adpsgd_node.ids import NodeId


@dataclass(slots=True)
class _Given:
    number: int
    ranges: Ranges
    arrived: bool = False


class AnswerLog:
    """The last answer to each asker. An asker has its answer before it sends this node an ask with another number."""

    def __init__(self) -> None:
        self._given: dict[NodeId, _Given] = {}

    def earlier(self, asker: NodeId, number: int) -> Ranges | None:
        """Return what this ask was answered before; None if it is new, `EMPTY` if a later one was answered."""
        given = self._given.get(asker)
        return None if given is None or number > given.number else given.ranges if number == given.number else EMPTY

    def record(self, asker: NodeId, number: int, ranges: Ranges) -> None:
        """Record an answer."""
        self._given[asker] = _Given(number, ranges)

    def hear(self, reservation: Reservation) -> Ranges:
        """Note from what an asker says about itself whether this node's answer has reached it.

        From then on the asker itself mentions the samples. Returns the samples of an answer that will never arrive, as
        the asker has left without it.
        """
        given = self._given.get(reservation.node)
        if (
            given is None or given.arrived or reservation.asks < given.number
        ):  # the last: the reservation is older than the ask
            return EMPTY
        given.arrived = given.number not in reservation.waiting
        if (
            given.arrived or reservation.heir is None
        ):  # the last: the asker has not left, so the answer may still arrive
            return EMPTY
        self._given[reservation.node] = _Given(given.number, EMPTY, arrived=True)
        return given.ranges

    def forget(self, gone: Callable[[NodeId], bool]) -> None:
        """Drop the answers to nodes that are gone. If one has not arrived, its samples are reassigned."""
        for node in [node for node in self._given if gone(node)]:
            del self._given[node]

    @property
    def on_the_way(self) -> Ranges:
        """Positions in answers that may not have arrived yet."""
        return Ranges.of(span for given in self._given.values() if not given.arrived for span in given.ranges.spans)

"""Keep the samples of one node: held, then drawn by its loader, then trained.

Remember what a node gave away, so that a repeated ask gets the same answer and nothing is lost on the way.

Measure how fast a node trains while it has samples: time without any does not make it slower.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from adpsgd_node.core.assignment.message import Reservation
from adpsgd_node.core.assignment.ranges import EMPTY, Ranges, Span, pop_first
from adpsgd_node.ids import NodeId

HALF_LIFE_S = 20.0
"""A measurement of this age counts half."""
PATIENCE = 2.0
"""A step that takes longer than this many times the last one counts as slower from then on."""


class Holdings:
    """The positions of one node. `size`: samples in a pass."""

    def __init__(self, size: int) -> None:
        self._size = size
        self.held = EMPTY
        self.trained = EMPTY
        self._drawn: deque[Span] = deque()  # in the order in which the loader got them
        self.under_way = 0
        """Samples that were drawn and not trained."""

    @property
    def drawn(self) -> Ranges:
        """Positions that were drawn and not trained."""
        return Ranges.of(self._drawn)

    @property
    def load(self) -> int:
        """Samples yet to train."""
        return self.held.total + self.under_way

    def draw(self, samples: int) -> Ranges:
        """Return the next positions, at most `samples`, all of one pass: the lowest ones held."""
        if not self.held:
            return EMPTY
        end = (self.held.spans[0][0] // self._size + 1) * self._size  # of the pass with the lowest position
        drawn = (self.held & Ranges(((0, end),))).first(samples)
        self.held -= drawn
        self._drawn.extend(drawn.spans)
        self.under_way += drawn.total
        return drawn

    def train(self, samples: int) -> int:
        """Count so many of the samples drawn first as trained.

        Returns how many were counted: fewer if the script has also trained samples that it did not draw here.
        """
        counted = min(samples, self.under_way)
        self.under_way -= counted
        self.trained |= pop_first(self._drawn, counted)
        return counted

    def train_early(self, positions: Ranges) -> int:
        """Count positions as trained that were not drawn; return how many were not counted before."""
        new = positions - self.trained
        self.held -= positions
        self.trained |= new
        return new.total

    def take_back(self, ranges: Ranges) -> None:
        """Hold drawn positions again, as no step will use them."""
        back = ranges & self.drawn
        if back:
            self._drawn = deque(span for drawn in self._drawn for span in (Ranges((drawn,)) - back).spans)
            self.under_way -= back.total
            self.held |= back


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


class Pace:
    """The speed of one node, as a mean of its steps that forgets old ones."""

    def __init__(self) -> None:
        self._samples = 0.0
        self._seconds = 0.0
        self._step_s = 0.0
        self._since: float | None = None

    @property
    def known(self) -> bool:
        """Whether a step has ended."""
        return self._seconds > 0

    def begin(self, now: float) -> None:
        """Start measuring: the node has got samples after it had none."""
        self._since = now

    def trained(self, samples: int, now: float, *, more: bool) -> None:
        """Count the samples of a step. more: whether the node has drawn the next ones already."""
        if self._since is not None and now > self._since:
            self._step_s = now - self._since
            weight = 0.5 ** (self._step_s / HALF_LIFE_S)
            self._samples = weight * self._samples + samples
            self._seconds = weight * self._seconds + self._step_s
        self._since = now if more else None

    def elapsed_s(self, now: float) -> float:
        """Return for how long the current step runs, but at most as long as the last one took."""
        return 0.0 if self._since is None else min(now - self._since, self._step_s)

    def speed(self, now: float, samples: int = 0, usual: float = 0.0) -> float:
        """Return the samples per second; 0: not known, as the first step has not ended.

        But if the first step already takes longer than it would at the speed `usual` of other nodes, return the speed
        that this node has at most. samples: number of samples in that step.
        """
        if not self._seconds:
            most = samples / (now - self._since) if self._since is not None and now > self._since else usual
            return most if most < usual else 0.0
        # a step that takes far longer than the last one lowers the speed before it has ended
        late_s = 0.0 if self._since is None else now - self._since - PATIENCE * self._step_s
        return self._samples / (self._seconds + max(0.0, late_s))

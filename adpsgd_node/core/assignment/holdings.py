"""Track one node's own samples: which it owns, which it gave away, and how fast it trains them.

Samples are named by their positions in the run (see `order`). A position is first *held*, and can still be given to
another node. It is then *drawn* for the node's loader, and finally *trained* by a step. `Holdings` keeps these three
sets, `AnswerLog` the positions that were given away, and `Pace` the speed. The node's reservation, which tells the
other nodes about its samples, is built from these three.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from adpsgd_node.core.assignment.message import Reservation
from adpsgd_node.core.assignment.ranges import EMPTY, Ranges, Span, pop_first
from adpsgd_node.ids import NodeId

HALF_LIFE_S = 20.0
"""Age in seconds at which a step has half its weight in the node's speed."""
PATIENCE = 2.0
"""A running step lowers the node's speed once it has taken this many times as long as the step before."""


class Holdings:
    """The held, drawn and trained positions of one node. `size` is the number of samples in a pass (an epoch)."""

    def __init__(self, size: int) -> None:
        self._size = size
        self.held = EMPTY
        """Positions that the node owns and has not drawn."""
        self.trained = EMPTY
        """Positions that the node has trained. The protocol removes those below the run's completed offset."""
        self._drawn: deque[Span] = deque()  # in the order in which the loader got them
        self.under_way = 0
        """Number of samples that are drawn but not trained yet."""

    @property
    def drawn(self) -> Ranges:
        """Positions that were drawn and not trained."""
        return Ranges.of(self._drawn)

    @property
    def load(self) -> int:
        """Number of samples that the node has yet to train: the held and the drawn ones."""
        return self.held.total + self.under_way

    def draw(self, samples: int) -> Ranges:
        """Mark up to `samples` of the lowest held positions as drawn, and return them. All belong to one pass."""
        if not self.held:
            return EMPTY
        end = (self.held.spans[0][0] // self._size + 1) * self._size  # where the earliest held pass ends
        drawn = (self.held & Ranges(((0, end),))).first(samples)
        self.held -= drawn
        self._drawn.extend(drawn.spans)
        self.under_way += drawn.total
        return drawn

    def train(self, samples: int) -> int:
        """Mark `samples` drawn positions as trained, in the order in which they were drawn.

        Returns how many were marked. That is fewer than `samples` if the script has also trained samples that it did
        not draw here.
        """
        counted = min(samples, self.under_way)
        self.under_way -= counted
        self.trained |= pop_first(self._drawn, counted)
        return counted

    def train_early(self, positions: Ranges) -> int:
        """Mark positions as trained although they were not drawn; return how many of them were not trained before."""
        new = positions - self.trained
        self.held -= positions
        self.trained |= new
        return new.total

    def take_back(self, ranges: Ranges) -> None:
        """Move the drawn positions among `ranges` back to `held`, because no step will use them."""
        back = ranges & self.drawn
        if back:
            self._drawn = deque(span for drawn in self._drawn for span in (Ranges((drawn,)) - back).spans)
            self.under_way -= back.total
            self.held |= back


@dataclass(slots=True)
class _Given:
    """The positions given in answer to ask `number`, and whether the asker is known to have received them."""

    number: int
    ranges: Ranges
    arrived: bool = False


class AnswerLog:
    """Remembers the last answer to each asker, so that a repeated ask gets the same answer and no samples are lost.

    One answer for each asker is enough: an asker sends this node an ask with a new number only after it has received
    the answer to the ask before.
    """

    def __init__(self) -> None:
        self._given: dict[NodeId, _Given] = {}

    def earlier(self, asker: NodeId, number: int) -> Ranges | None:
        """Return the positions with which this ask was answered before.

        Returns None if the ask is new, and `EMPTY` if a later ask of the same node has been answered meanwhile.
        """
        given = self._given.get(asker)
        return None if given is None or number > given.number else given.ranges if number == given.number else EMPTY

    def record(self, asker: NodeId, number: int, ranges: Ranges) -> None:
        """Record that ask `number` of `asker` is answered with `ranges`."""
        self._given[asker] = _Given(number, ranges)

    def hear(self, reservation: Reservation) -> Ranges:
        """Learn from an asker's reservation whether this node's answer has reached the asker.

        Once the answer has arrived, the asker's own reservation lists the positions, and they leave `on_the_way`.
        Usually returns `EMPTY`. If the asker has left the run without the answer, returns the answer's positions, which
        this node must hold again.
        """
        given = self._given.get(reservation.node)
        # A reservation that is older than the ask says nothing about the answer.
        if given is None or given.arrived or reservation.asks < given.number:
            return EMPTY
        given.arrived = given.number not in reservation.waiting
        # As long as the asker has not left, the answer may still arrive.
        if given.arrived or reservation.heir is None:
            return EMPTY
        self._given[reservation.node] = _Given(given.number, EMPTY, arrived=True)
        return given.ranges

    def forget(self, gone: Callable[[NodeId], bool]) -> None:
        """Drop the answers to nodes that are gone. The assigner reassigns the positions of any that did not arrive."""
        for node in [node for node in self._given if gone(node)]:
            del self._given[node]

    @property
    def on_the_way(self) -> Ranges:
        """Positions in answers that may not have arrived yet."""
        return Ranges.of(span for given in self._given.values() if not given.arrived for span in given.ranges.spans)


class Pace:
    """Measures the speed of one node as a moving average, in which old steps count less.

    Only the time during which the node has samples is measured, so waiting for samples does not make it seem slower.
    """

    def __init__(self) -> None:
        self._samples = 0.0
        self._seconds = 0.0
        self._step_s = 0.0
        """Duration of the last step, in seconds."""
        self._since: float | None = None
        """Time at which the current step began; None if the node has no drawn samples."""

    @property
    def known(self) -> bool:
        """Whether at least one step has been measured."""
        return self._seconds > 0

    def begin(self, now: float) -> None:
        """Start the clock of a step, because the node has drawn samples after it had none."""
        self._since = now

    def trained(self, samples: int, now: float, *, more: bool) -> None:
        """Record a step of `samples` samples that ends at `now`.

        more: whether the node has drawn further samples already. If not, the clock stops until `begin`.
        """
        if self._since is not None and now > self._since:
            self._step_s = now - self._since
            weight = 0.5 ** (self._step_s / HALF_LIFE_S)
            self._samples = weight * self._samples + samples
            self._seconds = weight * self._seconds + self._step_s
        self._since = now if more else None

    def elapsed_s(self, now: float) -> float:
        """Return the seconds since the current step began, but at most the duration of the last step."""
        return 0.0 if self._since is None else min(now - self._since, self._step_s)

    def speed(self, now: float, samples: int = 0, usual: float = 0.0) -> float:
        """Return the node's samples per second, or 0 if that is unknown because the first step has not ended.

        There is one exception during the first step, which has `samples` samples. Once that step has taken longer than
        it would at the speed `usual` of other nodes, the result is the highest speed that this node can still have.
        """
        if not self._seconds:
            most = samples / (now - self._since) if self._since is not None and now > self._since else usual
            return most if most < usual else 0.0
        # a step that takes far longer than the last one lowers the speed before it has ended
        late_s = 0.0 if self._since is None else now - self._since - PATIENCE * self._step_s
        return self._samples / (self._seconds + max(0.0, late_s))

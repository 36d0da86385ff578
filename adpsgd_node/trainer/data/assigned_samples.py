"""Draw the positions that the daemon assigns to this node, and put back those that no step has used.

If the daemon is late, positions are drawn *early*, from its reserve. It learns of them once they are trained.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence

from adpsgd_node.core.assignment.ranges import EMPTY, Ranges, Span
from adpsgd_node.model_buffer.assigned_table import ENTRIES, AssignedTable, Supply

POLL_S = 0.001
JOINING_S = 5.0
"""Longest wait for a script's first positions. Before them it cannot know what the run has trained, or others hold."""
HANDOVER_S = 0.5
"""Wait for samples of other nodes while the loader holds batches that no step has used, if the run is nearly over."""
STANDSTILL_S = 60.0
"""That wait if it is not, and makes no progress: by then the samples of a dead node are reassigned."""


class Positions:
    """A queue of positions of the run. Position p is number p % size in the order of epoch p // size."""

    def __init__(self, spans: Iterable[range] = ()) -> None:
        self._spans = deque(span for span in spans if span)

    def first(self) -> int | None:
        """Return the next position without waiting; None: there is none."""
        return self._spans[0].start if self._spans else None

    def ready(self) -> bool:
        """Return whether there is a next position."""
        return self.first() is not None

    def take(self, most: int) -> range:
        """Remove and return at most `most` consecutive positions. There must be one."""
        span = self._spans.popleft()
        if len(span) > most:
            self._spans.appendleft(span[most:])
        return span[:most]


class AssignedSamples(Positions):
    """The positions that this node is to train. All its loaders share them."""

    def __init__(
        self,
        assigned: AssignedTable,
        wake: Callable[[], None] = lambda: None,
        check: Callable[[], None] = lambda: None,
        ended: Callable[[], bool] = lambda: False,
        left_for_each: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """wake: makes the daemon read `assigned`. check: raises if it is gone. ended: returns whether the run stops.

        left_for_each: returns the samples that the run has yet to train, divided by its nodes.
        """
        self._left_for_each = left_for_each
        super().__init__()
        self._assigned = assigned
        self._wake = wake
        self._check = check
        self._ended = ended
        self._entries = 0
        """Ranges read from the table."""
        self._received: deque[Span] = deque(maxlen=2 * ENTRIES)
        """The latest of them, without what was released: the reserve may still have them."""
        self._joined = False
        """Whether the wait for the first positions is over."""
        self._next_early = range(0)
        """The next positions of the reserve, while the queue is empty."""
        self._rest_of_group = range(0)
        """What is left of a group of repeats that was drawn early. It comes before all that the daemon assigns."""
        self._drawn_early = self._trained_early = EMPTY
        """Positions of the reserve that loaders hold, and those that steps have used."""

    @property
    def supply(self) -> Supply:
        """Whether the daemon assigns this node's samples."""
        return self._assigned.supply

    def want(self, size: int, batch: int, group: int = 1) -> None:
        """Ask for positions of epochs of `size`, for steps of `batch`; 0: for none. group: see `Order.group`.

        The first call for some completes the joining: it waits until the daemon has assigned any, or will assign none.
        """
        if self._assigned.wanted == (size, batch):
            return
        self._assigned.want(size, batch, group)
        self._wake()
        if batch and not self._joined:
            self._joined, until = True, time.monotonic() + JOINING_S
            while self.supply in (Supply.OPEN, Supply.FLOWING) and self._assigned.range(0) is None:
                if self._ended() or time.monotonic() > until:
                    break
                self._check()
                time.sleep(POLL_S)  # shared memory wakes nobody

    def first(self) -> int | None:
        self._read_table()
        if self._rest_of_group:
            return self._rest_of_group.start
        if self._spans:
            return super().first()
        if not self._next_early and self.supply is Supply.FLOWING:
            free = self._assigned.reserve - Ranges.of(self._received) - self._drawn_early - self._trained_early
            self._next_early = range(*free.spans[0]) if free else range(0)
        return self._next_early.start if self._next_early else None

    def await_others(self) -> bool:
        """Return whether there is a next position; wait if the run has none left for this node.

        Other nodes then hold all that are left, and one comes only if such a node is slow or dies. The wait lasts until
        the run ends, unless the loader holds batches that were not trained: they must be, or the run never ends. It
        hands these over once the other nodes have about as few left.
        """
        if self.first() is not None:
            return True
        self._wake()
        began = moved = time.monotonic()
        left, held = self._left_for_each(), self._assigned.drawn - self._assigned.trained + self._drawn_early.total
        while self.first() is None:
            now = time.monotonic()
            if left != (left := self._left_for_each()):
                moved = now
            if self.supply is not Supply.FLOWING or self._ended():
                return False
            # The run's counters lack the last steps of a killed node, whose samples may still be known as trained.
            nearly_over = now - began > HANDOVER_S and min(left, self._assigned.untrained or left) <= 2 * held
            if held and (nearly_over or now - moved > STANDSTILL_S):
                return False
            self._check()
            time.sleep(POLL_S)  # shared memory wakes nobody
        return True

    def take(self, most: int) -> range:
        if self._rest_of_group:
            span, self._rest_of_group = self._rest_of_group[:most], self._rest_of_group[most:]
        elif self._spans:
            span = super().take(most)
            self._assigned.draw(len(span))
        else:
            span, size = self._next_early[:most], self._assigned.wanted[0] or 1
            rest = min(-(span.stop % size) % self._assigned.group, -span.stop % size)
            self._rest_of_group = self._next_early[most : most + rest]
            self._drawn_early |= _ranges([span, self._rest_of_group])
        self._next_early = range(0)
        return span

    def use(self, spans: Sequence[range]) -> None:
        """Count drawn positions as trained."""
        self._read_table()
        early = self._drawn_early and self._drawn_early & _ranges(spans)
        self._assigned.use(sum(map(len, spans)) - early.total)
        if early:
            self._drawn_early -= early
            self._trained_early = self._assigned.trained_early = (self._trained_early & self._assigned.reserve) | early

    def put_back(self, spans: Sequence[range]) -> None:
        """Make drawn positions the next ones again."""
        if spans:
            spans, self._rest_of_group = [*spans, self._rest_of_group], range(0)
        assigned = [range(*part) for span in spans if span for part in (_ranges([span]) - self._drawn_early).spans]
        self._spans.extendleft(reversed(assigned))
        self._assigned.draw(-sum(map(len, assigned)))
        self._drawn_early -= _ranges(spans)
        self._next_early = range(0)

    def release(self) -> None:
        """Hand the positions that are not drawn back to the daemon, so that other nodes can have them."""
        self._read_table()
        if self._spans and self._assigned.drawn == self._assigned.trained:  # it takes back those drawn first
            released = _ranges(self._spans)
            self._received = deque((Ranges.of(self._received) - released).spans, self._received.maxlen)
            self._assigned.release(sum(map(len, self._spans)))
            self._spans.clear()
            self._next_early = range(0)
            self._wake()

    def _read_table(self) -> None:
        """Queue the positions that the daemon has assigned since. Those that were drawn early only count as drawn."""
        while (further := self._assigned.range(self._entries)) is not None:
            self._entries += 1
            self._received.append(further)
            assigned = Ranges((further,))
            new = assigned - self._drawn_early - self._trained_early
            self._drawn_early -= assigned
            self._assigned.draw(assigned.total - new.total)
            self._assigned.use((assigned & self._trained_early).total)
            for start, stop in new.spans:
                joins = self._spans and self._spans[-1].stop == start
                self._spans.append(range(self._spans.pop().start if joins else start, stop))


def _ranges(spans: Iterable[range]) -> Ranges:
    return Ranges.of((span.start, span.stop) for span in spans)

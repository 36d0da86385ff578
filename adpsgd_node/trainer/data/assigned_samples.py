"""Draw the positions that the daemon assigns to this node, and put back those that no step has used.

A *position* stands for one sample of one epoch (see `Positions`). The daemon writes ranges of positions to the
`AssignedTable` in shared memory. A position is *drawn* when a loader puts it into a batch, and *trained* when a step
has used that batch.

The daemon also publishes a *reserve*: the positions that it would assign next. If the table runs empty because the
daemon is late, positions are drawn *early* from the reserve, so that the loader need not wait. The daemon learns of
these positions once they are trained.

The table only counts its trained positions, from its start. A batch that was put back may be trained after later ones,
so these are listed like the positions of the reserve, until the count gets to them.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence

from adpsgd_node.core.assignment.ranges import EMPTY, Ranges, Span, pop_first
from adpsgd_node.model_buffer.assigned_table import ENTRIES, AssignedTable, Supply

POLL_S, LONGEST_POLL_S, POLL_PART = 0.001, 0.02, 0.1
"""The pause between two polls is this part of the wait so far, within these limits. Polls in each millisecond would
take processor time from the daemon that the script waits for."""
JOINING_S = 5.0
"""Longest wait for a script's first positions. Until they come, the script cannot know which samples the run has
trained, or which samples other nodes hold."""
HANDOVER_S = 0.5
"""How long a loader that holds untrained batches waits for samples of other nodes, if the run is nearly over."""
STANDSTILL_S = 60.0
"""How long such a loader waits without any progress of the run, if the run is not nearly over. By then, the samples of
a dead node have been assigned again."""


class Positions:
    """A queue of positions of the run.

    Position p is entry `p % size` in the order of epoch `p // size`, where `size` is the length of an epoch.
    """

    def __init__(self, spans: Iterable[range] = ()) -> None:
        self._spans = deque(span for span in spans if span)

    def first(self) -> int | None:
        """Return the next position without removing it or waiting; None if there is none."""
        return self._spans[0].start if self._spans else None

    def ready(self) -> bool:
        """Return whether there is a next position."""
        return self.first() is not None

    def take(self, most: int) -> range:
        """Remove and return at most `most` consecutive positions. `first` must just have returned a position."""
        span = self._spans[0]
        if rest := span[most:]:
            self._spans[0] = rest
        else:
            self._spans.popleft()
        return span[:most]


class AssignedSamples(Positions):
    """The positions that this node is to train. All loaders of the node share this queue."""

    def __init__(
        self,
        assigned: AssignedTable,
        wake: Callable[[], None] = lambda: None,
        check: Callable[[], None] = lambda: None,
        ended: Callable[[], bool] = lambda: False,
        left_for_each: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """Read positions from the table `assigned`.

        wake: makes the daemon read the table.
        check: raises if the daemon is gone.
        ended: returns whether the run stops.
        left_for_each: returns the samples that the run has yet to train, divided by the number of its nodes.
        """
        self._left_for_each = left_for_each
        super().__init__()
        self._assigned = assigned
        self._wake = wake
        self._check = check
        self._ended = ended
        self._entries = 0
        """Number of ranges that were read from the table."""
        self._received: deque[Span] = deque(maxlen=2 * ENTRIES)
        """The latest ranges read from the table, without the positions that were released. The reserve may still list
        these ranges, and they must not be drawn from there a second time."""
        self._uncounted: deque[Span] = deque()
        """The table's ranges from the first position that it does not count as trained or released."""
        self._wanted = assigned.wanted
        self._joined = False
        """Whether the wait for the first positions is over."""
        self._next_early = range(0)
        """The next positions of the reserve, while the queue is empty."""
        self._rest_of_group = range(0)
        """The rest of a group of repeated batches (see `Order.group`) whose beginning was drawn early. The group must
        stay together, so its rest comes before all positions that the daemon assigns."""
        self._drawn_early = self._trained_early = EMPTY
        """`_drawn_early` has the positions from the reserve that loaders hold, and `_trained_early` has the trained
        positions that the table does not count."""

    @property
    def supply(self) -> Supply:
        """Whether the daemon assigns this node's samples."""
        return self._assigned.supply

    def want(self, size: int, batch: int, group: int = 1, is_late: Callable[[], bool] = lambda: False) -> None:
        """Ask the daemon for positions.

        The first call that asks for any completes this node's joining: it waits up to `JOINING_S` until the daemon has
        assigned some positions, or has decided to assign none.

        size: the positions in an epoch.
        batch: the positions in a step; 0 means that this node wants no positions for the time being.
        group: the number of consecutive positions that must stay on one node; see `Order.group`.
        is_late: see `await_others`.
        """
        if self._wanted == (size, batch):
            return
        self._wanted = size, batch
        self._assigned.want(size, batch, group)
        self._wake()
        if batch and not self._joined:
            self._joined, began = True, time.monotonic()
            while self.supply in (Supply.OPEN, Supply.FLOWING) and self._assigned.range(0) is None:
                if is_late():
                    self._joined, self._wanted = False, (0, 0)  # the next call waits instead
                if not self._joined or self._ended() or time.monotonic() - began > JOINING_S:
                    break
                self._pause(began)

    def first(self) -> int | None:
        if not self._spans:
            self._read_table()
        if self._rest_of_group:
            return self._rest_of_group.start
        if self._spans:
            return self._spans[0].start
        if not self._next_early and self.supply is Supply.FLOWING:
            free = self._assigned.reserve - Ranges.of(self._received) - self._drawn_early - self._trained_early
            self._next_early = range(*free.spans[0]) if free else range(0)
        return self._next_early.start if self._next_early else None

    def holds(self, count: int) -> bool:
        """Return whether the daemon has assigned so many positions that are not drawn yet."""
        self._read_table()
        return sum(map(len, self._spans)) >= count

    def await_others(self, is_late: Callable[[], bool] = lambda: False) -> bool:
        """Return whether there is a next position; wait if the run has none left for this node.

        In that case, other nodes hold all remaining positions, and this node gets more only if one of them is slow or
        dies. The wait usually lasts until the run ends.

        The exception is a loader that has read ahead, and holds batches that no step has used. The run cannot end
        before these batches are trained. So the wait ends early, which makes the loader hand them to the loop, once the
        other nodes have about as few samples left, or the run has stood still for `STANDSTILL_S`.

        is_late: returns whether the script has no more use for a position, which also ends the wait.
        """
        self._read_table()
        if self._spans or self.first() is not None:
            return True
        self._wake()
        began = moved = time.monotonic()
        left, held = self._left_for_each(), self._assigned.drawn - self._assigned.trained + self._drawn_early.total
        while self.first() is None:
            now = time.monotonic()
            if left != (left := self._left_for_each()):
                moved = now
            if self.supply is not Supply.FLOWING or self._ended() or is_late():
                return False
            # The run's counters lack the last steps of a killed node, whose samples may still be known as trained.
            nearly_over = now - began > HANDOVER_S and min(left, self._assigned.untrained or left) <= 2 * held
            if held and (nearly_over or now - moved > STANDSTILL_S):
                return False
            self._pause(began)
        return True

    def take(self, most: int) -> range:
        if self._rest_of_group:
            span, self._rest_of_group = self._rest_of_group[:most], self._rest_of_group[most:]
        elif self._spans:
            span = super().take(most)
            self._assigned.draw(span.stop - span.start)
        else:
            span, size = self._next_early[:most], self._assigned.wanted[0] or 1
            rest = min(-(span.stop % size) % self._assigned.group, -span.stop % size)
            self._rest_of_group = self._next_early[most : most + rest]
            self._drawn_early |= _ranges([span, self._rest_of_group])
        self._next_early = range(0)
        return span

    def use(self, spans: Sequence[range]) -> None:
        """Count drawn positions as trained."""
        uncounted = self._uncounted
        if spans[1:]:  # the micro-batches of a step usually follow each other
            spans = _joined(spans)
        for span in spans:
            start, stop = uncounted[0] if uncounted else (-1, -1)
            if span.start == start and span.stop <= stop and not self._trained_early.spans:  # the usual case
                uncounted[0] = span.stop, stop
                if span.stop == stop:
                    uncounted.popleft()
                self._assigned.use(span.stop - start)
            elif span:
                self._read_table()
                self._drawn_early -= (used := _ranges([span]))
                self._trained_early |= used
                self._count_trained()

    def _count_trained(self) -> None:
        """Let the table count its first positions as far as they are trained, and list the other trained ones."""
        while self._uncounted and (trained := self._trained_early & Ranges((self._uncounted[0],))):
            start, stop = trained.spans[0]
            if start != self._uncounted[0][0]:
                break
            self._trained_early -= pop_first(self._uncounted, stop - start)
            self._assigned.use(stop - start)
        if self._trained_early:
            self._trained_early &= self._assigned.reserve | Ranges.of(self._uncounted)
            self._assigned.trained_early = self._trained_early

    def put_back(self, spans: Sequence[range]) -> None:
        """Return drawn positions to the front of the queue, so that they are drawn next."""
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
        # The daemon takes back the first untrained positions, so none of them may be in a loader's batch.
        if self._spans and self._assigned.drawn == self._assigned.trained:
            released = _ranges(self._spans)
            self._received = deque((Ranges.of(self._received) - released).spans, self._received.maxlen)
            self._assigned.release(sum(map(len, self._spans)))
            self._spans.clear()
            self._uncounted.clear()
            self._next_early = range(0)
            self._wake()

    def _pause(self, began: float) -> None:
        """Sleep until the next poll of a wait that has begun at this time. Raises if the daemon is gone."""
        self._check()
        pause_s = POLL_PART * (time.monotonic() - began)
        time.sleep(max(POLL_S, min(LONGEST_POLL_S, pause_s)))  # shared memory wakes nobody

    def _read_table(self) -> None:
        """Queue the positions that the daemon has assigned since the last call.

        Positions that were already drawn early are not queued again. They are only counted in the table as drawn, and
        as trained if a step has used them.
        """
        while (further := self._assigned.range(self._entries)) is not None:
            self._entries += 1
            self._received.append(further)
            self._uncounted.append(further)
            any_early = self._drawn_early.spans or self._trained_early.spans
            for start, stop in self._not_drawn(further) if any_early else (further,):
                if self._spans and self._spans[-1].stop == start:
                    self._spans[-1] = range(self._spans[-1].start, stop)
                elif start < stop:
                    self._spans.append(range(start, stop))

    def _not_drawn(self, further: Span) -> tuple[Span, ...]:
        """Count the assigned positions that were drawn early as drawn or trained, and return the others."""
        assigned = Ranges((further,))
        new = assigned - self._drawn_early - self._trained_early
        self._drawn_early -= assigned
        self._assigned.draw(assigned.total - new.total)
        self._count_trained()
        return new.spans


def _ranges(spans: Iterable[range]) -> Ranges:
    return Ranges.of((span.start, span.stop) for span in spans)


def _joined(spans: Sequence[range]) -> Sequence[range]:
    """Return one range if each span begins where the one before it ends; else the spans as they are."""
    stop = spans[0].start
    for span in spans:
        if span.start != stop:
            return spans
        stop = span.stop
    return [range(spans[0].start, stop)]

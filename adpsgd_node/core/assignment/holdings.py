"""Keep the samples of one node: held, then drawn by its loader, then trained."""

from __future__ import annotations

from collections import deque

from adpsgd_node.core.assignment.ranges import EMPTY, Ranges, Span, pop_first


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

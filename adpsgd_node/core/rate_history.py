"""Find out whether the scripts of two nodes have different learning rates at the same position of the run.

Nodes never step at quite the same position, and each reaches a cut of the rate a little earlier or later. So a node
records the lowest and the highest rate in each *span* of the run, and reports its latest spans. Two rates differ only
if each reported span lies on the same side of all that the other node has had in and around that span.

The rate is the script's own, without the gain. A position is a number of the run's weighted samples.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

SPAN_READINGS, SPAN_S, SPAN_PART = 5, 0.7, 0.005
"""A span has at least so many readings, lasts so many seconds, and covers this part of the run so far."""
REPORTED_SPANS = 4
"""Number of spans in a report. A difference must last through all of them."""
OWN_SPANS = 2
"""Fewest spans that a node must have begun during a peer's spans. A much slower node leaves the comparison to the peer,
as its own rate was set a whole step ago."""
MAX_SPANS = 128
"""Most spans that a node keeps."""
ALIKE = 1.1
"""Rates within this ratio count as equal."""


@dataclass(frozen=True, slots=True)
class RateSpan:
    """The lowest and the highest learning rate that a script had between two positions of the run."""

    first: int
    last: int
    low: float
    high: float


class ComparedRates(NamedTuple):
    """The rates of two nodes at about one position, and whether they have differed for long."""

    own: float
    theirs: float
    differs: bool


class RateHistory:
    """The latest learning rates of one node's script."""

    def __init__(self) -> None:
        self._spans: list[RateSpan] = []
        self._open: RateSpan | None = None
        self._readings, self._opened_at = 0, 0.0

    @property
    def reported(self) -> tuple[RateSpan, ...]:
        """The spans for this node's report; none until there are enough for a comparison."""
        return tuple(self._spans[-REPORTED_SPANS:]) if len(self._spans) >= REPORTED_SPANS else ()

    def note(self, position: int, rate: float, now: float) -> None:
        """Record the rate of the script's latest step. A rate of 0 is ignored, as it also stands for an unknown one."""
        if not 0 < rate < math.inf:
            return
        if self._spans and position < self._spans[-1].first:  # the run has lost progress, and trains it again
            self._spans, self._open = [], None
        if (span := self._open) is None:
            first = max(position, self._spans[-1].last) if self._spans else position
            span, self._readings, self._opened_at = RateSpan(first, first, rate, rate), 0, now
        span = self._open = RateSpan(span.first, max(span.last, position), min(span.low, rate), max(span.high, rate))
        self._readings += 1
        is_long = now - self._opened_at >= SPAN_S and span.last - span.first >= SPAN_PART * span.last
        if is_long and self._readings >= SPAN_READINGS:
            self._spans, self._open = [*self._spans[1 - MAX_SPANS :], span], None

    def compare(self, theirs: Sequence[RateSpan], batch_ratio: float = 1.0) -> ComparedRates | None:
        """Compare a peer's spans with this node's; return None if this node has too few steps in that part of the run.

        batch_ratio: the peer's batch divided by this node's. A script may scale its rate by up to that ratio.
        """
        if len(theirs) < REPORTED_SPANS or not self._spans or self._spans[0].first > theirs[0].last:
            return None
        if self._begun_by(theirs[-1].last) - self._begun_by(theirs[0].first) < OWN_SPANS:
            return None
        near = [self._around(span) for span in theirs]
        explained = [1.0, batch_ratio]
        if theirs[0].low < theirs[-1].low or near[0][0] < near[-1][0]:
            explained.append(1 / batch_ratio)  # a warm-up of so many steps ends sooner with a smaller batch
        pairs = list(zip(theirs, near, strict=True))
        is_above = all(span.low > high * max(explained) * ALIKE for span, (_, high) in pairs)
        is_below = all(span.high < low * min(explained) / ALIKE for span, (low, _) in pairs)
        shown = theirs[-2]  # this node may not have completed the span beside the last one
        own = self._spans[max(0, self._begun_by((shown.first + shown.last) // 2) - 1)]
        return ComparedRates((own.low + own.high) / 2, (shown.low + shown.high) / 2, is_above or is_below)

    def _begun_by(self, position: int) -> int:
        """Return the number of complete spans that begin at or before a position."""
        return bisect.bisect_right(self._spans, position, key=lambda span: span.first)

    def _around(self, span: RateSpan) -> tuple[float, float]:
        """Return this node's lowest and highest rate during a peer's span, and in one more span on each side."""
        first, last = sorted((self._begun_by(span.first), self._begun_by(span.last)))
        near = self._spans[max(0, first - 2) : last + 1]
        if last == len(self._spans) and self._open is not None:
            near.append(self._open)
        return min(one.low for one in near), max(one.high for one in near)

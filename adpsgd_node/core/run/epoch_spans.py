"""Track which nodes have had which epochs, so that a node that has missed some can name another one.

A script has *had* an epoch if it has trained in it, and so has validated the model of that time. Each node announces
its latest epochs without a gap. To merge two lists, a node takes the longest span for each first epoch, and of these
the `MAX_SPANS` that begin earliest. Like all of the run's state, this merge is commutative, associative and idempotent.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

MAX_SPANS = 4
"""Most spans in the run's state. That of a node which has had the run's first epoch is always among them."""


@dataclass(frozen=True, slots=True, order=True)
class EpochSpan:
    """Epochs in a row that one node has had, counted from 0."""

    first: int
    end: int
    """The epoch after the last one."""
    node: str

    def covered(self, missed: Iterable[range]) -> int:
        """Return how many of these epochs the span has."""
        return sum(max(0, min(self.end, epochs.stop) - max(self.first, epochs.start)) for epochs in missed)


def longest_of(*lists: Iterable[EpochSpan]) -> tuple[EpochSpan, ...]:
    """Return the longest span for each of the earliest `MAX_SPANS` first epochs, in their order."""
    by_first: dict[int, EpochSpan] = {}
    for span in (span for spans in lists for span in spans):
        by_first[span.first] = max(span, by_first.get(span.first, span))
    return tuple(sorted(by_first.values())[:MAX_SPANS])


def best_witness(spans: Iterable[EpochSpan], missed: Sequence[range], own_name: str) -> EpochSpan | None:
    """Return the span of another node that has most of the `missed` epochs, and then the longest; None if none has."""
    others = [span for span in spans if span.node != own_name and span.covered(missed)]
    return max(others, key=lambda span: (span.covered(missed), span.end - span.first), default=None)

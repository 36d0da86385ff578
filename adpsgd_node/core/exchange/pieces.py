"""Cut the chunks of a small model into *pieces*, in which the model is exchanged over a slow link.

An exchange relies on having many messages. The responder answers one while the next is under way, so both directions of
the link are busy. The first answers tell the quantization step for the rest. Above all, each value is under way for
only a small part of the exchange. Otherwise the values are old when they are averaged, and several exchanges move the
same values at once without knowing of each other, which raises the final loss.

A model of a few MB has too few chunks for that. The size of chunks cannot simply be smaller: all nodes of a run must
have the same, and on a fast link each message costs more processor time than it saves. So an initiator offers pieces in
`Open` when it expects a long exchange, and uses them if the responder knows them.

The rest of an exchange treats a piece like a chunk. Whatever is kept for each chunk, such as its usual norm, is kept
for each piece too, under an index that follows those of the chunks.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

MOST_PIECES = 48
"""The model is cut into about so many pieces at most, and into at least half as many unless it is tiny."""
LEAST_ELEMENTS = 1024
"""A smaller piece would be mostly headers."""


class Span(NamedTuple):
    """The values that one message of an exchange carries: a whole chunk, or a piece of one."""

    chunk: int
    start: int
    stop: int
    """`start` and `stop` count from the chunk's first value."""

    @property
    def elements(self) -> int:
        return self.stop - self.start

    def overlaps(self, other: Span) -> bool:
        """Return whether the two have values in common."""
        return self.chunk == other.chunk and self.start < other.stop and other.start < self.stop


def spans_of(chunks: Sequence[tuple[int, int]]) -> list[Span]:
    """Return all whole chunks, followed by all pieces. There are no pieces if no chunk is large enough to be cut.

    chunks: the range of elements of each chunk, as in `Layout.chunks`.
    """
    whole = [Span(chunk, 0, stop - start) for chunk, (start, stop) in enumerate(chunks)]
    least = max(LEAST_ELEMENTS, sum(span.elements for span in whole) // MOST_PIECES)
    pieces: list[Span] = []
    for chunk, _, size in whole:
        count = max(1, size // least)
        pieces += (Span(chunk, size * piece // count, size * (piece + 1) // count) for piece in range(count))
    return whole + pieces if len(pieces) > len(whole) else whole

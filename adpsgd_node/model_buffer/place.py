"""Store this node's place among the live nodes in the header, from which the trainer derives its part of the data.

The daemon writes it whenever the membership changes. It is one word, so a reader sees the old or the new place, never a
mix.
"""

from __future__ import annotations

from dataclasses import dataclass

from adpsgd_node.model_buffer.header import Header

_COUNT_SHIFT = 32


@dataclass(frozen=True, slots=True)
class DataParallelRank:
    """This node's place among the nodes that train, ordered by name."""

    index: int
    """Starts at 0."""
    count: int


def write_place(header: Header, place: DataParallelRank) -> None:
    """Write this node's place for the trainer (daemon only)."""
    header.place = place.count << _COUNT_SHIFT | place.index


def read_place(header: Header) -> DataParallelRank | None:
    """Return this node's place, or None if the daemon has not written one."""
    word = header.place
    place = DataParallelRank(word & (1 << _COUNT_SHIFT) - 1, word >> _COUNT_SHIFT)
    return place if place.index < place.count else None  # both are 0 until the daemon writes them

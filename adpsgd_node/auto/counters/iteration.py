"""Iterate over what a `for` loop of the script iterates over, and leave out values where its variable is to jump."""

from __future__ import annotations

import itertools
import operator
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from adpsgd_node.auto.counters.site import Site

MAX_CONSUMED = 10**7
"""Most values that a jump takes from the loop's own iterator, so that a progress bar counts them."""

_NUMBERS = (range, type(iter(range(0))), type(iter(range(1 << 64))), itertools.count)


@dataclass(frozen=True, slots=True)
class Numbering:
    """Where the numbers are in the items of an iterable."""

    slot: int | None
    """The number's index in an item that is a tuple; None if the item is the number."""
    length: int | None
    """Number of items; None if it is not known."""
    reads_data: bool
    """Whether the items also have data, which a jump must not take from the iterable."""
    zipped: tuple[Iterator[Any], ...] = ()
    """The iterators of a `zip`; empty for another iterable."""


def numbering_of(iterable: Any) -> Numbering | None:
    """Return how an iterable numbers its items, or None if it does not.

    It does if it is a `range` or `itertools.count`, an `enumerate`, a `zip` with a range, or a bar of tqdm around one.
    """
    if type(iterable) in _NUMBERS:
        return Numbering(None, _length(iterable), reads_data=False)
    if type(iterable) is enumerate:
        inner = iterable.__reduce__()[1][0]  # the only way to the iterator inside
        return Numbering(0, _length(inner) if type(inner) in _NUMBERS else None, reads_data=type(inner) not in _NUMBERS)
    if type(iterable) is zip:
        zipped: Any = iterable.__reduce__()[1]
        slot = next((slot for slot, inner in enumerate(zipped) if type(inner) in _NUMBERS), None)
        return None if slot is None else Numbering(slot, _length(zipped[slot]), reads_data=True, zipped=zipped)
    is_bar = any(kind.__module__.startswith("tqdm.") for kind in type(iterable).__mro__)
    return numbering_of(vars(iterable).get("iterable")) if is_bar else None


def _length(numbers: Any) -> int | None:
    try:
        return None if type(numbers) is itertools.count else operator.length_hint(numbers)
    except OverflowError:
        return None


def iterate(site: Site, iterable: Any, numbering: Numbering) -> Iterator[Any]:
    """Yield the items of `iterable`, with the numbers that `site` chooses."""
    site.restart()
    site.length, site.reads_data = numbering.length, numbering.reads_data
    items, slot = iter(iterable), numbering.slot
    ahead = 0  # values that were left out, but not consumed; negative if values were repeated
    value: Any = None

    def beyond_range() -> Iterator[Any]:
        """Go on with the data of a `zip` whose range has ended early, as the counter has repeated values."""
        if ahead < 0 and numbering.zipped and slot is not None and site.counted < (site.length or 0):
            numbers = itertools.count(value + site.increment, site.increment)
            for further in zip(*numbering.zipped[:slot], numbers, *numbering.zipped[slot + 1 :], strict=False):
                yield further
                if site.counted >= (site.length or 0):
                    return

    for item in itertools.chain(items, beyond_range()):
        value = item if slot is None else item[slot]
        if site.retired or type(value) is not int:
            yield item
            yield from items
            return
        while True:
            if ahead and site.length is not None and site.counted >= site.length:
                return
            left_out = site.count(value + ahead * site.increment)
            if numbering.reads_data or not 0 <= left_out <= MAX_CONSUMED or ahead < 0:
                ahead += left_out
            elif left_out:
                item = next(itertools.islice(items, left_out - 1, None))
            if not ahead:
                yield item
            else:
                yield site.value if slot is None else (*item[:slot], site.value, *item[slot + 1 :])
            if ahead >= 0 or numbering.reads_data:
                break
            ahead += 1  # the item is still to come, so the next one is not taken yet

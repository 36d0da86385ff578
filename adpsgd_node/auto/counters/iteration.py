"""Iterate over what a `for` loop of the script iterates over, and leave out values where its variable is to jump."""

from __future__ import annotations

import functools
import itertools
import numbers
import operator
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from adpsgd_node.auto.counters.repeat import MAX_REPEATS, is_setting
from adpsgd_node.auto.counters.site import Site
from adpsgd_node.source.values import is_plain

KEPT_ITEMS = 4096
"""Most earlier items of a schedule that are kept for a counter that jumps back."""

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
    source: Any = None
    """The `zip` or `enumerate`; None for another iterable."""


def numbering_of(iterable: Any, *, named: bool = False) -> Numbering | None:
    """Return how an iterable numbers its items, or None if it does not.

    It does if it is a `range` or `itertools.count`, an `enumerate`, a `zip` with a range, or a progress bar around one.

    named: whether `--counter` names the number. Then any object that holds an `enumerate` counts as a progress bar.
    """
    if type(iterable) in _NUMBERS:
        return Numbering(None, _length(iterable), reads_data=False)
    parts = _parts(iterable)
    if (slot := next((slot for slot, inner in enumerate(parts) if type(inner) in _NUMBERS), None)) is not None:
        lengths = [length for one in parts if _has_numbers(one) and (length := _length(one)) is not None]
        reads_data = type(iterable) is zip or not _has_numbers(parts[1])
        return Numbering(slot, min(lengths, default=None), reads_data, iterable)
    is_bar = any(kind.__module__.startswith("tqdm.") for kind in type(iterable).__mro__)
    if is_bar:
        return numbering_of(vars(iterable).get("iterable"))
    # Libraries have bars of their own. A jump takes no item from these, and only changes the number.
    held = [one for one in getattr(iterable, "__dict__", {}).values() if type(one) is enumerate] if named else []
    return Numbering(0, None, reads_data=True) if len(held) == 1 else None


def _parts(iterator: Any) -> tuple[Any, ...]:
    """Return the iterators from which a `zip` or an `enumerate` takes the parts of each item; else nothing."""
    if type(iterator) is enumerate:
        return itertools.count(), iterator.__reduce__()[1][0]  # the only way to the iterator inside
    return tuple(iterator.__reduce__()[1]) if type(iterator) is zip else ()


def _has_numbers(iterator: Any) -> bool:
    """Return whether an iterator is known to yield only numbers, as that of a list of rates does."""
    if type(iterator).__name__ not in ("list_iterator", "tuple_iterator", "iterator"):
        return type(iterator) in _NUMBERS
    items = iterator.__reduce__()[1][0]
    return is_plain(items) and len(items) > 0 and is_setting(items[0]) and not _is_index(items[0])


def _is_index(item: Any) -> bool:
    return isinstance(item, numbers.Integral | tuple | dict) or "int" in str(getattr(item, "dtype", ""))


class _Schedule:
    """Keeps an iterator of numbers beside the data, as `rates` in `zip(range(n), loader, rates)`, at the counter."""

    def __init__(self, path: tuple[int, ...], items: Iterator[Any]) -> None:
        """path: the indices that lead to the number in an item of the loop."""
        self.path, self._items = path, items
        self._taken = deque[Any]()
        self._first = 0
        """The number of the first item in `_taken`."""

    def note(self, item: Any) -> None:
        """Keep the number in an item that the loop's own iterator has yielded."""
        self._taken.append(functools.reduce(operator.getitem, self.path, item))

    def at(self, index: int, item: Any) -> Any:
        """Return an item of the loop with the schedule's number for that round, or with its last number."""
        missing = min(index + 1 - self._first - len(self._taken), MAX_REPEATS)
        self._taken.extend(itertools.islice(self._items, max(0, missing)))
        while index - self._first > KEPT_ITEMS and len(self._taken) > 1:
            self._taken.popleft()
            self._first += 1
        return _replaced(item, self.path, self._taken[max(0, min(index - self._first, len(self._taken) - 1))])


def _schedules(iterator: Any, item: Any, path: tuple[int, ...] = ()) -> Iterator[_Schedule]:
    """Yield the iterators of numbers inside a `zip` or an `enumerate`, judging by its first item."""
    for at, part in enumerate(_parts(iterator)):
        if _parts(part):
            yield from _schedules(part, item[at], (*path, at))
        elif is_setting(item[at]) and (type(iterator) is zip or (at and not _is_index(item[at]))):
            yield _Schedule((*path, at), part)


def _replaced(item: Any, path: tuple[int, ...], part: Any) -> Any:
    if not path:
        return part
    return (*item[: path[0]], _replaced(item[path[0]], path[1:], part), *item[path[0] + 1 :])


def _length(items: Any) -> int | None:
    try:
        return None if type(items) is itertools.count else operator.length_hint(items)
    except OverflowError:
        return None


def iterate(site: Site, iterable: Any, numbering: Numbering) -> Iterator[Any]:
    """Yield the items of `iterable`, with the numbers that `site` chooses."""
    site.restart()
    site.length, site.reads_data = numbering.length, numbering.reads_data or site.has_batch is not None
    items, slot = iter(iterable), numbering.slot
    ahead = 0  # values that were left out, but not consumed; negative if values were repeated
    value: Any = None
    schedules: list[_Schedule] = []

    def beyond_range() -> Iterator[Any]:
        """Go on with the data of a `zip` whose range has ended early, as the counter has repeated values."""
        if ahead < 0 and type(numbering.source) is zip and slot is not None and site.counted < (site.length or 0):
            parts = list(_parts(numbering.source))
            parts[slot] = itertools.count(value + site.increment, site.increment)
            for at in (one.path[0] for one in schedules if len(one.path) == 1):
                parts[at] = itertools.chain(parts[at], itertools.repeat(None))  # the numbers that are due were kept
            for further in zip(*parts, strict=False):
                yield further
                if site.counted >= (site.length or 0):
                    return

    for rounds, item in enumerate(itertools.chain(items, beyond_range()), 1):
        if value is None and numbering.reads_data:
            schedules = [one for one in _schedules(numbering.source, item) if one.path != (slot,)]
        if value is None:
            site.has_schedules = bool(schedules) or (slot is not None and not numbering.reads_data)
        for schedule in schedules:
            schedule.note(item)
        value = item if slot is None else item[slot] if type(item) is tuple else None
        if site.retired or type(value) is not int:
            yield item
            yield from items
            return
        while True:
            is_cut = site.length != numbering.length and not numbering.reads_data  # by `EpochLoop.end_round`
            if (ahead or is_cut) and site.length is not None and site.counted >= site.length:
                return
            left_out = site.count(value + ahead * site.increment)
            if numbering.reads_data or not 0 <= left_out <= MAX_REPEATS or ahead < 0:
                ahead += left_out
            elif left_out:
                item = next(itertools.islice(items, left_out - 1, None))
            for schedule in schedules:
                item = schedule.at(site.counted - 1, item)
            if not ahead:
                yield item
            else:
                yield site.value if slot is None else (*item[:slot], site.value, *item[slot + 1 :])
            if ahead >= 0 or numbering.reads_data:
                if ahead and site.length is not None and site.counted >= site.length and schedules:
                    return  # a strict `zip` would complain that its schedule has ended before its range
                break
            ahead += 1  # the item is still to come, so the next one is not taken yet
        if site.has_batch is not None and not site.has_batch(rounds):
            return

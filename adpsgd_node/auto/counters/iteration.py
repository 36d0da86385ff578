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
    return _Lap(site, numbering).over(iterable)


class _Lap:
    """One run of a `for` loop whose variable may jump.

    A jump forward in `range(n)` consumes the values in between, so that a progress bar shows it. A jump in
    `enumerate(loader)` must not consume batches, and no iterator can go back. These jumps only change `_offset`.
    """

    __slots__ = ("_number", "_numbering", "_offset", "_schedules", "_site")

    def __init__(self, site: Site, numbering: Numbering) -> None:
        self._site = site
        self._numbering = numbering
        self._number: Any = None
        """The number in the iterable's latest item."""
        self._offset = 0
        """Values that were left out, but not consumed; negative if values were repeated."""
        self._schedules: list[_Schedule] = []

    def over(self, iterable: Any) -> Iterator[Any]:
        """Yield the loop's items. This runs at each step, so a round without a jump calls no helper."""
        site = self._site
        slot = self._numbering.slot
        reads_data = self._numbering.reads_data
        whole_length = self._numbering.length
        site.restart()
        site.length = whole_length
        site.reads_data = reads_data or site.has_batch is not None
        items = iter(iterable)

        for rounds, item in enumerate(itertools.chain(items, self._beyond_range()), 1):
            if rounds == 1:
                self._find_schedules(item)
            for schedule in self._schedules:
                schedule.note(item)
            if slot is None:
                self._number = item
            else:
                self._number = item[slot] if type(item) is tuple else None
            if site.retired or type(self._number) is not int:
                # The loop counts no steps, so it gets the rest of its items as they are.
                yield item
                yield from items
                return

            while True:  # once, unless the counter has jumped back in a range
                was_shortened = site.length != whole_length and not reads_data  # by `EpochLoop.end_round`
                if (self._offset or was_shortened) and self._has_had_all_values():
                    return
                if left_out := site.count(self._number + self._offset * site.increment):
                    item = self._jump(left_out, item, items)
                for schedule in self._schedules:
                    item = schedule.at(site.counted - 1, item)
                yield self._renumbered(item) if self._offset else item
                item_is_still_due = self._offset < 0 and not reads_data
                if not item_is_still_due:
                    break
                self._offset += 1

            if site.after_round is not None:
                site.after_round()
            if self._offset and self._schedules and self._has_had_all_values():
                return  # a strict `zip` would complain that its schedule has ended before its range
            if site.has_batch is not None and not site.has_batch(rounds):
                return  # `for i in range(len(loader))` ends with this node's part of the epoch

    def _find_schedules(self, first_item: Any) -> None:
        """Find the further numbers in the loop's items, which must jump with the counter."""
        numbering = self._numbering
        if numbering.reads_data:  # as `zip(range(n), loader, rates)`
            found = _schedules(numbering.source, first_item)
            self._schedules = [schedule for schedule in found if schedule.path != (numbering.slot,)]
            self._site.has_schedules = bool(self._schedules)
        else:  # in `enumerate(rates)`, a jump consumes the rates, too
            self._site.has_schedules = numbering.slot is not None

    def _has_had_all_values(self) -> bool:
        return self._site.length is not None and self._site.counted >= self._site.length

    def _jump(self, left_out: int, item: Any, items: Iterator[Any]) -> Any:
        """Leave out so many values, or repeat them if the number is negative. Return the item that is then due."""
        can_consume = not self._numbering.reads_data and self._offset >= 0 and 0 < left_out <= MAX_REPEATS
        if can_consume:
            return next(itertools.islice(items, left_out - 1, None))
        self._offset += left_out
        return item

    def _renumbered(self, item: Any) -> Any:
        """Return an item with the counter's value in place of its own number."""
        slot = self._numbering.slot
        if slot is None:
            return self._site.value
        return (*item[:slot], self._site.value, *item[slot + 1 :])

    def _beyond_range(self) -> Iterator[Any]:
        """Go on with the data of a `zip` whose range has ended early, as the counter has repeated values."""
        site = self._site
        numbering = self._numbering
        if type(numbering.source) is not zip or numbering.slot is None:
            return
        if self._offset >= 0 or site.length is None or self._has_had_all_values():
            return
        parts = list(_parts(numbering.source))
        parts[numbering.slot] = itertools.count(self._number + site.increment, site.increment)
        for at in (schedule.path[0] for schedule in self._schedules if len(schedule.path) == 1):
            parts[at] = itertools.chain(parts[at], itertools.repeat(None))  # the numbers that are due were kept
        for item in zip(*parts, strict=False):
            yield item
            if site.length is None or self._has_had_all_values():
                return

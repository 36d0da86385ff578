"""Run a statement such as `lr *= 0.999` or `next(rates)` once for each step by which the counter has advanced."""

from __future__ import annotations

import numbers
from collections.abc import Iterator
from typing import Any

MAX_REPEATS = 10**7
"""Most times that a statement runs for one jump, and most items that a jump takes from an iterator."""

REPEATABLE: set[str] = set()
"""The keys of the statements that are rewritten so that they can be repeated."""
REPEATED: dict[str, Repeat] = {}
"""Those of them that are known to feed the rate or the loss. Rewritten code runs all others once, without a call."""


class Repeat:
    """One statement that keeps up with a counter."""

    def __init__(self, key: str, *, feeds_rate: bool) -> None:
        self.times = 1
        """How often the statement runs where the script runs it once; 0 while the counter takes a value again."""
        self._key, self._feeds_rate = key, feeds_rate
        self._done = 0
        self._item: list[Any] = []
        """The latest item of a schedule, once there is one."""

    def again(self) -> bool:
        """Return True `times` times, and then False once."""
        self._done = self._done + 1 if self._done < self.times else 0
        return self._done > 0

    def next(self, items: Iterator[Any], *default: Any) -> Any:
        """Like `next`, but take `times` items and return the last. An iterator of batches is not advanced."""
        for _ in range(self.times or not self._item):
            item = next(items, *default)
            if not (self._feeds_rate or (is_setting(item) and not isinstance(item, int | list | tuple))):
                REPEATABLE.discard(self._key)
                REPEATED.pop(self._key, None)
                return item
            self._item = [item]
        return self._item[0]


def is_setting(item: Any) -> bool:
    """Return whether an item is a single number, or a tuple or dict of numbers, unlike a batch."""
    if type(item) in (tuple, dict):
        return bool(item) and all(map(is_setting, item.values() if type(item) is dict else item))
    return isinstance(item, numbers.Real) or (type(item).__name__ == "Tensor" and not item.ndim)

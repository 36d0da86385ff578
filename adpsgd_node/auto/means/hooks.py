"""Provide the functions that rewritten means call; that code imports this module as `__means__`.

Like those of `counters/hooks.py`, they do nothing while torch.compile traces them, or in another process. This module
is imported before torch is.
"""

from __future__ import annotations

import numbers
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from adpsgd_node.auto.counters import hooks as counter_hooks
from adpsgd_node.auto.counters.site import SITES
from adpsgd_node.auto.micro_batches.window import WINDOWS

if TYPE_CHECKING:
    from adpsgd_node.auto.means.share import Share, Shares, Start


@dataclass(frozen=True, slots=True, kw_only=True)
class Increment:
    """A statement that adds to a sum."""

    key: str
    window: str = ""
    """The key of the loop over micro-batches that has the statement; empty if there is none."""
    amount: int | None = None
    """The number of its amount in `Window.sums`; None if it runs once in a step, or in a period."""

    @property
    def follows_run(self) -> bool:
        """Whether its variable is a counter that shows the whole run already."""
        return (site := SITES.get(self.key)) is not None and site.follows

    @property
    def stands_for_whole_steps(self) -> bool:
        """Whether a divided step adds as much as a whole one."""
        window = WINDOWS.get(self.window)
        return window is not None and (self.amount is None or self.amount in window.sums)


@dataclass(frozen=True, slots=True, kw_only=True)
class Division:
    """A division of a sum over a loop."""

    loop: str
    increments: tuple[Increment, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Rounds:
    """This node's part of a `for` loop whose variable follows the run, as in `for i in range(0, len(rows), 32)`."""

    own: int
    whole: int
    """The rounds that the script has had, and those that one machine would have had."""
    length: int
    increment: int

    def scaled(self, divisor: Any, factors: Sequence[Any], *, weighted: bool) -> Any:
        """Return a divisor times this part if it, or one of its factors, is the loop's length in rounds or in rows."""
        lengths = [float(length) for length in (divisor, *factors) if isinstance(length, numbers.Real)]
        # Scripts round the number of batches up or down.
        is_length = any(abs(length / unit - self.length) <= 1 for length in lengths for unit in (1, self.increment))
        return divisor * self.own / self.whole if is_length and not weighted else divisor


DIVISIONS: dict[str, Division] = {}
"""The divisions in all rewritten code, by the key of their divisor."""

shares: Shares | None = None
"""Measures the passes of the script's loop; None until a plain loop has joined."""

_starts: dict[str, Start | None] = {}
"""Where the training was when each loop last began; None if the script had not joined."""
_ended: dict[str, Share | Rounds | None] = {}
"""For each loop that has ended since it last began, its share of an epoch; None if it has had no training pass."""


def begin(key: str) -> None:
    """Note that a loop begins."""
    if not counter_hooks.is_compiling():
        _starts[key] = None if shares is None else shares.start()
        _ended[key] = None


def end(key: str) -> None:
    """Note that a loop has ended, or was left by `break`."""
    if not counter_hooks.is_compiling() and key in _starts:
        _ended[key] = (shares and shares.since(_starts[key])) or _rounds_of(key)


def _rounds_of(key: str) -> Rounds | None:
    """Return this node's part of a loop that has ended; None unless its variable has left values out."""
    if (site := SITES.get(key)) is None or not (site.length and site.increment) or site.value is None:
        return None
    if site.rounds == site.counted or site.counted <= 0:
        return None
    return Rounds(own=site.rounds, whole=site.counted, length=site.length, increment=abs(site.increment))


def divisor(key: str, value: Any, *factors: Any) -> Any:
    """Return what the script divides a sum by in place of `value`.

    factors: the numbers from which the script has computed the value, as in `len(loader) * batch_size`.
    """
    if counter_hooks.is_compiling() or (division := DIVISIONS.get(key)) is None:
        return value
    share = _ended.get(division.loop)
    if share is None or any(increment.follows_run for increment in division.increments):
        return value
    weighted = any(increment.stands_for_whole_steps for increment in division.increments)
    return share.scaled(value, factors, weighted=weighted)

"""Provide the functions that rewritten code calls; that code imports this module as `__loops__`.

Each function first asks `is_compiling`. torch.compile takes the answer for a constant, so it traces nothing further,
and builds the graph of the original code.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable, Iterator
from typing import Any

from adpsgd_node.auto.loops.script_state import SCRIPT, Leaving
from adpsgd_node.auto.loops.script_state import TRAINING_LOOPS as TRAINING_LOOPS

is_loader: Callable[[object], bool] = lambda _: False  # noqa: E731 - replaced once torch is imported
is_compiling: Callable[[], bool] = lambda: False  # noqa: E731 - likewise


def holds(file: str, line: int) -> bool:
    """Return whether the test in this line must not end its loop, as early stopping would come too soon."""
    return not is_compiling() and SCRIPT.driver is not None and SCRIPT.driver.holds_back(file, line)


def stops(file: str, line: int) -> bool:
    """Return whether the test in this line must end its loop, as the early stopping of most nodes has ended the run."""
    return not is_compiling() and SCRIPT.driver is not None and SCRIPT.driver.stops(file, line)


def cause(index: int) -> bool:
    """Note which part of a test ends a loop, and return True."""
    if not is_compiling():
        SCRIPT.exit_cause = index
    return True


def left(key: str) -> None:
    """Note that a loop has ended, or was left by `break` or `return`."""
    if not is_compiling() and SCRIPT.driver is not None:
        SCRIPT.driver.left(key)


def begins(key: str) -> None:
    """Note that a loop is about to begin."""
    if is_compiling():
        return
    SCRIPT.rounds[key] = 0
    if (leaving := _leaving_of(key)) is not None:  # the end of its last run has not shown
        leaving.loop_ended()


def iterates(key: str) -> None:
    """Note that the outermost loop of a function begins a round. May raise `RoundLeft`."""
    if is_compiling():
        return
    SCRIPT.rounds[key] = SCRIPT.rounds.get(key, 0) + 1
    if key in SCRIPT.recorded and (leaving := _leaving_of(key)) is not None:
        leaving.round_began()


def repeats(key: str) -> None:
    """Like `iterates`, for a nested loop."""
    if not is_compiling() and key in SCRIPT.recorded and (leaving := _leaving_of(key)) is not None:
        leaving.round_began()


def caught(key: str) -> tuple[type[BaseException], ...]:
    """Note that an exception leaves a round. Return those after which the loop calls `handle`, and goes on."""
    if is_compiling():
        return ()
    kinds = () if (leaving := _leaving_of(key)) is None else leaving.caught()
    if SCRIPT.driver is not None and not isinstance(sys.exception(), kinds):
        SCRIPT.driver.raises(key, sys.exception())
    return kinds


def handle(key: str) -> None:
    """Give the script the data of the round that it has just left."""
    SCRIPT.recorded[key].handle(sys.exception())


def _leaving_of(key: str) -> Leaving | None:
    is_recorded = key in SCRIPT.recorded and SCRIPT.driver is not None and SCRIPT.driver.in_trainer()
    return SCRIPT.recorded[key] if is_recorded else None


def cycle(function: Any) -> Any:
    """Return what the script calls in place of a function that it knows as `cycle`."""
    if is_compiling() or function is not itertools.cycle:
        return function
    return _cycle


def _cycle(iterable: Any) -> Iterator[Any]:
    """Like `itertools.cycle`, but read a DataLoader again for each pass.

    `itertools.cycle` would repeat the batches of the first pass, of which only this node's part are real ones.
    """
    loader = getattr(iterable, "loader", iterable) if isinstance(iterable, Iterator) else iterable
    if not is_loader(loader):
        return itertools.cycle(iterable)
    return passes_over(iterable, loader)


def passes_over(first: Any, loader: Any) -> Iterator[Any]:
    """Yield the batches of `first`, and then those of `loader` again and again, unless a pass is empty."""
    for batches in itertools.chain([first], itertools.repeat(loader)):
        is_empty = True
        for batch in batches:
            is_empty = False
            yield batch
        if is_empty:
            return

"""Provide the functions that a rewritten loop over micro-batches calls; it imports this module as `__parts__`.

Like those of `counters/hooks.py`, they do nothing while torch.compile traces them, or in another process.
"""

from __future__ import annotations

import itertools
import numbers
import sys
from collections.abc import Iterable, Iterator
from typing import Any

from adpsgd_node.auto.counters import hooks as counter_hooks
from adpsgd_node.auto.micro_batches.rare_branches import FIRST_RUNS, UNSEEN
from adpsgd_node.auto.micro_batches.window import STEP, WINDOWS, Window


def begin(key: str) -> None:
    """Note that a micro-batch begins, in a loop or function that also makes the steps."""
    if (window := _window(key)) is not None:
        window.is_idle = not _has_gradients()
        if not window.is_idle:
            window.begin()


def over(key: str, iterable: Any, number: object) -> Any:
    """Return what an inner loop over a `number` of micro-batches iterates over in place of `iterable`."""
    if (window := _window(key)) is None:
        return iterable
    window.is_idle = not _has_gradients()
    if window.is_idle:
        return iterable
    window.number = number
    if number != window.whole:
        window.next_part = 0
    return _micro_batches(window, iterable)


def _micro_batches(window: Window, iterable: Iterable[Any]) -> Iterator[Any]:
    try:
        for position, item in enumerate(itertools.islice(iterable, window.next_part or None)):
            window.begin(position=position)
            yield item
    finally:
        if window.part:
            STEP.weight = 1.0


def accelerator(key: str, given: Any) -> Any:
    """Make an `Accelerator` step after the last micro-batch of a divided step, and return the accelerator."""
    if (window := _window(key)) is not None and hasattr(given, "gradient_state"):
        window.number, window.is_counted = given.gradient_accumulation_steps, True
        if given.distributed_type in ("DEEPSPEED", "MEGATRON_LM"):
            window.obstacle = "leaves it to DeepSpeed or Megatron to count the micro-batches"
        if window.is_divided:
            given.step += window.position + window.gap - given.step % window.whole
    return given


def remainder(use: tuple[str, int, str, bool], value: Any, operand: Any, modulus: Any, wanted: Any) -> Any:
    """Return what the script is to use in place of `operand % modulus`; see `index`."""
    return index(use, value, operand, wanted, modulus) % modulus


def index(use: tuple[str, int, str, bool], value: Any, operand: Any, wanted: Any, modulus: Any = 0) -> Any:
    """Return what the script is to use in place of `operand`; see `Window.shown`.

    use: the loop's key, the number of this use, the name of the index, and whether this is the gate.
    value: the value of the index, from which the operand is computed; None if it is not known.
    """
    key, number, name, is_gate = use
    if (window := _window(key)) is None or window.is_idle:
        return operand
    if not (type(operand) is int and _is_whole(modulus) and (wanted is None or _is_whole(wanted))):
        return operand
    if is_gate:
        window.number, window.is_counted = modulus or wanted, True
    counter = window.indices[name]
    if type(value) is int:
        counter.began_at, counter.value = window.left_out if value < counter.value else counter.began_at, value
    wanted = None if wanted is None else int(wanted)
    return window.shown(number, counter, operand, int(modulus), wanted, is_gate=is_gate)


def weighted(key: str, amount: Any, number: int, follows_backward: bool) -> Any:
    """Return what the script adds to a sum over micro-batches in place of `amount`.

    number: identifies the sum in `Window.sums`.
    follows_backward: whether a micro-batch that trains has had its backward pass by this line.
    """
    window = _window(key)
    if (
        window is None
        or window.weight == 1
        or number not in window.sums
        or (follows_backward and not window.has_trained)
    ):
        return amount
    kind = str(amount.dtype) if hasattr(amount, "dtype") else type(amount).__name__
    if "float" in kind:
        return amount * window.weight
    if not (window.sums[number] and ("int" in kind or "bool" in kind)):
        return amount
    # Rounded so that equal amounts add up to exactly those of a whole step.
    total, position = amount * window.whole, window.position
    return total * (position + 1) // window.part - total * position // window.part


def first_run(key: str) -> None:
    """Note that a branch runs which is `UNSEEN`."""
    if not counter_hooks.is_compiling():
        UNSEEN[key] = False
        FIRST_RUNS.append(key)


def _window(key: str) -> Window | None:
    if counter_hooks.is_compiling() or (window := WINDOWS.get(key)) is None or window.is_retired:
        return None
    return window


def _has_gradients() -> bool:
    return "torch" in sys.modules and sys.modules["torch"].is_grad_enabled()


def _is_whole(number: Any) -> bool:
    """Return whether a value is a whole number, which may be numpy's, or a quotient such as `256 / 32`."""
    return type(number) is int or (isinstance(number, numbers.Real) and not number % 1)

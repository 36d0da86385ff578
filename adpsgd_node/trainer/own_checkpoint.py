"""Find where a script resumes from a checkpoint of its own, and ask the daemon to begin a new run there.

Loaded weights, an optimizer's state or a scheduler's position do not show that a script resumes: a whole new loop may
follow, as in fine-tuning. So the loop itself decides, by the epoch at which it begins.
"""

from __future__ import annotations

import ast
import re
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from adpsgd_node.model_buffer.header import Header
from adpsgd_node.trainer.reporting.step_check import _Frame, _script_frames

POLL_S = 0.02
WAIT_LIMIT_S = 30.0
"""Longest wait for the daemon's answer, which may itself wait for another node."""

_EPOCH = re.compile(r"(?i)(?!.*per_?epoch).*(epoch(?!s).*|\be|\bep)")
"""The name of a variable that counts epochs."""
_EPOCHS = re.compile(r"(?i)(?!.*per_?epoch)[\w.\[\]']*epochs?('\])?( \+ 1)?")
"""An expression for the end of a loop over epochs."""


class Position(NamedTuple):
    """Where a script's checkpoint has left off, in the steps and samples of one machine."""

    steps: int
    samples: int
    epoch_samples: int
    """Samples in an epoch; 0 if not known."""
    left: int
    """Samples that the script's loop has yet to train; 0 if not known."""


class Epochs(NamedTuple):
    """Where a loop over epochs begins."""

    done: int = 0
    """Epochs before the present one."""
    left: int = 0
    """Epochs up to the loop's end, with the present one; 0 if not known."""


def ask_to_begin(header: Header, position: Position, wake: Callable[[], None]) -> None:
    """Ask the daemon to begin the run at a position, and wait until the header shows the run's progress."""
    header.begin_steps, header.begin_epoch_samples = position.steps, position.epoch_samples
    header.begin_left = position.left
    header.begin_samples = position.samples  # last, as it tells the daemon that there is a request
    until = time.monotonic() + WAIT_LIMIT_S
    while header.begin_answered != position.samples and not header.stopping and time.monotonic() < until:
        wake()
        time.sleep(POLL_S)  # shared memory wakes nobody


def epochs_of_loop(scheduled: int, *, resumed: bool) -> Epochs:
    """Return where the innermost loop over epochs on the stack is. Call it when the script's first pass begins.

    scheduled: the position to which the script has put its scheduler; 0 if it has not.
    resumed: whether the script has restored an optimizer or a scheduler.
    """
    for frame in _script_frames():
        for loop in reversed(frame.loops):
            if (found := _read(loop, frame)) is None:
                continue
            epoch, end, from_one, variable_start = found
            if epoch == 1 and not (resumed and variable_start):  # a new loop may count from 1
                return Epochs()
            from_one = from_one or 0 < scheduled == epoch - 1
            return Epochs(max(0, epoch - from_one), max(0, end - epoch) if type(end) is int else 0)
    return Epochs()


def _read(loop: ast.For | ast.While, frame: _Frame) -> tuple[int, Any, bool, bool] | None:
    """Describe a loop over epochs; return None for another loop.

    The result has the present epoch, the first epoch that the loop does not reach, whether the loop is written to count
    from 1, and whether it is over a range that begins at a variable.
    """
    counter: ast.expr
    match loop:
        case ast.For(counter, items):
            calls = (one for one in ast.walk(items) if isinstance(one, ast.Call))
            bounds = next((one.args for one in calls if ast.unparse(one.func).endswith("range")), [])[:2]
            last = bounds[-1] if bounds else items
            end, from_one = last, ast.unparse(last).endswith(" + 1")
            variable_start = len(bounds) == 2 and not isinstance(bounds[0], ast.Constant)
        case ast.While(ast.Compare(counter, [ast.Lt() | ast.LtE() as test], [last])):
            earlier = (
                one for one in loop.body if isinstance(one, ast.AugAssign) and one.lineno < frame.statement.lineno
            )
            raised_first = any(ast.unparse(one.target) == ast.unparse(counter) for one in earlier)
            from_one, variable_start = raised_first or isinstance(test, ast.LtE), False
            end = ast.BinOp(last, ast.Add(), ast.Constant(int(from_one)))
        case _:
            return None
    if not (_EPOCH.fullmatch(ast.unparse(counter)) or _EPOCHS.fullmatch(ast.unparse(last))):
        return None
    epoch = frame.value(counter)
    return (epoch, _value(end, frame), from_one, variable_start) if type(epoch) is int else None


def _value(node: ast.expr, frame: _Frame) -> Any:
    """Return the value of a simple expression, which may be a sum, without running the script's code."""
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        left, right = _value(node.left, frame), _value(node.right, frame)
        return left + right if type(left) is type(right) is int else None
    return frame.value(node)

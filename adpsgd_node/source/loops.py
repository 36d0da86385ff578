"""Read where the running loops have begun, and where they end."""

from __future__ import annotations

import ast
import inspect
import itertools
import re
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from adpsgd_node.core.loop.epoch_count import EpochCount
from adpsgd_node.source.formula import formula_of
from adpsgd_node.source.frames import Running, running_frames
from adpsgd_node.source.scope import Exit, end_condition
from adpsgd_node.source.syntax import Loop, called_name, incremented, is_at_header, variables, walk

FAR = 1 << 48
"""More values than any loop has."""

_EPOCH = re.compile(r"(?i)(?!.*per_?epoch).*(epoch(?!s).*|\be|\bep)")
"""The name of a variable that counts epochs."""
_EPOCHS = re.compile(r"(?i)(?!.*per_?epoch)[\w.\[\]']*epochs?('\])?( \+ 1)?")
"""An expression for the end of a loop over epochs."""


class Limit(NamedTuple):
    """The value at which a counter of steps ends the script's loop."""

    number: int
    place: str
    """The line that tests the limit, for a message."""
    lead: int
    """The counter's value minus the script's steps. It stays the same only if the variable grows with each step."""


def range_bounds(loop: Loop) -> list[ast.expr]:
    """Return the start, if any, and the end of the range in a loop's header, also inside `tqdm`; else nothing."""
    calls = (one for one in ast.walk(loop.iter) if isinstance(one, ast.Call)) if isinstance(loop, ast.For) else ()
    return next((one.args[:2] for one in calls if called_name(one).endswith("range")), [])


def is_named_for_epochs(variable: ast.expr) -> bool:
    """Return whether a variable's name says that it counts epochs. Before the first step, nothing else shows that."""
    return _EPOCH.fullmatch(ast.unparse(variable)) is not None


def end_value(running: Running, way_out: Exit, variable: str, increment: int, *, untested: int = 0) -> int | None:
    """Return the first value at which a counter takes a way out of its loop; None if it never does.

    untested: by how much the counter has grown since its last test, so that its present value may be that one.
    """
    if type(value := running.number(variable)) is not int:
        return None
    formula = formula_of(end_condition(way_out, variable, running.line, rising=increment > 0), variable)
    return first_value(formula.function(formula.constants(running.variables)), value - untested, increment)


def first_value(ends: Callable[[int], object], value: int, increment: int) -> int | None:
    """Return the first value after `value` at which a counter ends its loop; None if it never does.

    ends: returns a true value for the counter's values from the end on. If it holds for `value` itself, it cannot be
        what ends the loop, which still runs.
    """
    if ends(value) or not ends(value + FAR * increment):
        return None
    low, high = 0, FAR
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (low, middle) if ends(value + middle * increment) else (middle, high)
    return value + high * increment


def range_of(items: ast.expr, running: Running) -> range | None:
    """Return the range that numbers the items of a `for` loop, also inside `zip`, `enumerate` or a progress bar."""
    for expression in (items, ast.Attribute(items, "iterable", ast.Load())):  # a progress bar has its range there
        if type(numbers := running.value(expression)) is range:
            return numbers
    if not isinstance(items, ast.Call):
        return None
    if called_name(items).endswith("range"):  # such as `trange`
        bounds = [running.number(bound) for bound in items.args]
        return range(*bounds) if {*map(type, bounds)} == {int} and bounds[2:] != [0] else None
    if called_name(items) in ("islice", "reversed"):
        return None
    parts = items.args if called_name(items) == "zip" else items.args[:1]
    return next((found for part in parts if (found := range_of(part, running)) is not None), None)


def limits_of_steps(steps: int) -> Iterator[Limit]:
    """Yield where the script may end its loop by its own counter of steps.

    steps: the script's steps so far. A variable may count steps if its value differs from this number by at most 1.
    """
    for frame in running_frames():
        # The counter of an inner loop begins again in each epoch, and limits the epoch, not the training.
        per_epoch = {name for loop in frame.loops[1:] if isinstance(loop, ast.For) for name in variables(loop.target)}
        exits = [(name, one) for loop in frame.loops for one in frame.scope.exits(loop) for name in one.variables]
        ends = [(name, end_value(frame, one, name, 1), one.line) for name, one in exits]
        for loop in frame.loops:
            if isinstance(loop, ast.For) and not is_named_for_epochs(loop.target):
                ends += [(ast.unparse(loop.target), frame.value(end), loop.lineno) for end in range_bounds(loop)[-1:]]
        for name, end, line in ends:
            counts_steps = type(count := frame.value(name)) is int and abs(count - steps) <= 1
            if counts_steps and name not in per_epoch and type(end) is int and end > steps + 1:
                yield Limit(end, frame.place_of(line), count - steps)


def rounds_of(loop: Loop, running: Running) -> int | None:
    """Return how many rounds a loop over epochs seems to have, for advice; None if nothing shows that.

    A `while` loop may end by a flag, so its number is the highest limit with which it compares its own count.
    """
    if bounds := [running.number(one) for one in range_bounds(loop)]:
        return bounds[-1] - (bounds[:-1] == [1]) if type(bounds[-1]) is int else None
    inner = set(walk(one for one in walk(loop.body) if isinstance(one, ast.For | ast.While)))
    own = [one for one in walk([loop]) if one not in inner]
    counts = {ast.unparse(found[0]) for one in own if (found := incremented(one))}
    header = set(ast.walk(loop.test)) if isinstance(loop, ast.While) else set()
    limits = []
    for node in own:
        match node:
            case ast.Compare(left, [ast.Lt() | ast.LtE() | ast.Gt() | ast.GtE() as sign], [right]):
                sides = [running.number(left), running.number(right)]
                if (node in header or counts.intersection(variables(node))) and {*map(type, sides)} == {int}:
                    from_zero = node in header and isinstance(sign, ast.LtE | ast.GtE) and not min(sides)
                    limits.append((node in header, max(sides) + from_zero))
    return max(limits)[1] if limits else None


def loops_around_pass() -> list[Loop]:
    """Return the loops that plainly begin a pass in each round, the innermost first. Call it when a pass begins."""
    running = running_frames()
    around = [(loop, frame) for frame in running for loop in reversed(frame.loops)]
    # These loops take the batches: the script's own, and those of generators that wrap the loader.
    headers = list(itertools.takewhile(lambda each: is_at_header(each[0], each[1].line), around))
    around = around[len(headers) :]
    if not around:
        return []
    loop, frame = around[0]
    if headers:
        beginning: list[ast.AST] = [header.iter for header, _ in headers if isinstance(header, ast.For)]
    elif frame is running[0] and isinstance(frame.statement, ast.Assign) and frame.statement in loop.body:
        beginning = [frame.statement]  # such as `batches = iter(loader)`
    elif _always_begins_pass(running[: running.index(frame) + 1], loop):
        beginning = [each.statement for each in running[: running.index(frame) + 1]]
    else:
        return []
    calls = [node for node in walk(beginning) if isinstance(node, ast.Call)]
    return [] if any(map(_takes_part_of_pass, calls)) else [loop for loop, _ in around]


def _takes_part_of_pass(call: ast.Call) -> bool:
    """Return whether a call may leave a pass before its end. A resume by `islice(loader, done, None)` does not."""
    match called_name(call), call.args:
        case "islice", [_, _, ast.Constant(None)]:
            return False
    return called_name(call) in ("next", "islice")


def _always_begins_pass(calls: Sequence[Running], loop: Loop) -> bool:
    """Return whether each round of a loop gets a new iterator through these calls, as from a prefetcher's constructor.

    A helper that returns single batches begins a pass only under a condition, or drops its iterator at once.

    calls: the frames from the one that begins the pass to the one with the loop.
    """
    for each in calls:
        body = loop.body if each is calls[-1] else each.scope.node.body
        if each.statement not in body or each.frame.f_code.co_flags & inspect.CO_GENERATOR:
            return False
        if any(isinstance(node, ast.Return) for node in walk(body[: body.index(each.statement)])):
            return False
    match calls[0].statement:
        case ast.Assign([ast.Attribute()], ast.Call(ast.Name("iter"))) | ast.Return(ast.Call(ast.Name("iter"))):
            return True
        case ast.Assign([ast.Name(name)], ast.Call(ast.Name("iter"))):
            return any(isinstance(node, ast.Name) and node.id == name for node in walk(calls[0].scope.loops))
    return False


def epoch_count(around_pass: Sequence[Loop], whole: int) -> EpochCount | None:
    """Read the innermost loop over epochs on the stack; None if there is none. Call it in the script's first pass.

    around_pass: the result of `loops_around_pass` for that pass.
    whole: the run's length in epochs; 0 if not known. Where a helper hides how the pass began, the outermost loop
        that counts up to this number is the one over epochs.
    """
    of_that_length = None
    for frame in running_frames():
        for loop in reversed(frame.loops):
            if (found := _read(loop, frame, has_pass=loop in around_pass)) is not None:
                return found
            if (count := _read(loop, frame, has_pass=True)) and count.left and count.last_epoch == whole:
                of_that_length = count
            # A round of an outer loop may have any number of passes.
            if loop in around_pass and not is_over_phases(loop, frame):
                around_pass = ()
    return of_that_length


def is_over_phases(loop: Loop, running: Running) -> bool:
    """Return whether a running loop is like `for phase in ("train", "val"):`, as its variables are no mere numbers."""
    values = map(running.value, variables(loop.target)) if isinstance(loop, ast.For) else ()
    return any(type(value) in (str, bool) for value in values)


def _counts_rounds(loop: Loop, counter: ast.expr, frame: Running) -> bool:
    """Return whether a loop's variable grows by 1 in each round."""
    if isinstance(loop, ast.While):
        increments = filter(None, map(incremented, loop.body))
        return (ast.unparse(counter), "1") in [tuple(map(ast.unparse, increment)) for increment in increments]
    for items in (loop.iter, ast.Attribute(loop.iter, "iterable", ast.Load())):  # a progress bar has its range there
        if type(numbers := frame.value(items)) is range:
            return numbers.step == 1
    calls = [node for node in ast.walk(loop.iter) if isinstance(node, ast.Call)]
    is_range = any(called_name(call).endswith("range") and len(call.args) < 3 for call in calls)
    return is_range or any(called_name(call) == "count" and len(call.args) < 2 for call in calls)


def _read(loop: ast.For | ast.While, frame: Running, *, has_pass: bool) -> EpochCount | None:
    """Describe a loop over epochs; return None for another loop. has_pass: whether each round has one pass."""
    bounds = range_bounds(loop)
    counter: ast.expr
    match loop:
        case ast.For(counter, items):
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
    is_named = is_named_for_epochs(counter) or _EPOCHS.fullmatch(ast.unparse(last))
    value, stop = frame.value(counter), frame.value(end)
    if type(value) is not int or not ((has_pass and _counts_rounds(loop, counter, frame)) or is_named):
        return None
    is_written = len(bounds) == 2 and not variable_start and frame.value(bounds[0]) == value
    return EpochCount(value, max(0, stop - value) if type(stop) is int else 0, from_one, variable_start, is_written)

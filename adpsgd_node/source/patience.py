"""Find the tests by which a loop ends when its patience is used up, and tell them from its other ways out.

Patience is a count of validations without an improvement, the distance from the epoch of the best score, or a
comparison of the last scores with earlier ones. One test may have several *causes*, as
`if waited >= 3 or out_of_time():` has. Each is judged by itself.
"""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

from adpsgd_node.source.loop_code import Code
from adpsgd_node.source.syntax import called_name, function_at, key_of, walk
from adpsgd_node.source.updates import CLOCKS, How, Names, Update, leaves, name_of, names_in

_DIVERGENCE = frozenset({"isnan", "isinf", "isfinite"})
_PLACES = frozenset({"argmin", "argmax", "index"})


@dataclass(frozen=True, slots=True)
class PatienceExit:
    """A test that ends a loop."""

    loop: str
    """The key of the innermost loop around the test."""
    causes: tuple[bool, ...]
    """For each of `causes_of` the test, whether it is patience."""


def ends_if_true(node: ast.If | ast.While) -> bool:
    """Return whether the loop ends if the test is true, and not if it is false."""
    return isinstance(node, ast.If) and leaves(node.body)


def causes_of(node: ast.If | ast.While) -> list[ast.expr]:
    """Return the parts of a test of which each ends the loop by itself."""
    operator = ast.Or if ends_if_true(node) else ast.And
    return node.test.values if isinstance(node.test, ast.BoolOp) and isinstance(node.test.op, operator) else [node.test]


def patience_exits(codes: Sequence[Code], waiting: Collection[str]) -> dict[tuple[str, int], PatienceExit]:
    """Return the tests of patience in the running loops, by file and line.

    waiting: the counts without an improvement, and the variables and functions that depend on them.
    """
    updates = [update for code in codes for update in code.updates.updates]
    patience = {*waiting, *_best_epochs(updates)}
    others = {*CLOCKS, *_DIVERGENCE, *(update.name for update in updates if _has_other_cause(update))}
    others |= {code.called_as for code in codes if not code.root and _only_reads_clock(code, patience)}
    scores = Names(update.name for update in updates if update.keeps_best)
    histories = Names(update.name for update in updates if update.how is How.ADD)

    def is_patience(cause: ast.expr, names: Names) -> bool:
        return (bool(names & patience) or _compares_history(cause, histories, scores)) and not names & others

    found = {}
    for code in codes:
        file = code.code.co_filename
        for loop in code.loops:  # the outermost first, so that the innermost counts
            for node in walk([loop]):
                if isinstance(node, ast.If | ast.While) and node.lineno in code.updates.exits:
                    are_patience = tuple(is_patience(cause, code.updates.tested(cause)) for cause in causes_of(node))
                    found[file, node.lineno] = PatienceExit(key_of(file, loop), are_patience)
    return {place: way_out for place, way_out in found.items() if any(way_out.causes)}


def _best_epochs(updates: Sequence[Update]) -> Iterator[str]:
    """Yield the variables that are set with a best score, as in `if loss < best: best, best_epoch = loss, epoch`."""
    scores = Names(update.name for update in updates if update.keeps_best)
    branches = {update.branch for update in updates if update.keeps_best and update.branch}
    for update in updates:
        if update.branch in branches and update.how is How.ASSIGN and update.name not in scores:
            yield update.name


def _compares_history(test: ast.expr, histories: Names, scores: Names) -> bool:
    """Return whether a test finds the best entry of a history, or compares its last entries with the best or others.

    A comparison with a constant, as in `mean(losses[-3:]) > 100`, says nothing about an improvement.
    """
    parts = list(ast.walk(test))
    lengths = {one.args[0] for one in parts if isinstance(one, ast.Call) and called_name(one) == "len" and one.args}
    uses = sum(name_of(one) in histories for one in parts if one not in lengths)
    has_window = any(isinstance(one, ast.Slice) for one in parts)
    names = names_in(test)
    return uses > 0 and (bool(names & _PLACES) or (has_window and (uses > 1 or bool(names & scores))))


def _has_other_cause(update: Update) -> bool:
    """Return whether a clock gives a variable its value, or the variable counts the losses that were not finite."""
    return update.reads_clock or (bool(update.count) and not _DIVERGENCE.isdisjoint(_tested_in(update.branch)))


def _tested_in(branch: ast.If | None) -> Names:
    """Return the names in a test that has nothing else to decide; none for one that also compares a score."""
    if branch is None or any(isinstance(part, ast.Compare) for part in ast.walk(branch.test)):
        return Names()
    return names_in(branch.test)


def _only_reads_clock(code: Code, patience: Collection[str]) -> bool:
    """Return whether a function reads a clock, and nothing of the patience."""
    function = function_at(code.code)
    names = Names() if function is None else names_in(function)
    return bool(names & CLOCKS) and names.isdisjoint(set(patience) - {code.called_as})

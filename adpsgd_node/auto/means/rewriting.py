"""Insert the calls of `hooks` for the means of a module.

total = 0                           total = 0
                                    __means__.begin(LOOP)
for batch in loader:                for batch in loader:
    total += loss.item()                total += loss.item()
                                    __means__.end(LOOP)
print(total / len(loader))          print(total / __means__.divisor(KEY, len(loader)))
"""

from __future__ import annotations

import ast
import copy
from collections.abc import Iterator
from typing import Any

from adpsgd_node.auto.means import hooks
from adpsgd_node.auto.micro_batches.rewriting import MicroBatchRewriter
from adpsgd_node.source import reads
from adpsgd_node.source.lengths import SCALED
from adpsgd_node.source.pass_sums import amount_of, means_in
from adpsgd_node.source.syntax import add_import, called_name, key_of, located

_HOOKS = "__means__"
_ROUNDING = frozenset({"float", "int", "max", "ceil", "floor", "round"})
"""Functions whose result is about as large as a length among their arguments, as in `max(1, len(loader))`."""


class MeanRewriter:
    """Reads a module as the user wrote it, and rewrites it after the other rewriters have."""

    def __init__(self, tree: ast.Module, path: str, micro_batches: MicroBatchRewriter | None) -> None:
        self._tree, self._path = tree, path
        self._means = {key_of(path, mean.divisor): mean for mean in means_in(tree)}
        self._factors = {key: copy.deepcopy(list(_factors(mean.divisor))) for key, mean in self._means.items()}
        for key, mean in self._means.items():
            increments = tuple(self._increment(statement, micro_batches) for statement in mean.increments)
            hooks.DIVISIONS[key] = hooks.Division(loop=key_of(path, mean.loop), increments=increments)

    def rewrite(self) -> bool:
        """Insert the calls; return whether there were any."""
        if not self._means:
            return False
        for key, mean in self._means.items():
            scaled = located(_call("divisor", key, mean.divisor, *self._factors[key]), mean.divisor)
            setattr(mean.division, "right" if isinstance(mean.division, ast.BinOp) else "value", scaled)
            SCALED[key] = key_of(self._path, mean.loop)
        loops = {mean.loop for mean in self._means.values()}
        for node in list(ast.walk(self._tree)):
            for name in ("body", "orelse", "finalbody"):
                if isinstance(block := getattr(node, name, None), list):
                    for loop in loops.intersection(block):
                        at = block.index(loop)
                        block[at : at + 1] = [self._mark("begin", loop), loop, self._mark("end", loop)]
        add_import(self._tree, hooks.__name__, _HOOKS)
        return True

    def _mark(self, hook: str, loop: ast.stmt) -> Any:
        return located(ast.Expr(_call(hook, key_of(self._path, loop))), loop)

    def _increment(self, statement: ast.stmt, micro_batches: MicroBatchRewriter | None) -> hooks.Increment:
        found = amount_of(statement)
        assert found is not None, "the statement adds to a sum"
        window, amount = ("", None) if micro_batches is None else micro_batches.place_of(statement, found[1])
        return hooks.Increment(key=key_of(self._path, statement), window=window, amount=amount)


def _factors(divisor: ast.expr, *, is_whole: bool = True) -> Iterator[ast.expr]:
    """Yield the variables and lengths to which a computed divisor is proportional. Reading them twice is harmless."""
    match divisor:
        case ast.BinOp(left, ast.Mult(), right):
            parts = [left, right]
        case ast.BinOp(left, ast.Div() | ast.FloorDiv()):
            parts = [left]
        case ast.Call(_, given) if called_name(divisor) in _ROUNDING:
            parts = given
        case _:
            is_length = isinstance(divisor, ast.Call) and ast.unparse(divisor.func) == "len" and divisor.args
            read = divisor.args[0] if is_length else divisor  # type: ignore[attr-defined]
            has_call = any(isinstance(node, ast.Call | ast.NamedExpr) for node in ast.walk(read))
            if not is_whole and reads.is_variable(read) and not has_call:
                yield divisor
            return
    for part in parts:
        yield from _factors(part, is_whole=False)


def _call(hook: str, key: str, *arguments: ast.expr) -> ast.Call:
    return ast.Call(ast.Attribute(ast.Name(_HOOKS, ast.Load()), hook, ast.Load()), [ast.Constant(key), *arguments], [])

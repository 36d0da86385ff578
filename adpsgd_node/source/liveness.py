"""Find the variables that a loop uses only within one iteration, such as its batch and its loss.

Such a variable is *dead* at the end of an iteration: each later read follows a new assignment. Any doubt makes a
variable live, with one exception: an inner `for` loop is taken to run at least once, as a loop over batches does.
"""

from __future__ import annotations

import ast
import dis
from collections.abc import Iterable, Iterator
from types import CodeType

from adpsgd_node.source.syntax import Function, Loop, walk

_COMPREHENSIONS = ("<listcomp>", "<setcomp>", "<dictcomp>", "<genexpr>")


def dead_variables(loop: Loop, body: list[ast.stmt], code: CodeType) -> frozenset[str]:
    """Return the dead variables of a loop. body, code: those of the function or module that has the loop."""
    reads = _Reads()
    first = reads.after([loop.target if isinstance(loop, ast.For) else loop.test], set())
    always = reads.after(loop.body, first).intersection(*reads.at_jumps)
    assigned = set(reads.assigned)
    # The code after the loop follows a whole iteration, as the last epoch is never left out.
    reads.after([*loop.orelse, *_statements_after(loop, body)], always)
    return frozenset(assigned - reads.live - set(_read_by_functions(code))) | first


class _Reads:
    """Follows statements in their order, and collects the names that they read before they surely assign them."""

    def __init__(self) -> None:
        self.live: set[str] = set()
        self.assigned: set[str] = set()
        self.at_jumps: list[set[str]] = []
        """The names that are surely assigned at each `break` and `continue` of the outermost loop."""

    def after(self, nodes: Iterable[ast.AST | None], sure: set[str]) -> set[str]:
        """Return the names that are surely assigned after these nodes. sure: those that are before them."""
        for node in filter(None, nodes):
            sure = self._after(node, sure)
        return sure

    def _after(self, node: ast.AST, sure: set[str]) -> set[str]:
        match node:
            case ast.Name(name, ast.Store()) | ast.FunctionDef(name) | ast.ClassDef(name) | ast.alias(name):
                self.assigned.add(name := getattr(node, "asname", None) or name.partition(".")[0])
                return sure | {name}
            case ast.Name(name):
                self.live |= {name} - sure
            case ast.Assign(targets, value):
                return self.after([value, *targets], sure)
            case ast.AnnAssign(target, _, value) | ast.NamedExpr(target, value):
                return self.after([value, target], sure) if value else sure
            case ast.AugAssign(ast.Name(name), _, value):
                return self.after([ast.Name(name, ast.Load()), value, node.target], sure)
            case ast.If(test, body, other):
                sure = self._after(test, sure)
                return self.after(body, sure) & self.after(other, sure)
            case ast.For() | ast.While():
                jumps, header = [*self.at_jumps], [node.iter, node.target] if isinstance(node, ast.For) else [node.test]
                inside, self.at_jumps = self.after([*header, *node.body], sure), jumps
                self.after(node.orelse, sure)
                return inside if isinstance(node, ast.For) else sure
            case ast.Try(body, handlers, other, final):
                handled = [self.after(handler.body, sure) for handler in handlers]
                return self.after(final, self.after([*body, *other], sure).intersection(*handled))
            case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
                header = [part for source in node.generators for part in (source.iter, source.target)]
                own = _Reads()  # a comprehension has variables of its own
                own.after([*header, *ast.iter_child_nodes(node)], sure)
                self.live |= own.live
            case ast.Break() | ast.Continue():
                self.at_jumps.append(sure)
            case ast.Match() | ast.IfExp() | ast.BoolOp() | ast.TryStar():
                for part in ast.iter_child_nodes(node):
                    self._after(part, sure)
            case _ if not isinstance(node, ast.Lambda | Function):
                return self.after(ast.iter_child_nodes(node), sure)
        return sure


def _statements_after(loop: Loop, body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the outermost statements of a function that follow a loop."""
    end = loop.end_lineno or 0
    for node in walk(body):
        if isinstance(node, ast.stmt) and node.lineno > end:
            end = node.end_lineno or 0
            yield node


def _read_by_functions(code: CodeType, *, is_inside: bool = False) -> Iterator[str]:
    """Yield the outer variables that the functions inside some code read. These functions may be called at any time."""
    if is_inside:
        yield from code.co_freevars
        yield from (step.argval for step in dis.get_instructions(code) if step.opname == "LOAD_GLOBAL")
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            names = set(_read_by_functions(inner, is_inside=is_inside or inner.co_name not in _COMPREHENSIONS))
            yield from names.difference(inner.co_cellvars)

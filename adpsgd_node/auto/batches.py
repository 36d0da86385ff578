"""Rewrite the places where a script reads from the variable that `--batches` names, so that it gets this node's part.

| the source                              | becomes                                                    |
|-----------------------------------------|------------------------------------------------------------|
| `next(NAME)`                            | `__batches__.next_of(NAME)`                                |
| `NAME.next_batch(...)`, `NAME(...)`     | `__batches__.calling(NAME.next_batch)(...)`                |
| `for batch in NAME`, `iter(NAME)`       | `for batch in __batches__.each(NAME)`                      |
| `NAME.reset()`                          | `__batches__.rewinding(NAME).reset()`                      |
| a loop that reads                       | the same loop within `with __batches__.ReadingLoop():`     |

`__batches__` is the module `batch_reader`. Neither module imports torch, which the script may have to prepare for.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Sequence

from adpsgd_node.auto import batch_reader
from adpsgd_node.config import auto_options
from adpsgd_node.settings.auto_options import names_variable
from adpsgd_node.source.reads import is_variable, iterated, reader_of
from adpsgd_node.source.syntax import add_import, called_name

_RUNTIME = "__batches__"
_REWINDS = re.compile(r"(reset|rewind|restart)\w*")
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def rewrite(tree: ast.Module, module: str) -> bool:
    """Change a module's syntax tree in place, and return whether anything has changed. Lines keep their numbers.

    module: the module's name; "__main__" for the script.
    """
    if not (names := auto_options().batches):
        return False
    reads = _Reads(names, module)
    reads.visit(tree)
    if not reads.changed:
        return False
    if not _handles_end(tree):
        _Loops(_reading_functions(tree)).visit(tree)
    add_import(tree, batch_reader.__name__, _RUNTIME)
    ast.fix_missing_locations(tree)
    return True


class _Reads(ast.NodeTransformer):
    """Rewrites the reads of the named variables."""

    def __init__(self, names: Sequence[str], module: str) -> None:
        self.changed = False
        self._names, self._module = names, module
        self._iterables: set[ast.AST] = set()
        """The expressions over which the script iterates."""

    def visit(self, node: ast.AST) -> ast.AST:
        if isinstance(node, ast.For | ast.YieldFrom):
            self._iterables.add(iterated(node.iter if isinstance(node, ast.For) else node.value))
        elif isinstance(node, ast.Call) and called_name(node) in ("iter", "cycle"):
            self._iterables.add(iterated(node))
        if node in self._iterables and self._is_named(node.func if isinstance(node, ast.Call) else node):
            return self._through("each", node)
        self.generic_visit(node)
        if not isinstance(node, ast.Call):
            return node
        if isinstance(node.func, ast.Attribute) and _REWINDS.fullmatch(node.func.attr):
            if self._is_named(node.func.value, reads=False):
                node.func.value = self._through("rewinding", node.func.value)
        elif self._is_named(reader_of(node)) or self._is_named(node.func):
            is_next = isinstance(node.func, ast.Name) and node.func.id == "next"
            node.func = _of_runtime("next_of", node.func) if is_next else self._through("calling", node.func)
        return node

    def _is_named(self, node: ast.AST | None, *, reads: bool = True) -> bool:
        """Return whether `--batches` names this expression, which the caller then rewrites."""
        if node is None or not is_variable(node):
            return False
        names = [name for name in self._names if names_variable(name, self._module, ast.unparse(node))]
        if reads:
            batch_reader.READERS.matched.update(names)
        self.changed |= bool(names)
        return bool(names)

    @staticmethod
    def _through(function: str, node: ast.AST) -> ast.Call:
        assert isinstance(node, ast.expr)
        return ast.copy_location(ast.Call(_of_runtime(function, node), [node], []), node)


class _Loops(ast.NodeTransformer):
    """Puts each loop that reads into a `with` block, which ends the loop if its reader runs dry."""

    def __init__(self, functions: set[str]) -> None:
        self._functions = functions

    def visit(self, node: ast.AST) -> ast.AST:
        if isinstance(node, _FUNCTIONS) and any(isinstance(one, ast.Yield | ast.YieldFrom) for one in ast.walk(node)):
            return node  # the loop of a generator is not the training loop
        self.generic_visit(node)
        if isinstance(node, ast.For | ast.While) and _reads(node, self._functions):
            manager = ast.Call(_of_runtime("ReadingLoop", node), [], [])
            return ast.copy_location(ast.With([ast.withitem(manager)], [node]), node)
        return node


def _of_runtime(name: str, at: ast.AST) -> ast.Attribute:
    return ast.copy_location(ast.Attribute(ast.Name(_RUNTIME, ast.Load()), name, ast.Load()), at)


def _reads(code: ast.AST, functions: set[str]) -> bool:
    """Return whether code reads a batch, by itself or by calling one of these functions."""
    return any(isinstance(one, ast.Call) and called_name(one) in functions for one in ast.walk(code))


def _reading_functions(tree: ast.Module) -> set[str]:
    """Return the names of the functions that read a batch: those of the runtime, and those that lead to them."""
    defined = [one for one in ast.walk(tree) if isinstance(one, _FUNCTIONS)]
    found = {"next_of", "calling"}
    while further := {one.name for one in defined if one.name not in found and _reads(one, found)}:
        found |= further
    return found


def _handles_end(tree: ast.Module) -> bool:
    """Return whether a module catches `StopIteration`, and so decides by itself what follows the end of its reader."""
    handlers = (one.type for one in ast.walk(tree) if isinstance(one, ast.ExceptHandler) and one.type)
    return any("StopIteration" in ast.unparse(caught) for caught in handlers)

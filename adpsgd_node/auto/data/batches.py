"""Rewrite the places where a script reads from the variable that `--batches` names, for `batch_reader`.

| the source                              | becomes                                                    |
|-----------------------------------------|------------------------------------------------------------|
| `next(NAME)`                            | `__batches__.next_of(NAME)`                                |
| `NAME.next_batch(...)`, `NAME(...)`     | `__batches__.calling(NAME.next_batch)(...)`                |
| `for batch in NAME`, `iter(NAME)`       | `for batch in __batches__.each(NAME)`                      |

`__batches__` is the module `batch_reader`. Neither module imports torch, which the script may have to prepare for.
"""

from __future__ import annotations

import ast
from collections.abc import Sequence

from adpsgd_node.auto.data import batch_reader
from adpsgd_node.config import auto_options
from adpsgd_node.settings.auto_options import names_variable
from adpsgd_node.source.reads import is_variable, iterated, reader_of
from adpsgd_node.source.syntax import add_import, called_name

_RUNTIME = "__batches__"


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
        if self._is_named(reader_of(node)) or self._is_named(node.func):
            is_next = isinstance(node.func, ast.Name) and node.func.id == "next"
            node.func = _of_runtime("next_of", node.func) if is_next else self._through("calling", node.func)
        return node

    def _is_named(self, node: ast.AST | None) -> bool:
        """Return whether `--batches` names this expression, which the caller then rewrites."""
        if node is None or not is_variable(node):
            return False
        names = [name for name in self._names if names_variable(name, self._module, ast.unparse(node))]
        batch_reader.READERS.matched.update(names)
        self.changed |= bool(names)
        return bool(names)

    @staticmethod
    def _through(function: str, node: ast.AST) -> ast.Call:
        assert isinstance(node, ast.expr)
        return ast.copy_location(ast.Call(_of_runtime(function, node), [node], []), node)


def _of_runtime(name: str, at: ast.AST) -> ast.Attribute:
    return ast.copy_location(ast.Attribute(ast.Name(_RUNTIME, ast.Load()), name, ast.Load()), at)

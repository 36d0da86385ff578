"""Suspend a script's early stopping while the script sees no new model.

    if waited >= 3:        if waited >= 3:
        break                  if not HOLDS: break

    while not stop:        while not stop or HOLDS:

Each way out of a loop that may train is rewritten. `resume` holds back only those that depend on a score, and
then sets the variables back that they test.
"""

from __future__ import annotations

import ast
from collections.abc import Callable

from adpsgd_node.source.syntax import located
from adpsgd_node.source.updates import leaves


def rewrite(node: ast.If | ast.While, holds: Callable[[int], ast.expr]) -> None:
    """Rewrite a test if it ends a loop. holds: returns a new expression for `HOLDS`, given the line of the test."""
    if isinstance(node, ast.If):
        for block in filter(leaves, (node.body, node.orelse)):
            block[:] = [located(ast.If(ast.UnaryOp(ast.Not(), holds(node.lineno)), block[:], []), node)]
    elif not isinstance(node.test, ast.Constant):
        node.test = located(ast.BoolOp(ast.Or(), [node.test, holds(node.lineno)]), node.test)

"""Rewrite a script's early stopping, so that the node decides when it ends the loop.

    if waited >= 3:            if waited >= 3 or STOPS:
        break                      if not HOLDS: break

    while not stop:            while (not stop or HOLDS) and not STOPS:

    if waited >= 3 or late:    if waited >= 3 and CAUSE(0) or late and CAUSE(1) or STOPS:

Each way out of a loop that may train is rewritten. `HOLDS` keeps the script in its loop while it sees no new model, or
until most nodes have voted to stop. `STOPS` then makes the other scripts take their own way out. `resume` and
`stop_vote` answer these, and only for tests that depend on a score.
"""

from __future__ import annotations

import ast
from collections.abc import Callable

from adpsgd_node.source.patience import causes_of, ends_if_true
from adpsgd_node.source.syntax import located
from adpsgd_node.source.updates import leaves


def rewrite(node: ast.If | ast.While, file: str, call: Callable[..., ast.expr]) -> None:
    """Rewrite a test if it ends a loop. call: returns a call of the hook with this name and these arguments."""

    def ask(hook: str) -> ast.expr:
        return call(hook, ast.Constant(file), ast.Constant(node.lineno))

    blocks = list(filter(leaves, (node.body, node.orelse))) if isinstance(node, ast.If) else []
    if isinstance(node.test, ast.Constant) or not (blocks or isinstance(node, ast.While)):
        return
    is_on_true, causes, test = ends_if_true(node), causes_of(node), node.test
    if len(causes) > 1:
        causes[:] = [_noted(cause, call("cause", ast.Constant(at)), is_on_true) for at, cause in enumerate(causes)]
    if isinstance(node, ast.While):
        test = ast.BoolOp(ast.Or(), [test, ask("holds")])
    if is_on_true:
        node.test = located(ast.BoolOp(ast.Or(), [test, ask("stops")]), node.test)
    else:
        node.test = located(ast.BoolOp(ast.And(), [test, _negated(ask("stops"))]), node.test)
    for block in blocks:
        block[:] = [located(ast.If(_negated(ask("holds")), block[:], []), node)]


def _noted(cause: ast.expr, note: ast.expr, is_on_true: bool) -> ast.expr:
    """Return an expression with the truth of `cause`, which calls `note` if that cause ends the loop."""
    noted = ast.BoolOp(ast.And(), [cause, note]) if is_on_true else ast.BoolOp(ast.Or(), [cause, _negated(note)])
    located(noted, cause)
    return noted


def _negated(test: ast.expr) -> ast.expr:
    return ast.UnaryOp(ast.Not(), test)

"""Find where the hooks that a script gives to a Trainer compute with the gradient themselves.

A Trainer's loop is not rewritten, so a count that such a hook keeps cannot be given the weight of a divided step.
"""

from __future__ import annotations

import ast
import os
from collections.abc import Iterable, Sequence

from adpsgd_node.source.syntax import called_name, function_at, quoted
from adpsgd_node.source.values import is_own, outer_variables, unwrapped, value_of

_ARITHMETIC = ("mul_", "div_", "add_", "sub_")
"""How the names of torch's functions end that compute in place, as `_foreach_div_` does."""


def change_of_gradient(owners: Sequence[object], hooks: Iterable[str]) -> str:
    """Return a sentence on the first such statement in these methods or the project's code that they call, or ""."""
    calls = [unwrapped(getattr(owner, hook, None)) for hook in hooks for owner in owners]
    seen = set()
    for function, bound, _ in calls:
        if not is_own(function) or function in seen or (source := function_at(code := function.__code__)) is None:
            continue
        seen.add(function)
        namespace = outer_variables(function).new_child(dict(zip(code.co_varnames, bound, strict=False)))
        gradients = {"grad"}
        for node in sorted((part for part in ast.walk(source) if hasattr(part, "lineno")), key=_line):
            if isinstance(node, ast.Call):
                calls.append(unwrapped(value_of(node.func, namespace)))
            if _changes_gradient(node, gradients):
                place = f"{os.path.basename(code.co_filename)}:{_line(node)}"
                return f"{quoted(code.co_filename, _line(node))} ({place}) changes the gradient itself"
    return ""


def _changes_gradient(node: ast.AST, gradients: set[str]) -> bool:
    """Return whether a node writes to a gradient. gradients: the names that stand for one, which this adds to."""
    match node:
        case ast.Assign([ast.Name(name)], value) | ast.For(ast.Name(name), value):
            gradients.update([name] * _is_gradient(value, gradients))
        case ast.Assign([target], value) | ast.AugAssign(target, _, value):
            return not isinstance(value, ast.Constant) and _is_gradient(target, gradients)
        case ast.Call(ast.Attribute(owner), given) if called_name(node).endswith(_ARITHMETIC):
            return _is_gradient(given[0] if called_name(node).startswith("_foreach") and given else owner, gradients)
    return False


def _is_gradient(node: ast.expr, gradients: set[str]) -> bool:
    match node:
        case (
            ast.Attribute(inner, "data")
            | ast.Call(ast.Attribute(inner, "detach"))
            | ast.Subscript(inner)
            | ast.ListComp(inner)
        ):
            return _is_gradient(inner, gradients)
    return getattr(node, "attr", getattr(node, "id", "")) in gradients


def _line(node: ast.AST) -> int:
    return getattr(node, "lineno", 0)

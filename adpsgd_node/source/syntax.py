"""Keep the script's sources, and answer small questions about their syntax trees."""

from __future__ import annotations

import ast
import functools
import linecache
import os
import re
import warnings
from collections.abc import Iterable, Iterator
from types import CodeType
from typing import Any

Function = ast.FunctionDef | ast.AsyncFunctionDef
Loop = ast.For | ast.While

MAX_SOURCE_BYTES = 2 << 20
"""Longest source file that is rewritten. A longer one is generated code or data."""

SOURCES: dict[str, bytes] = {}
"""The source of each file of the project, as it was when it was compiled, by path."""

_SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Lambda)


def parse(source: bytes | str, path: str) -> ast.Module:
    """Return a file's syntax tree, without the warnings that Python gives when it compiles the file."""
    with warnings.catch_warnings(action="ignore"):
        return ast.parse(source, path)


@functools.cache
def tree_of(file: str) -> ast.Module | None:
    """Return the syntax tree of a source file; None if the file is missing, too long, or cannot be parsed."""
    source = SOURCES.get(file) or "".join(linecache.getlines(file))
    try:
        return parse(source, file) if 0 < len(source) <= MAX_SOURCE_BYTES else None
    except (SyntaxError, ValueError, RecursionError):
        return None


def function_at(code: CodeType) -> Function | None:
    """Return the definition of a function or lambda; None if its source cannot be read."""
    return _functions_in(code.co_filename).get((code.co_name, code.co_firstlineno))


@functools.cache
def _functions_in(file: str) -> dict[tuple[str, int], Function | None]:
    """Return the functions in a file by name and first line. Two lambdas in one line cannot be told apart."""
    found: dict[tuple[str, int], Function | None] = {}
    for node in ast.walk(tree) if (tree := tree_of(file)) else ():
        if isinstance(node, Function):
            found |= {(node.name, one.lineno): node for one in (node, *node.decorator_list)}
        elif isinstance(node, ast.Lambda):
            function = located(ast.FunctionDef("<lambda>", node.args, [ast.Return(node.body)], []), node)
            found["<lambda>", node.lineno] = None if ("<lambda>", node.lineno) in found else function
    return found


def quoted(file: str, line: int) -> str:
    """Return the beginning of a source line, for a message."""
    return f"`{linecache.getline(file, line).strip()[:100]}`"


def shown_place(file: str, line: int) -> str:
    """Return `FILE:LINE` for a message, with the path from the working folder if the file lies below that."""
    return f"{file.removeprefix(os.getcwd() + os.sep)}:{line}"


def called_name(call: ast.Call) -> str:
    """Return the name of the function or method that is called; empty if it has none."""
    return str(getattr(call.func, "id", None) or getattr(call.func, "attr", ""))


def key_of(path: str, statement: ast.stmt | ast.expr) -> str:
    """Return the text by which rewritten code names a statement when it calls a hook."""
    return f"{path}:{statement.lineno}:{statement.col_offset}"


def walk(nodes: Iterable[ast.AST]) -> Iterator[Any]:
    """Yield these nodes and all nodes inside them, outer ones first, without the functions and classes they define."""
    stack = list(nodes)[::-1]
    while stack:
        if not isinstance(node := stack.pop(), _SCOPES):
            yield node
            stack += list(ast.iter_child_nodes(node))[::-1]


def is_variable(node: ast.AST) -> bool:
    """Return whether an expression is a name, or an attribute or constant item of such an expression."""
    match node:
        case ast.Attribute(owner) | ast.Subscript(owner, ast.Constant()):
            return is_variable(owner)
    return isinstance(node, ast.Name)


def variables(node: ast.AST) -> list[str]:
    """Return the variables that an expression reads or assigns, as the source spells them."""
    if is_variable(node):
        return [ast.unparse(node)]
    inner = (one for one in ast.iter_child_nodes(node) if not (isinstance(node, ast.Call) and one is node.func))
    return list(dict.fromkeys(name for one in inner for name in variables(one)))


def last_name(variable: str) -> str:
    """Return `step` for `step`, `self.step` and `state['step']`."""
    return re.split(r"[.\[]", variable)[-1].strip("]'\"")


def is_at_header(loop: Loop, line: int) -> bool:
    """Return whether a line is in the header of a `for` loop, where that loop takes its next item."""
    return isinstance(loop, ast.For) and loop.lineno <= line <= (loop.iter.end_lineno or 0)


def incremented(statement: ast.AST) -> tuple[ast.expr, ast.expr] | None:
    """Return the variable and the amount of `n += k`, `n = n + k` or `n -= k`; None for other statements."""
    match statement:
        case ast.AugAssign(target, ast.Add() | ast.Sub(), amount) if is_variable(target):
            return target, amount
        case ast.Assign([target], ast.BinOp(left, ast.Add() | ast.Sub() as sign, right)) if is_variable(target):
            if ast.unparse(target) == ast.unparse(left):
                return target, right
            if ast.unparse(target) == ast.unparse(right) and isinstance(sign, ast.Add):
                return target, left
    return None


def assigned(nodes: Iterable[ast.AST]) -> list[str]:
    """Return the variables that these statements assign, each as often as they do."""
    stored = (node for node in walk(nodes) if isinstance(getattr(node, "ctx", None), ast.Store))
    return [ast.unparse(node) for node in stored if is_variable(node)]


def reset(nodes: Iterable[ast.AST]) -> set[str]:
    """Return the variables that these statements assign in another way than by an increment."""
    statements = [node for node in walk(nodes) if isinstance(node, ast.Assign | ast.AugAssign | ast.AnnAssign)]
    return set(assigned(one for one in statements if incremented(one) is None))


def add_import(tree: ast.Module, module: str, name: str) -> None:
    """Insert `import MODULE as NAME` at the first place where Python allows it."""
    at = int(ast.get_docstring(tree, clean=False) is not None)
    while getattr(tree.body[at], "module", None) == "__future__":
        at += 1
    statement = ast.Import([ast.alias(module, name)])
    tree.body.insert(at, located(statement, tree.body[at]))


def located(new: Any, old: ast.AST) -> Any:
    """Give a new node, and the nodes inside it that have no position, the position of `old`."""
    for node in ast.walk(new):
        if "lineno" in node._attributes and not hasattr(node, "lineno"):
            ast.copy_location(node, old)
    return new

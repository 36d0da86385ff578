"""List the names that a loop may use or write through, with all the project's functions that it may call.

The node cannot compare all of a large array, or the inside of a native object. These names say whether it has to. They
only ever make the node more careful, so a function counts as called if the loop mentions any function of its name.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterable, Iterator

from adpsgd_node.source.syntax import Function, Loop, called_name, is_variable, tree_of, walk
from adpsgd_node.source.updates import Updates, names_in, variable_of

_VIEWS = frozenset({"data", "loc", "iloc", "at", "iat", "values", "flat", "T"})
"""Attributes through which a tensor, an array or a table itself is written."""
_WRITE_ARGUMENT = frozenset({"shuffle", "copyto", "put", "putmask", "place", "at", "fill_diagonal", "setattr"})
_ONLY_GROW = frozenset({"append", "extend", "add"})
"""Methods whose effect shows in the length."""


class LoopNames:
    """The last names of variables, such as `labels` for `self.labels`, by how one loop may use them."""

    def __init__(self, loop: Loop, file: str, project: Iterable[str]) -> None:
        """project: the source files whose functions the loop may call."""
        self._functions, self.mentioned = defaultdict[str, list[Function]](list), set[str]()
        pending = {"__call__"}
        for tree in filter(None, map(tree_of, {file, *project})):
            pending |= self._add_functions(tree)
        scopes: list[Loop | Function] = [loop]
        for scope in scopes:  # the list grows meanwhile
            pending.update(*map(names_in, scope.body))
            scopes += [function for name in pending - self.mentioned for function in self._functions.get(name, ())]
            self.mentioned |= pending
        self._written = {scope: {name for node in walk(scope.body) for name in _written_by(node)} for scope in scopes}
        size = 0
        while size < (size := sum(map(len, self._written.values()))):
            for scope, written in self._written.items():
                written.update([name for source in self._sources(scope) for name in _names_of(source)])
        self.written = {name.lstrip(".") for scope in scopes for name in self._written[scope] - _own_names(scope)}
        """The objects that may be changed in place. `OWNER.data` stands for an attribute with a name of `_VIEWS`."""
        stored = (node for scope in scopes for node in walk(scope.body) if isinstance(node, ast.Attribute))
        self.assigned = {node.attr for node in stored if isinstance(node.ctx, ast.Store)}
        """The attributes that the loop may assign, of whatever object."""
        updates = Updates([loop], file)
        deciding = set[str]().union(*updates.exits.values())
        self.time_limits = {update.name for update in updates.updates if update.reads_clock} & deciding
        """The durations that end the loop. Each start of the script measures them from its own beginning."""

    def _add_functions(self, tree: ast.Module) -> set[str]:
        """Note the functions of a file, and return those that are passed on, as any call may reach a callback."""
        nodes = list(ast.walk(tree))
        defined = [node for node in nodes if isinstance(node, Function) and node.name != "__init__"]
        for function in defined:
            self._functions[function.name].append(function)
        called = {node.func for node in nodes if isinstance(node, ast.Call)}
        values = {node.id for node in nodes if isinstance(node, ast.Name) and node not in called}
        return values.intersection(function.name for function in defined)

    def _sources(self, scope: Loop | Function) -> Iterator[ast.expr]:
        """Yield the expressions whose value is written under another name, in this scope or as an argument."""
        for node in walk(scope.body):
            match node:
                case ast.Assign([ast.Name(name)], value) | ast.For(ast.Name(name), value):
                    is_view = isinstance(value, ast.Subscript) and isinstance(value.slice, ast.Slice)
                    yield from [value] * (name in self._written[scope] and (is_view or is_variable(value)))
                case ast.Call(_, given, named):
                    for function in self._functions.get(called_name(node), ()):
                        parameters = [argument.arg for argument in function.args.args if argument.arg != "self"]
                        pairs = [*zip(parameters, given, strict=False), *((word.arg, word.value) for word in named)]
                        yield from (value for name, value in pairs if name in self._written.get(function, ()))


def _written_by(node: ast.AST) -> Iterator[str]:
    """Yield the names of the objects that one node may change in place."""
    match node:
        case ast.Subscript(owner, ctx=ast.Store() | ast.Del()) | ast.Attribute(owner, ctx=ast.Store()):
            yield from _names_of(owner)
        case ast.AugAssign(target) | ast.keyword("out", target):
            yield from _names_of(target)
        case ast.Call(_, [first, *_]) if called_name(node) in _WRITE_ARGUMENT:
            yield from _names_of(first)
        case ast.Expr(ast.Call(ast.Attribute(owner, method))) if method not in _ONLY_GROW:
            yield from _names_of(owner)  # a call whose result is not used is made for its effect


def _names_of(node: ast.expr) -> list[str]:
    """Return the names for an object. That of an attribute or a key begins with a dot, unlike a variable's."""
    name, owner = variable_of(node)
    if not owner:
        return [name]
    is_key = isinstance(node, ast.Subscript) and any(type(part) is ast.Constant for part in ast.walk(node))
    return [f"{owner}.{name}" if name in _VIEWS else f".{name}", *[owner, f".{owner}"] * (name in _VIEWS or is_key)]


def _own_names(scope: Loop | Function) -> set[str]:
    """Return the variables that a scope binds itself, and which therefore name no object outside of it."""
    if not isinstance(scope, Function):
        return set()
    nodes = list(walk(scope.body))
    shared = {name for node in nodes if isinstance(node, ast.Global | ast.Nonlocal) for name in node.names}
    return {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)} - shared

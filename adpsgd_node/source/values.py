"""Evaluate an expression of the script without running the script's code, and without changing anything.

Variables, attributes and items are looked up, and arithmetic is done only on plain data. A property, or a function of
the script, is not called: its source is evaluated in the same way, if it only assigns names, branches and returns. Any
other call gives `UNKNOWN`, so `queue.get()` takes no batch.

Installed libraries are trusted to have no effects in `__getattr__`, in their mappings and in `len`, as the settings of
Hydra and `len(loader)` cannot be read otherwise. A DataLoader in turn asks its data set for its length.
"""

from __future__ import annotations

import ast
import builtins
import functools
import inspect
import math
import numbers
import operator
from collections import ChainMap
from collections.abc import Callable, Mapping, Sequence
from types import FunctionType, MethodType, ModuleType
from typing import Any

from adpsgd_node.source.syntax import SOURCES, function_at
from adpsgd_node.system.source_files import is_installed

MAX_CALLS = 64
"""Most calls of the script's functions that one evaluation follows."""
MAX_WRAPPERS = 8
"""Most decorators and partial functions around a function."""
MAX_ELEMENTS = 10**7
"""Most elements of an array with which arithmetic is done. A larger one is data, and no schedule."""

UNKNOWN: Any = object()
"""Stands for a value that cannot be found without running the script's code."""

Namespace = Mapping[str, Any]
"""The variables that a function sees, by name."""

_ARITHMETIC = (int, float, bool, min, max, abs, round, range, pow, divmod)
_OPERATORS: dict[type[ast.AST], Callable[..., Any]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
    ast.Pow: operator.pow,
    ast.LShift: operator.lshift,
    ast.BitAnd: operator.and_,
    ast.BitOr: operator.or_,
    ast.USub: operator.neg,
    ast.Not: operator.not_,
    ast.Eq: operator.eq,
    ast.NotEq: operator.ne,
    ast.Lt: operator.lt,
    ast.LtE: operator.le,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
}
_COLLECTIONS = (list, tuple, set, frozenset, dict, range, str)
_MISSING = (AttributeError, KeyError)
"""The errors for a missing attribute. A dict whose items serve as attributes raises the second."""


class _UnknownError(Exception):
    """The evaluation would have to run code that may have an effect."""


def value_of(expression: ast.expr | str, namespace: Namespace) -> Any:
    """Return the value of an expression, or `UNKNOWN`."""
    try:
        return _Evaluation().value(_parsed(expression) if isinstance(expression, str) else expression, namespace)
    except Exception:  # a library's objects may raise anything, and the script's variables need not be set yet
        return UNKNOWN


def is_plain(value: object) -> bool:
    """Return whether a value is a number, None, text or a builtin collection. No tensor is: it may be on a GPU."""
    return value is None or type(value) in _COLLECTIONS or issubclass(type(value), numbers.Real) or _is_numpy(value)


def is_arithmetic(function: object) -> bool:
    """Return whether a function only computes a number from its arguments, as `min` and `math.cos` do."""
    is_math = type(function) is type(math.cos) and getattr(function, "__self__", None) is math
    return is_math or type(function).__name__ == "ufunc" or any(function is one for one in _ARITHMETIC)


def is_own(function: object) -> bool:
    """Return whether something is a Python function of the script or its project."""
    return type(function) is FunctionType and _is_own_file(function.__code__.co_filename)


def is_optimizer(thing: object) -> bool:
    """Return whether something has parameter groups, as an optimizer and its wrappers have."""
    return "param_groups" in attributes_of(thing) or _of_class(thing, "param_groups") is not UNKNOWN


def attributes_of(thing: object) -> dict[str, Any]:
    """Return an object's own attributes."""
    try:
        return dict(object.__getattribute__(thing, "__dict__"))
    except AttributeError:
        return {}


def unwrapped(called: Any) -> tuple[Any, list[Any], dict[str, Any]]:
    """Return the function behind a method, callable object or decorator, and the arguments that are bound to it."""
    given, named = list[Any](), dict[str, Any]()
    for _ in range(MAX_WRAPPERS):
        if type(called) is MethodType:
            called, given = called.__func__, [called.__self__, *given]
        elif type(called) is functools.partial:
            called, given, named = called.func, [*called.args, *given], called.keywords | named
        elif "__wrapped__" in attributes_of(called):
            called = attributes_of(called)["__wrapped__"]
        elif is_own(method := _of_class(called, "__call__")):
            called, given = method, [called, *given]
        else:
            break
    return called, given, named


def outer_variables(function: FunctionType) -> ChainMap[str, Any]:
    """Return the variables that a function sees besides its own."""
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    enclosed = {name: value_of("cell.cell_contents", {"cell": cell}) for name, cell in cells}
    return ChainMap(enclosed, function.__globals__, vars(builtins))


class _Evaluation:
    """One evaluation. Its methods raise `_UnknownError`, or the error that Python would raise."""

    def __init__(self) -> None:
        self._calls = 0

    def value(self, node: ast.expr, namespace: Namespace) -> Any:
        of = functools.partial(self.value, namespace=namespace)
        match node:
            case ast.Constant(value):
                return value
            case ast.Name(name) if namespace.get(name, UNKNOWN) is not UNKNOWN:
                return namespace[name]
            case ast.Attribute(owner, name):
                return self._attribute(of(owner), name)
            case ast.Subscript(owner, key):
                return self._item(of(owner), _plain(of(key)))
            case ast.Slice(lower, upper, step):
                return slice(*(one and _plain(of(one)) for one in (lower, upper, step)))
            case ast.List(items) | ast.Tuple(items) | ast.Set(items):
                return tuple(map(of, items)) if isinstance(node, ast.Tuple) else list(map(of, items))
            case ast.BinOp(left, sign, right):
                return _OPERATORS[type(sign)](_plain(of(left)), _plain(of(right)))
            case ast.UnaryOp(sign, operand):
                return _OPERATORS[type(sign)](_plain(of(operand)))
            case ast.BoolOp(kind, [first, *rest]):
                result = of(first)
                while rest and bool(_plain(result)) == isinstance(kind, ast.And):
                    result = of(rest.pop(0))
                return result
            case ast.IfExp(test, body, orelse):
                return of(body if _plain(of(test)) else orelse)
            case ast.Compare(left, signs, others):
                values = [of(left), *map(of, others)]
                return all(map(self._compare, values, signs, values[1:]))
            case ast.Call(function, given, named):
                return self._call(of(function), *map(of, given), **{str(one.arg): of(one.value) for one in named})
        raise _UnknownError

    def _compare(self, left: Any, sign: ast.cmpop, right: Any) -> bool:
        if isinstance(sign, ast.Is | ast.IsNot):
            return (left is right) == isinstance(sign, ast.Is)
        if isinstance(sign, ast.In | ast.NotIn):
            return bool(self._special(right, "__contains__", _plain(left))) == isinstance(sign, ast.In)
        return bool(_OPERATORS[type(sign)](_plain(left), _plain(right)))

    def _attribute(self, owner: Any, name: str) -> Any:
        found = inspect.getattr_static(owner, name, UNKNOWN)
        if found is UNKNOWN:
            if issubclass(type(owner), ModuleType):  # a lazy module would import something
                raise _UnknownError
            if _of_class(owner, "__getattr__") is UNKNOWN:
                raise AttributeError(name)
            return self._special(owner, "__getattr__", name)
        is_class = issubclass(type(owner), type)
        if _of_class(found, "__get__") is UNKNOWN or not (is_class or found is _of_class(owner, name)):
            return found
        if type(found) in (property, functools.cached_property) and not is_class:
            getter = unwrapped(found.fget if type(found) is property else found.func)[0]
            return self._interpret(getter, owner) if type(getter) is FunctionType else getter(owner)
        return self._special(found, "__get__", *((None, owner) if is_class else (owner, type(owner))))

    def _item(self, owner: Any, key: Any) -> Any:
        if issubclass(type(owner), dict) and not dict.__contains__(owner, key):
            raise KeyError(key)  # a `defaultdict` would add the item
        is_table = issubclass(type(owner), Mapping | Sequence) or _is_numpy(owner)
        is_setting = type(key) is str and _of_class(owner, "keys") is not UNKNOWN
        if not (is_table or is_setting or is_own(_of_class(owner, "__getitem__"))):
            raise _UnknownError  # a data set would load a sample
        return self._special(owner, "__getitem__", key)

    def _call(self, called: Any, /, *args: Any, **kwargs: Any) -> Any:
        if is_arithmetic(called) and not kwargs and len(args) <= getattr(called, "nin", len(args)):
            return called(*map(_plain, args))  # a further argument of numpy's functions would be written to
        if called is len:
            return self._special(args[0], "__len__")
        if called is getattr or called is hasattr:
            try:
                found = self._attribute(*args[:2])
            except _MISSING:
                return called is getattr and args[2]
            return called is hasattr or found
        function, bound, bound_by_name = unwrapped(called)
        if is_own(function):
            return self._interpret(function, *bound, *args, **bound_by_name | kwargs)
        is_method = type(called) in (MethodType, type(len))
        if is_method and called.__name__ == "get" and _of_class(called.__self__, "keys") is not UNKNOWN:
            try:
                return self._item(called.__self__, _plain(args[0]))
            except KeyError:
                return (*args[1:], *kwargs.values(), None)[0]
        raise _UnknownError

    def _special(self, owner: Any, name: str, *args: Any) -> Any:
        """Return the result of a method that only reads, such as `__len__`."""
        function, args = _of_class(owner, name), (owner, *args)
        return self._call(function, *args) if is_own(unwrapped(function)[0]) else function(*args)

    def _interpret(self, function: FunctionType, /, *args: Any, **kwargs: Any) -> Any:
        """Return the result of a function, from its source."""
        self._calls += 1
        if self._calls > MAX_CALLS or (source := function_at(function.__code__)) is None:
            raise _UnknownError
        arguments = inspect.signature(function).bind(*args, **kwargs)
        arguments.apply_defaults()
        namespace, statements = outer_variables(function).new_child(arguments.arguments), list(source.body)
        while statements:
            match statements.pop(0):
                case ast.Return(value):
                    return value and self.value(value, namespace)
                case ast.Assign([ast.Name(name)], value):
                    namespace[name] = self.value(value, namespace)
                case ast.If(test, body, orelse):
                    statements[:0] = body if _plain(self.value(test, namespace)) else orelse
                case ast.Try(body, _, orelse, []):
                    statements[:0] = *body, *orelse
                case ast.Expr(ast.Constant()) | ast.Assert() | ast.Pass():
                    pass
                case _:
                    raise _UnknownError
        return None


def _of_class(thing: object, name: str) -> Any:
    """Return an attribute of an object's class, unbound; `UNKNOWN` if the class has none."""
    return next((vars(kind)[name] for kind in type(thing).__mro__ if name in vars(kind)), UNKNOWN)


def _plain(value: Any) -> Any:
    if not (is_plain(value) or type(value) is slice):
        raise _UnknownError
    return value


def _is_numpy(value: object) -> bool:
    return type(value).__module__ == "numpy" and getattr(value, "size", 0) <= MAX_ELEMENTS


@functools.cache
def _is_own_file(file: str) -> bool:
    return file in SOURCES or not (file.startswith("<") or is_installed(file))


@functools.cache
def _parsed(expression: str) -> ast.expr:
    return ast.parse(expression, mode="eval").body

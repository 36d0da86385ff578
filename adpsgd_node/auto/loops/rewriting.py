"""Compile the script and the project's own modules so that the node hears of the rounds and the ends of their loops.

    for epoch in epochs:      __loops__.begins(KEY)
        BODY                  for epoch in epochs:
                                  try: __loops__.iterates(KEY); BODY
                                  except __loops__.caught(KEY): __loops__.handle(KEY)
                              __loops__.left(KEY)

That is done to the outermost loop of each function, and a call of `left` also precedes each `return` in it. A nested
loop makes that call only if it has the whole training, as inside a loop over folds, and calls `repeats` in place of
`iterates`. `early_stopping` rewrites the tests that end a loop.

New code gets the line numbers of the code that it belongs to. Rewritten code is neither read from nor written to a
`.pyc` file. `auto/original_code.py` hides the rewriting from libraries that read bytecode.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import inspect
import os
import runpy
import sys
import sysconfig
import warnings
from collections.abc import Iterator
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from typing import Any

from adpsgd_node.auto.data import batches
from adpsgd_node.auto.loops import early_stopping, hooks
from adpsgd_node.auto.loops.script_state import LEAVABLE, NESTED
from adpsgd_node.config import auto_options
from adpsgd_node.source.syntax import (
    MAX_SOURCE_BYTES,
    SOURCES,
    Function,
    add_import,
    called_name,
    key_of,
    located,
    parse,
    walk,
)
from adpsgd_node.system.patches import Patch

_HOOKS = "__loops__"
_FRAMEWORKS = frozenset(
    {"adpsgd_node", "adpsgd_cli", "torch", "transformers", "lightning", "pytorch_lightning", "accelerate", "numpy"}
)
"""Packages that are not the project's own, even if they are installed from a checkout."""
_NO_TRAINING = frozenset({"len", "range", "int", "float", "str", "min", "max", "abs", "sum", "print", "append", "get"})
"""A loop that calls nothing but these functions makes no optimizer step."""
_STANDARD_LIBRARY = Path(sysconfig.get_path("stdlib")).resolve()
"""Found before imports are rewritten: `sysconfig` imports a module at its first call, and fails if that calls it."""


def rewrite_imports() -> None:
    """Rewrite each module of the project that is imported from here on, and each module that an option names."""
    get_code = SourceFileLoader.get_code
    options = auto_options()
    named = {option.rpartition(":")[0] for option in options.batches}

    @Patch.REWRITING.over(SourceFileLoader, "get_code")
    def rewritten_code(loader: SourceFileLoader, module: str) -> CodeType | None:
        if module in named or _is_own(module, loader.path):
            with contextlib.suppress(OSError, SyntaxError, ValueError):  # Python's own attempt reports them
                if (code := rewritten(loader.get_data(loader.path), loader.path, module)) is not None:
                    return code
        return get_code(loader, module)


def rewrite_main_files() -> None:
    """Rewrite each file that `runpy` runs as `__main__`, even if it is installed, as the recipes of torchtune are."""
    if (run_code := getattr(runpy, "_run_code", None)) is None:  # such a file then counts as a library's
        return

    @Patch.MAIN_FILES.over(runpy, "_run_code")
    def run_rewritten(code: CodeType, *args: Any, **kwargs: Any) -> Any:
        arguments = inspect.signature(run_code).bind(code, *args, **kwargs).arguments
        package = getattr(arguments.get("mod_spec"), "name", "").partition(".")[0]
        if arguments.get("mod_name") == "__main__" and package not in _FRAMEWORKS:
            # Python has given the source's warnings once.
            with contextlib.suppress(OSError, SyntaxError, ValueError), warnings.catch_warnings(action="ignore"):
                source = Path(path := code.co_filename).read_bytes()
                # The code differs if it is rewritten already, or comes from a `.pyc` file of another source.
                if compile(source, path, "exec", dont_inherit=True) == code:
                    code = rewritten(source, path, "__main__") or code
        return run_code(code, *args, **kwargs)


def rewritten(source: bytes, path: str, module: str) -> CodeType | None:
    """Compile a module with its loops rewritten; return None if it has nothing to rewrite.

    Raises what `compile` raises for a source that is not valid.
    """
    if len(source) > MAX_SOURCE_BYTES:
        return None
    try:
        tree = parse(source, path)
        shares = batches.rewrite(tree, module)
        rewriter = _Rewriter(path)
        SOURCES[path] = source
        rewriter.visit(tree)
        rewriter.rewrite_exits(tree)
        if rewriter.changed:
            add_import(tree, hooks.__name__, _HOOKS)
        return compile(tree, path, "exec", dont_inherit=True) if rewriter.changed or shares else None
    except RecursionError:  # Python compiles deeper expressions from a source than from a tree
        return None


def _is_own(module: str, path: str) -> bool:
    """Return whether a module is the project's own, and neither Python's nor installed."""
    if module.partition(".")[0] in _FRAMEWORKS:
        return False
    depth = module.count(".") + (os.path.basename(path) == "__init__.py")
    root = os.path.normpath(os.path.join(os.path.dirname(path), *[".."] * depth))
    return not _is_installation(root)


@functools.cache
def _is_installation(folder: str) -> bool:
    """Return whether a folder holds Python's own modules, or packages that pip has installed."""
    path = Path(folder).resolve()
    if path.is_relative_to(_STANDARD_LIBRARY):
        return True
    if not {"site-packages", "dist-packages"}.isdisjoint(path.parts):
        return True
    return path != Path(sys.path[0]).resolve() and any(path.glob("*.dist-info"))  # as after `pip install --target`


class _Rewriter(ast.NodeTransformer):
    """Adds the calls of `hooks` to one module."""

    def __init__(self, path: str) -> None:
        self.changed = False
        self._path = path
        self._may_train = True
        """Whether the present function may be a training loop, or a part of one."""
        self._around: list[Any] = []
        """The body of the present function, or else of the module, and the loops around the present statement."""
        self._class: ast.ClassDef | None = None
        self._exits: dict[ast.If | ast.While, None] = {}
        """The script's own tests in the loops that may train."""
        self._outermost: list[ast.While | ast.For] = []
        """The outermost such loop of each function, which may be a loop over epochs."""
        self._nested: set[ast.stmt] = set()
        """The other such loops."""

    def rewrite_exits(self, tree: ast.Module) -> None:
        """Rewrite early stopping and the leaving of rounds. This moves statements that other rewriting looks for."""
        for node in self._exits:
            early_stopping.rewrite(node, self._path, self._call)
        for block in _blocks(tree) if self._nested else ():
            for loop in self._nested.intersection(block):
                own_key = ast.Constant(key_of(self._path, loop))
                has_training = ast.Compare(own_key, [ast.In()], [self._call("TRAINING_LOOPS").func])
                block.insert(block.index(loop) + 1, located(ast.If(has_training, [self._left(loop)], []), loop))
        for loop in self._outermost:
            self._make_leavable(loop, "iterates", LEAVABLE)
        for loop in self._nested:
            self._make_leavable(loop, "repeats", NESTED)

    def _make_leavable(self, loop: Any, hook: str, keys: set[str]) -> None:
        keys.add(key := key_of(self._path, loop))
        top = located(ast.Expr(self._call(hook, ast.Constant(key))), loop)
        handles = ast.Expr(self._call("handle", ast.Constant(key)))
        handler = ast.ExceptHandler(self._call("caught", ast.Constant(key)), None, [handles])
        loop.body = [located(ast.Try([top, *loop.body], [handler], [], []), loop)]

    def visit_Module(self, node: ast.Module) -> ast.AST:
        self._around = [node]
        return self.generic_visit(node)

    def visit_ClassDef(self, node: ast.ClassDef) -> ast.AST:
        with self._inside(node, may_train=False):
            self._class = node
            return self.generic_visit(node)

    def visit_FunctionDef(self, node: Function) -> ast.AST:
        # A generator's loop reads data, and the loops of a layer or an optimizer are part of their arithmetic.
        inner = list(walk(node.body))
        is_optimizer = self._class is not None and any("optim" in ast.unparse(one).lower() for one in self._class.bases)
        is_arithmetic = node.name in ("forward", "__getitem__", "__next__") or is_optimizer
        may_train = not is_arithmetic and not any(isinstance(one, ast.Yield | ast.YieldFrom) for one in inner)
        with self._inside(node, may_train=may_train):
            return self.generic_visit(node)

    visit_AsyncFunctionDef = visit_FunctionDef

    def visit_While(self, node: ast.While | ast.For) -> list[ast.AST]:
        may_train = self._may_train and _may_step(node)
        self._exits |= {one: None for one in walk([node] * may_train) if isinstance(one, ast.If | ast.While)}
        self._around.append(node)
        self.generic_visit(node)
        self._around.pop()
        if not may_train:
            return [node]
        begins = located(ast.Expr(self._call("begins", ast.Constant(key_of(self._path, node)))), node)
        if len(self._around) > 1:
            self._nested.add(node)
            return [begins, node]
        self._outermost.append(node)
        return [begins, node, self._left(node)]

    def visit_Return(self, node: ast.Return) -> list[ast.AST]:
        self.generic_visit(node)
        loops = [loop for loop in self._around[1:] if self._may_train and _may_step(loop)]
        return [*(self._left(loop, node) for loop in loops), node]

    def _left(self, loop: ast.stmt, place: ast.stmt | None = None) -> ast.stmt:
        call: ast.stmt = located(ast.Expr(self._call("left", ast.Constant(key_of(self._path, loop)))), place or loop)
        return call

    visit_For = visit_While

    def visit_Call(self, node: ast.Call) -> ast.AST:
        self.generic_visit(node)
        if called_name(node) == "cycle" and len(node.args) == 1 and not isinstance(self._around[0], ast.ClassDef):
            node.func = located(self._call("cycle", node.func), node.func)
        return node

    def _call(self, hook: str, *arguments: ast.expr) -> ast.Call:
        self.changed = True
        return ast.Call(ast.Attribute(ast.Name(_HOOKS, ast.Load()), hook, ast.Load()), list(arguments), [])

    @contextlib.contextmanager
    def _inside(self, scope: ast.AST, *, may_train: bool) -> Iterator[None]:
        outside = self._may_train, self._around, self._class
        self._may_train, self._around = may_train, [scope]
        yield
        self._may_train, self._around, self._class = outside


def _blocks(tree: ast.Module) -> list[list[Any]]:
    """Return each list of statements in a module."""
    fields = (getattr(node, name, None) for node in ast.walk(tree) for name in ("body", "orelse", "finalbody"))
    return [field for field in fields if isinstance(field, list)]


def _may_step(loop: ast.For | ast.While) -> bool:
    """Return whether a loop may make optimizer steps, as it calls a function that could."""
    return any(isinstance(one, ast.Call) and called_name(one) not in _NO_TRAINING for one in walk(loop.body))

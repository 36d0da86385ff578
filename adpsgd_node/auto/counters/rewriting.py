"""Compile the script and the project's own modules so that their counters can follow the run.

    step += 1                 step += 1
                              if __counters__.jumps(KEY, step): step += __counters__.jump(KEY)

    for step in steps:        for step in __counters__.over(KEY, steps):

    def save_if_due(step):    def save_if_due(step):
        if step % 9 == 0:         __counters__.called(KEY)
                                  if step % 9 == 0:

    lr *= 0.999               if KEY in __counters__.REPEATED:
                                  while __counters__.REPEATED[KEY].again(): lr *= 0.999
                              else: lr *= 0.999

    for epoch in epochs:      for epoch in epochs:
        BODY                      __counters__.iterates(KEY)
                                  try: BODY
                                  except __counters__.caught(KEY): __counters__.handle()

`next(rates)` can be repeated in the same way. A call of `__counters__.left(KEY)` follows the outermost loop of each
function, and precedes each `return` in it. A nested loop makes that call only if it has the whole training, as inside a
loop over folds. `early_stopping` rewrites the tests that end a loop.

New code gets the line numbers of the code that it belongs to. Rewritten code is neither read from nor written to a
`.pyc` file. `auto/original_code.py` hides the rewriting from libraries that read bytecode.
"""

from __future__ import annotations

import ast
import contextlib
import copy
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

from adpsgd_node.auto import batches
from adpsgd_node.auto.counters import early_stopping, hooks
from adpsgd_node.auto.counters.repeat import REPEATABLE
from adpsgd_node.auto.counters.site import LEAVABLE, SITES, Site
from adpsgd_node.auto.means.rewriting import MeanRewriter
from adpsgd_node.auto.micro_batches.rewriting import MicroBatchRewriter
from adpsgd_node.config import auto_options
from adpsgd_node.settings.auto_options import NO_COUNTER, names_variable
from adpsgd_node.source.accumulation import may_accumulate
from adpsgd_node.source.formula import is_pure
from adpsgd_node.source.syntax import (
    MAX_SOURCE_BYTES,
    SOURCES,
    Function,
    add_import,
    called_name,
    incremented,
    is_variable,
    key_of,
    last_name,
    located,
    parse,
    reset,
    variables,
    walk,
)
from adpsgd_node.system.patches import Patch

_HOOKS = "__counters__"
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
    named = {option.rpartition(":")[0] for option in (*options.counter, *options.batches)}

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
    def run_rewritten(code: CodeType, *given: Any, **named: Any) -> Any:
        arguments = inspect.signature(run_code).bind(code, *given, **named).arguments
        package = getattr(arguments.get("mod_spec"), "name", "").partition(".")[0]
        if arguments.get("mod_name") == "__main__" and package not in _FRAMEWORKS:
            # Python has given the source's warnings once.
            with contextlib.suppress(OSError, SyntaxError, ValueError), warnings.catch_warnings(action="ignore"):
                source = Path(path := code.co_filename).read_bytes()
                # The code differs if it is rewritten already, or comes from a `.pyc` file of another source.
                if compile(source, path, "exec", dont_inherit=True) == code:
                    code = rewritten(source, path, "__main__") or code
        return run_code(code, *given, **named)


def rewritten(source: bytes, path: str, module: str) -> CodeType | None:
    """Compile a module with its counters rewritten; return None if it has nothing to rewrite.

    Raises what `compile` raises for a source that is not valid.
    """
    if len(source) > MAX_SOURCE_BYTES:
        return None
    try:
        tree, counters = parse(source, path), auto_options().counter
        may_divide = NO_COUNTER not in counters and may_accumulate(source)
        micro_batches = MicroBatchRewriter(tree, path) if may_divide else None
        means = None if NO_COUNTER in counters else MeanRewriter(tree, path, micro_batches)
        shares = batches.rewrite(tree, module)
        rewriter = _Rewriter(tree, path, module, counters)
        SOURCES[path] = source
        if NO_COUNTER not in counters:
            rewriter.visit(tree)
        shares |= micro_batches is not None and micro_batches.rewrite()
        shares |= means is not None and means.rewrite()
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
    """Adds the calls of `hooks` to one module, and its sites to `SITES`."""

    def __init__(self, tree: ast.Module, path: str, module: str, named: tuple[str, ...]) -> None:
        """named: the values of `--counter`."""
        self.changed = False
        self._path, self._module, self._named = path, module, named
        comparisons = (node for node in ast.walk(tree) if isinstance(node, ast.Compare))
        self._compared = {last_name(variable) for node in comparisons for variable in variables(node)}
        self._may_train = True
        """Whether the present function may be a training loop, or a part of one."""
        self._around: list[Any] = []
        """The body of the present function, or else of the module, and the loops around the present statement."""
        self._updates: set[ast.stmt] = set()
        """The statements that are to become repeatable."""
        self._class: ast.ClassDef | None = None
        self._exits: dict[ast.If | ast.While, None] = {}
        """The script's own tests in the loops that may train."""
        self._outermost: list[ast.While | ast.For] = []
        """The outermost such loop of each function, which may be a loop over epochs."""
        self._nested: set[ast.stmt] = set()
        """The other such loops."""

    def rewrite_exits(self, tree: ast.Module) -> None:
        """Rewrite early stopping and the leaving of epochs. This moves statements that other rewriting looks for."""
        for node in self._exits:
            early_stopping.rewrite(node, self._path, self._call)
        for block in _blocks(tree) if self._nested else ():
            for loop in self._nested.intersection(block):
                own_key = ast.Constant(key_of(self._path, loop))
                has_training = ast.Compare(own_key, [ast.In()], [self._call("TRAINING_LOOPS").func])
                block.insert(block.index(loop) + 1, located(ast.If(has_training, [self._left(loop)], []), loop))
        for loop in self._outermost:
            LEAVABLE.add(key := key_of(self._path, loop))
            begins = ast.Expr(self._call("iterates", ast.Constant(key)))
            handler = ast.ExceptHandler(self._call("caught", ast.Constant(key)), None, [ast.Expr(self._call("handle"))])
            loop.body = [located(begins, loop), located(ast.Try(loop.body, [handler], [], []), loop)]

    def visit_Module(self, node: ast.Module) -> ast.AST:
        self._around = [node]
        self.generic_visit(node)
        # This comes last, as the search for counters reads the original statements.
        for block in _blocks(node):
            block[:] = [self._repeatable(one) if one in self._updates else one for one in block]
        return node

    def _repeatable(self, node: ast.stmt) -> Any:
        is_repeated, repeat = self._repeat(node, "again")
        return located(ast.If(is_repeated, [ast.While(ast.Call(repeat, [], []), [node], [])], [node]), node)

    def _repeat(self, node: ast.stmt | ast.expr, method: str) -> tuple[ast.expr, ast.expr]:
        """Return the expressions `KEY in REPEATED` and `REPEATED[KEY].method` for a statement or call."""
        REPEATABLE.add(key := key_of(self._path, node))
        table = self._call("REPEATED").func
        repeat = ast.Subscript(table, ast.Constant(key), ast.Load())
        return ast.Compare(ast.Constant(key), [ast.In()], [table]), ast.Attribute(repeat, method, ast.Load())

    def visit_ClassDef(self, node: ast.ClassDef) -> ast.AST:
        with self._inside(node, may_train=False):
            self._class = node
            return self.generic_visit(node)

    def visit_FunctionDef(self, node: Function) -> ast.AST:
        # A generator's loop reads data, and the counters of a layer or an optimizer are part of their arithmetic.
        inner = list(walk(node.body))
        is_optimizer = self._class is not None and any("optim" in ast.unparse(one).lower() for one in self._class.bases)
        is_arithmetic = node.name in ("forward", "__getitem__", "__next__") or is_optimizer
        may_train = not is_arithmetic and not any(isinstance(one, ast.Yield | ast.YieldFrom) for one in inner)
        with self._inside(node, may_train=may_train):
            self.generic_visit(node)
        if may_train and any(map(_may_wait, inner)):
            at = int(ast.get_docstring(node, clean=False) is not None)
            call = ast.Expr(self._call("called", ast.Constant(f"{self._path}:{node.lineno}")))
            node.body.insert(at, located(call, node.body[at]))
        return node

    visit_AsyncFunctionDef = visit_FunctionDef

    def visit_While(self, node: ast.While | ast.For) -> list[ast.AST]:
        may_train = self._may_train and _may_step(node)
        self._exits |= {one: None for one in walk([node] * may_train) if isinstance(one, ast.If | ast.While)}
        self._around.append(node)
        self.generic_visit(node)
        self._around.pop()
        if not may_train:
            return [node]
        if len(self._around) > 1:
            self._nested.add(node)
            return [node]
        self._outermost.append(node)
        return [node, self._left(node)]

    def visit_Return(self, node: ast.Return) -> list[ast.AST]:
        self.generic_visit(node)
        loops = [loop for loop in self._around[1:] if self._may_train and _may_step(loop)]
        return [*(self._left(loop, node) for loop in loops), node]

    def _left(self, loop: ast.stmt, place: ast.stmt | None = None) -> ast.stmt:
        call: ast.stmt = located(ast.Expr(self._call("left", ast.Constant(key_of(self._path, loop)))), place or loop)
        return call

    def visit_For(self, node: ast.For) -> list[ast.AST]:
        may_step, statements = _may_step(node), self.visit_While(node)
        if names := variables(node.target):
            # In `for batch, step in zip(loader, range(n))`, the counter is not the first variable.
            is_zip = isinstance(node.iter, ast.Call) and called_name(node.iter) == "zip"
            ranges = ["range(" in ast.unparse(one) for one in getattr(node.iter, "args", ())] if is_zip else []
            parts = getattr(node.target, "elts", [])
            variable = ast.unparse(parts[ranges.index(True)]) if any(ranges[: len(parts)]) else names[0]
            if key := self._add_site(node, variable, likely=may_step):
                node.iter = located(self._call("over", key, node.iter), node.iter)
        return statements

    def visit_AugAssign(self, node: ast.AugAssign | ast.Assign) -> ast.AST | list[ast.AST]:
        self.generic_visit(node)
        if self._may_train and _may_carry(node, self._around):
            self._updates.add(node)
        if (found := incremented(node)) is None:
            return node
        (target, amount), innermost = found, self._around[-1]
        variable = ast.unparse(target)
        is_whole = isinstance(amount, ast.Constant) and type(amount.value) is int
        if isinstance(innermost, ast.For | ast.While):
            may_step = _may_step(innermost)
        else:  # the loop is in a caller, so the variable must outlive this call
            shared = (one for one in walk(innermost.body) if isinstance(one, ast.Global | ast.Nonlocal))
            may_step = not isinstance(target, ast.Name) or any(variable in one.names for one in shared)
        # A variable that its own loop sets back counts something else, such as the steps without an improvement.
        likely = may_step and (is_whole or last_name(variable) in self._compared)
        if not (key := self._add_site(node, variable, likely=likely and variable not in reset(innermost.body))):
            return node
        read = copy.deepcopy(target)
        read.ctx = ast.Load()  # type: ignore[attr-defined]
        jump = ast.AugAssign(copy.deepcopy(target), ast.Add(), self._call("jump", key))  # type: ignore[arg-type]
        return [node, located(ast.If(self._call("jumps", key, read), [jump], []), node)]

    visit_Assign = visit_AugAssign

    def visit_Call(self, node: ast.Call) -> ast.AST:
        self.generic_visit(node)
        if called_name(node) == "cycle" and len(node.args) == 1 and not isinstance(self._around[0], ast.ClassDef):
            node.func = located(self._call("cycle", node.func), node.func)
        elif ast.unparse(node.func) == "next" and self._may_train and node.args and is_variable(node.args[0]):
            node.func = located(ast.IfExp(*self._repeat(node, "next"), node.func), node.func)
        return node

    def _add_site(self, node: ast.stmt, variable: str, *, likely: bool) -> ast.Constant | None:
        """Add a site if it is `likely` to count steps, or if `--counter` names it; return its key, or else None."""
        named = any(names_variable(option, self._module, variable) for option in self._named)
        if not named and not (likely and self._may_train):
            return None
        key, is_loop = key_of(self._path, node), isinstance(node, ast.For)
        SITES[key] = Site(
            key=key,
            file=self._path,
            line=node.lineno,
            module=self._module,
            variable=variable,
            is_loop=is_loop,
            named=named,
        )
        return ast.Constant(key)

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


def _may_carry(node: ast.AugAssign | ast.Assign, around: list[Any]) -> bool:
    """Return whether a statement only does arithmetic on a variable that outlives the step, as `lr *= 0.999` does.

    around: the statement's function or module, and the loops around the statement.
    """
    target = node.target if isinstance(node, ast.AugAssign) else node.targets[0]
    if not is_variable(target) or not is_pure(node.value):
        return False
    if isinstance(node, ast.Assign) and ast.unparse(target) not in variables(node.value):
        return False
    if len(around) > 1 and _may_step(around[1]):
        return True
    shared = (one for one in walk(around[0].body) if isinstance(one, ast.Global | ast.Nonlocal))
    return not isinstance(target, ast.Name) or any(target.id in one.names for one in shared)


def _may_wait(node: ast.AST) -> bool:
    """Return whether an expression may test a counter: it has `%`, or compares a variable with what may be a number."""
    match node:
        case ast.BinOp(left, ast.Mod()):
            return not isinstance(left, ast.Constant | ast.JoinedStr)
        case ast.Compare(left, [ast.Eq() | ast.NotEq() | ast.In() | ast.NotIn()], [right]):
            return all(type(one.value) is int for one in (left, right) if isinstance(one, ast.Constant))
    return False

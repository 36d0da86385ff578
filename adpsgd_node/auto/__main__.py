"""Run a script as Python would, and make it join the run when it begins to train.

    python __main__.py RUN SCRIPT [ARGS...]
    python __main__.py RUN -m MODULE [ARGS...]

This file is started by its path, as torchrun and `accelerate launch` can start it in that way, too.

A library is patched only once the script has imported it, as the script may set environment variables before that
import. If the script's source shows that it joins the run by itself, nothing is patched.

The global random generators are seeded from the run's name, so that a script without a seed does the same on all nodes.
A random split of the data is then equal on all nodes, and after each restart. Each generator is seeded as soon as its
module is imported, so a seed that the script sets replaces ours. After the first step, each node has its own random
numbers.
"""

from __future__ import annotations

import ast
import builtins
import os
import runpy
import sys
import warnings
import zlib
from importlib.machinery import SourceFileLoader, SourcelessFileLoader
from os import get_terminal_size
from types import CodeType, ModuleType

from adpsgd_node.auto import children
from adpsgd_node.auto.after_import import AfterImport
from adpsgd_node.auto.libraries import LIBRARIES, patch_library
from adpsgd_node.auto.loops import rewriting
from adpsgd_node.auto.lost_features import LOST
from adpsgd_node.config import is_repeated, script_folder
from adpsgd_node.errors import ConfigError
from adpsgd_node.resume.files.config_files import CONFIG_FILES
from adpsgd_node.resume.files.file_watch import WATCHED, share_files, watch_files
from adpsgd_node.system.given_seeds import GIVEN
from adpsgd_node.system.library_names import lacking_behind
from adpsgd_node.system.patches import Patch
from adpsgd_node.system.unseeded_generators import UNSEEDED

SEEDED = ("random", "numpy.random", "torch")
"""The modules that have a global random generator."""
_NOT_CHOSEN = 1 << 62
"""Added to torch's seed. That seed is then as large as one that torch draws, and is not taken for the script's own."""

_PACKAGE = "adpsgd_node"
_JOINING = ("join", "AdpsgdCallback")
"""The names in our package by whose call a script joins the run itself."""


def main() -> None:
    """Run the script or module that the command line names, with its libraries patched."""
    run, *words = sys.argv[1:]
    is_module = words[0] == "-m"
    sys.argv = words[is_module:]
    own_folder = os.path.dirname(os.path.realpath(__file__))
    first = os.getcwd() if is_module else os.path.dirname(os.path.realpath(words[0]))
    # Python has put this file's folder on the path. The script expects what Python would have put there for it.
    sys.path[:] = [first, *(folder for folder in sys.path if os.path.realpath(folder) != own_folder)]
    follows = is_module or not _calls_join(words[0])
    _watch_imports(run, patches=follows)
    watch_files(script_folder())
    if follows:
        share_files(sys.argv[0])
        children.watch_children()
        rewriting.rewrite_imports()
        rewriting.rewrite_main_files()
    CONFIG_FILES.watch()
    if os.isatty(0) and not os.isatty(1):
        Patch.TERMINAL.put(os, "get_terminal_size", _terminal_size)
    try:
        if is_module:
            runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
        else:
            _run_file(sys.argv[0], rewrites=follows)
    except BaseException as error:
        if (wording := sys.modules.get("adpsgd_node.trainer.reporting.unchanged_script")) is not None:
            wording.reword_error(error)
        if (deferred := sys.modules.get("adpsgd_node.trainer.dry.deferred")) is not None:
            deferred.explain_missing_memory(error)
        try:
            if (script_watch := sys.modules.get("adpsgd_node.auto.script_watch")) is not None:
                script_watch.WATCH.failed(error)
        finally:
            _end(error)
        if lacking := lacking_behind(error):
            raise ConfigError(f"adpsgd-node cannot follow this script: {lacking}") from error
        for message in LOST.messages.values() if not isinstance(error, ConfigError) else ():
            error.add_note(f"This may be the cause: {message}")
        raise
    _end(None)


def _watch_imports(run: str, *, patches: bool) -> None:
    """Seed each module of `SEEDED` once it is imported. patches: whether to patch the `LIBRARIES`, too."""
    patched = LIBRARIES if patches else {}

    def imported(module: ModuleType) -> None:
        if module.__name__ in SEEDED:
            seed_first(module, run)
            UNSEEDED.watch(module, run)
        if module.__name__ in patched:
            patch_library(module, run)

    AfterImport(dict.fromkeys((*SEEDED, *patched)), imported).start()


def _terminal_size(fd: int = 1, /) -> os.terminal_size:
    """Replace `os.get_terminal_size`: stdout and stderr are pipes to the node, so ask the terminal at stdin instead."""
    return get_terminal_size(0 if fd in (1, 2) else fd)


def _run_file(script: str, *, rewrites: bool) -> None:
    """Run a file as `python SCRIPT` does: `__file__` is absolute, while `sys.argv[0]` stays as it was typed.

    `runpy.run_path` gives both the same value. It also takes the script's module out of `sys.modules` at its end, so
    that exit handlers and threads could no longer pickle the script's classes.

    rewrites: whether the script's loops are to report their rounds and their end.
    """
    path = os.path.join(os.getcwd(), script)  # not normalized, as in Python: "link/.." need not be the current folder
    loader = (SourcelessFileLoader if path.endswith(".pyc") else SourceFileLoader)("__main__", path)
    # For source, `get_code` would write a __pycache__, which Python does not do for a script.
    code = loader.get_code("__main__") if path.endswith(".pyc") else _compiled(path, rewrites=rewrites)
    assert code is not None, "a loader of files returns code or raises"
    module = sys.modules["__main__"] = ModuleType("__main__")
    vars(module).update(__file__=path, __cached__=None, __loader__=loader, __builtins__=builtins)
    exec(code, vars(module))  # noqa: S102 - the user's own script


def _compiled(path: str, *, rewrites: bool) -> CodeType:
    with open(path, "rb") as file:
        source = file.read()
    code = compile(source, path, "exec", dont_inherit=True)  # without this file's `from __future__`
    return (rewriting.rewritten(source, path, "__main__") if rewrites else None) or code


def _calls_join(script: str) -> bool:
    with open(script, "rb") as file:
        return joins_itself(file.read())


def _end(error: BaseException | None) -> None:
    """Finish the node after the script has ended, or detach the node if the script has failed with `error`.

    Raises `ConfigError` if a child of the script has trained, or if the script has succeeded without any training.
    """
    if children.is_fork():
        return
    succeeded = error is None or (isinstance(error, SystemExit) and not error.code)
    if succeeded:
        WATCHED.script_succeeded()
    never_trained = children.is_watching()
    if succeeded and never_trained and not is_repeated():
        children.await_first_step()
    if not isinstance(error, ConfigError):  # else the child's refusal may be this very error
        children.raise_if_refused()
    if (script_watch := sys.modules.get("adpsgd_node.auto.script_watch")) is not None:
        never_trained = not script_watch.WATCH.end(succeeded=succeeded)
    if succeeded and never_trained and not is_repeated():  # its own checkpoint may leave a script nothing to train
        # Imported here, as the package `trainer` imports torch.
        from adpsgd_node.trainer.reporting.unchanged_script import LOOP_LINES

        raise ConfigError(
            "--auto found no training in this script: no backward pass and step of an optimizer of torch.optim, in "
            f"the script's own process. {LOOP_LINES}"
        )


def seed_first(module: ModuleType, run: str) -> None:
    """Seed the generator of a module of `SEEDED` from the run's name. The module has just been imported."""
    seed = zlib.crc32(f"{run}/{module.__name__}".encode())
    if module.__name__ == "torch":
        seed += _NOT_CHOSEN
        module.manual_seed(seed)
    else:
        module.seed(seed)
    GIVEN[module.__name__] = seed


def joins_itself(source: bytes) -> bool:
    """Return whether a script calls `join` or `AdpsgdCallback` of this package, under whatever name it imports them."""
    if _PACKAGE.encode() not in source:
        return False
    try:
        with warnings.catch_warnings(action="ignore"):  # Python gives these warnings again when it runs the script
            nodes = list(ast.walk(ast.parse(source)))
    except (SyntaxError, ValueError):  # the same holds for these errors
        return False
    imported: dict[str, str] = {}  # the full name of what each variable was imported as
    for node in nodes:
        if isinstance(node, ast.Import):
            imported |= {alias.asname: alias.name for alias in node.names if alias.asname}
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:
                if alias.name != "*":
                    imported[alias.asname or alias.name] = f"{node.module}.{alias.name}"
                elif node.module == _PACKAGE:
                    imported["join"] = f"{_PACKAGE}.join"
    called = (_full_name(node.func, imported) for node in nodes if isinstance(node, ast.Call))
    return any(name.startswith(f"{_PACKAGE}.") and name.rpartition(".")[2] in _JOINING for name in called)


def _full_name(expression: ast.expr, imported: dict[str, str]) -> str:
    """Return the dotted name that an expression stands for, such as `os.path.join`."""
    if isinstance(expression, ast.Attribute):
        return f"{_full_name(expression.value, imported)}.{expression.attr}"
    return imported.get(expression.id, expression.id) if isinstance(expression, ast.Name) else ""


if __name__ == "__main__":
    main()

"""Run a script as Python would, and make it join the run when it begins to train.

    python __main__.py RUN SCRIPT [ARGS...]
    python __main__.py RUN -m MODULE [ARGS...]

Only this process is changed, and a library only once the script has imported it: the script may set environment
variables before. Started by its path, as torchrun and `accelerate launch` can do that, too.
"""

from __future__ import annotations

import builtins
import importlib
import importlib.abc
import importlib.util
import os
import re
import runpy
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader, SourcelessFileLoader
from types import CodeType, ModuleType
from typing import Any

from adpsgd_node.auto.first_seeds import SEEDED, seed_first

PATCHED = {
    "torch": "plain_loop",
    "transformers.trainer": "transformers_trainer",
    "lightning.pytorch": "lightning_trainer",
    "pytorch_lightning": "lightning_trainer",
}
"""Libraries, each with the module of this package whose `install` is called after its import."""

_JOINS = re.compile(rb"^\s*(import|from) adpsgd_node\b.*\b(join|AdpsgdCallback)\(", re.MULTILINE | re.DOTALL)


class AfterImport(importlib.abc.MetaPathFinder):
    """Seeds each module of `SEEDED`, and patches each library of `PATCHED`, once it is imported."""

    def __init__(self, run: str, *, patches: bool) -> None:
        self._run = run
        self._patched = PATCHED if patches else {}
        self._waiting = {*SEEDED, *self._patched}

    def start(self) -> None:
        sys.meta_path.insert(0, self)
        for name in [name for name in (*SEEDED, *self._patched) if name in sys.modules]:
            self._install(sys.modules[name])

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: Any = None) -> ModuleSpec | None:
        if name not in self._waiting:
            return None
        others = (finder for finder in sys.meta_path if finder is not self and hasattr(finder, "find_spec"))
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in others)), None)
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                self._install(module)

            spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec

    def _install(self, module: ModuleType) -> None:
        if module.__name__ in self._waiting:
            self._waiting.remove(module.__name__)
            if module.__name__ in SEEDED:
                seed_first(module, self._run)
            if module.__name__ in self._patched:
                importlib.import_module(f"adpsgd_node.auto.{PATCHED[module.__name__]}").install(module, self._run)


def main() -> None:
    run, *words = sys.argv[1:]
    is_module = words[0] == "-m"
    sys.argv = words[is_module:]
    own_folder = os.path.dirname(os.path.realpath(__file__))
    first = os.getcwd() if is_module else os.path.dirname(os.path.realpath(words[0]))
    sys.path[:] = [first, *(folder for folder in sys.path if os.path.realpath(folder) != own_folder)]
    AfterImport(run, patches=is_module or not _calls_join(words[0])).start()
    try:
        if is_module:
            runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
        else:
            _run_file(sys.argv[0])
    except BaseException as error:
        _end(succeeded=isinstance(error, SystemExit) and not error.code)
        raise
    _end(succeeded=True)


def _run_file(script: str) -> None:
    """Run a file as `python SCRIPT` does: `__file__` is absolute, while `sys.argv[0]` stays as it was typed.

    `runpy.run_path` gives both the same value. It also takes the script's module out of `sys.modules` at its end, so
    that exit handlers and threads could no longer pickle the script's classes.
    """
    path = os.path.join(os.getcwd(), script)  # not normalized, as in Python: "link/.." need not be the current folder
    loader = (SourcelessFileLoader if path.endswith(".pyc") else SourceFileLoader)("__main__", path)
    # For source, `get_code` would write a __pycache__, which Python does not do for a script.
    code = loader.get_code("__main__") if path.endswith(".pyc") else _compiled(path)
    assert code is not None, "a loader of files returns code or raises"
    module = sys.modules["__main__"] = ModuleType("__main__")
    vars(module).update(__file__=path, __cached__=None, __loader__=loader, __builtins__=builtins)
    exec(code, vars(module))  # noqa: S102 - the user's own script


def _compiled(path: str) -> CodeType:
    with open(path, "rb") as file:
        return compile(file.read(), path, "exec", dont_inherit=True)  # without this file's `from __future__`


def _calls_join(script: str) -> bool:
    with open(script, "rb") as file:
        return _JOINS.search(file.read()) is not None


def _end(*, succeeded: bool) -> None:
    """Finish the node that the script's loop has become, or detach it after an error."""
    if (plain_loop := sys.modules.get("adpsgd_node.auto.plain_loop")) is not None:
        plain_loop.WATCH.end(succeeded=succeeded)


if __name__ == "__main__":
    main()

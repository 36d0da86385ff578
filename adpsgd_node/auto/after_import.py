"""Call a function as soon as the script has imported a library, without importing the library any earlier."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from adpsgd_node.system.patches import Patch


class AfterImport:
    """A finder for `sys.meta_path` that calls `imported` with each named module, once that module has been imported."""

    def __init__(self, names: Iterable[str], imported: Callable[[ModuleType], None]) -> None:
        self._waiting = list(names)
        self._imported = imported

    def start(self) -> None:
        """Begin to watch imports. Modules that are imported already are passed to the function at once."""
        sys.meta_path.insert(0, self)
        for name in [name for name in self._waiting if name in sys.modules]:
            self._report(sys.modules[name])

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: Any = None) -> ModuleSpec | None:
        """Find a watched module with the other finders, and make its loader report the module after executing it."""
        if name not in self._waiting:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]  # an earlier one may be the finder that asks this one
        specs = (finder.find_spec(name, path, target) for finder in later if hasattr(finder, "find_spec"))
        spec = next(filter(None, specs), None)
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                self._report(module)

            Patch.AFTER_IMPORT.put(spec.loader, "exec_module", exec_module)
        return spec

    def _report(self, module: ModuleType) -> None:
        if module.__name__ in self._waiting:
            self._waiting.remove(module.__name__)
            self._imported(module)

"""Find the modules that a script imports but this machine lacks, by reading its source: nothing is run.

The project's own modules are read, too. Of an installed package, only its presence is checked.
"""

from __future__ import annotations

import ast
import enum
import sys
import warnings
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from adpsgd_cli.doctor.finding import CheckResult, Severity
from adpsgd_node.core.joining.project_code import MAX_FILES
from adpsgd_node.daemon.script.identity import find_module, project_script
from adpsgd_node.system.source_files import MAX_SOURCE_BYTES, is_installed, read_source
from adpsgd_node.text import join_names

CHECK = "imports"
_EXTENDING = (
    "sys.path",
    "sys.modules",
    "sys.meta_path",
    "site.addsitedir",
    "rootutils.setup_root",
    "pyrootutils.setup_root",
)
"""Names with which a script makes further modules importable."""
_MAIN_GUARDS = ("__name__ == '__main__'", "'__main__' == __name__")


class _Need(enum.IntEnum):
    """How surely a script runs an import."""

    PERHAPS = 1
    """In a function, or under a condition."""
    ALWAYS = 2


def check_imports(command: Sequence[str]) -> Iterator[CheckResult]:
    """Check the imports of a script; those of an installed one are left to its installer."""
    if (found := project_script(command)) is None:
        return
    folder, script = found
    search = _Search(folder)
    search.read(folder / script, ".".join(Path(script).parent.parts))
    for fact, need in search.unreadable.items():
        outcome = Severity.FAILED if need is _Need.ALWAYS else Severity.HINT
        yield CheckResult(CHECK, outcome, fact, "correct the file, or use the Python that it is written for")
    needed, others = (
        join_names([f"{name} (in {file})" for name, (need, file) in search.missing.items() if need is wanted], 10)
        for wanted in (_Need.ALWAYS, _Need.PERHAPS)
    )
    fix = f"install the packages with `{sys.executable} -m pip install`, or copy the project's missing files"
    if needed and search.extends_path:
        fact = f"{needed} cannot be found, unless the script adds the right folder to its import path"
        yield CheckResult(CHECK, Severity.WARNING, fact, f"if it does not, {fix}")
    elif needed:
        yield CheckResult(CHECK, Severity.FAILED, f"the script imports what this machine lacks: {needed}", fix)
    if others:
        fact = f"this machine lacks what the script imports only in a function or under a condition: {others}"
        yield CheckResult(CHECK, Severity.HINT, fact, f"if the script gets there, {fix}")
    if not search.missing and not search.unreadable:
        yield CheckResult(CHECK, Severity.FINE, f"this machine has the modules that {script} needs")


class _Search:
    """Follows the imports of a script through at most `MAX_FILES` files of its project."""

    def __init__(self, folder: Path) -> None:
        self.missing: dict[str, tuple[_Need, str]] = {}
        """For each module that was not found, how surely it is imported, and by which file."""
        self.unreadable: dict[str, _Need] = {}
        """Why Python cannot load a file, and how surely that file is imported."""
        self.extends_path = False
        self._folder = folder
        self._seen: dict[Path, _Need] = {}
        self._queue: deque[tuple[Path, str, _Need]] = deque()

    def read(self, script: Path, package: str) -> None:
        """Read a script, and all that it imports. package: the one that it is run in with -m; empty: none."""
        self._add(script, package, _Need.ALWAYS)
        if package:
            self._find(package, _Need.ALWAYS, script.name)
        while self._queue:
            self._read_file(*self._queue.popleft())

    def _add(self, file: Path, package: str, need: _Need) -> None:
        if need > self._seen.get(file, 0) and (file in self._seen or len(self._seen) < MAX_FILES):
            self._seen[file] = need
            self._queue.append((file, package, need))

    def _read_file(self, file: Path, package: str, file_need: _Need) -> None:
        shown = str(file.relative_to(self._folder) if file.is_relative_to(self._folder) else file)
        source = read_source(file)
        if source is None or file.suffix == ".pyc" or file.stat().st_size > MAX_SOURCE_BYTES:
            return
        try:
            with warnings.catch_warnings(action="ignore"):  # such as for an invalid escape in a string
                tree = ast.parse(source)
        except (SyntaxError, ValueError, RecursionError) as error:
            self.unreadable[f"this Python cannot parse {shown}: {error}".replace("<unknown>, ", "")] = file_need
            return
        self.extends_path |= _extends_path(tree)
        for statement, need in _imports(tree.body, file_need, is_script=file == next(iter(self._seen))):
            if isinstance(statement, ast.Import):
                for alias in statement.names:
                    self._find(alias.name, need, shown)
            elif module := _absolute(statement, package):
                self._find(module, need, shown, members=[alias.name for alias in statement.names])

    def _find(self, module: str, need: _Need, importer: str, members: Iterable[str] = ()) -> None:
        """Look for a module and its parents, and queue those of the project. members: names imported from it."""
        parts = module.split(".")
        for name in (".".join(parts[: depth + 1]) for depth in range(len(parts))):
            if name == "__main__" or name in sys.builtin_module_names:
                return
            if (spec := find_module(name, self._folder)) is None:
                if importer and need > self.missing.get(name, (0, ""))[0]:
                    self.missing[name] = need, importer
                return
            is_package = spec.submodule_search_locations is not None
            if spec.origin is not None:  # a namespace package has no file
                if is_installed(spec.origin) or not spec.origin.endswith(".py"):
                    return  # it may create its submodules while it is imported
                self._add(Path(spec.origin), name if is_package else name.rpartition(".")[0], need)
            if not is_package:
                return
        for member in members:  # a submodule, or a name that the package defines: so none is reported as missing
            self._find(f"{module}.{member}", need, "")


def _absolute(statement: ast.ImportFrom, package: str) -> str:
    """Return the full name of the module in a `from` statement of a file in `package`; empty if it has none."""
    if not statement.level:
        return statement.module or ""
    parts = package.split(".") if package else []
    if statement.level > len(parts):
        return ""
    return ".".join(filter(None, (*parts[: len(parts) + 1 - statement.level], statement.module)))


def _imports(
    nodes: Iterable[ast.AST], need: _Need, *, is_script: bool = False
) -> Iterator[tuple[ast.Import | ast.ImportFrom, _Need]]:
    """Yield the import statements, without those whose failure the script handles, and those only for type checkers."""
    for node in nodes:
        match node:
            case ast.Import() | ast.ImportFrom():
                yield node, need
            case ast.Try(handlers=handlers) if any(_catches_import_error(handler.type) for handler in handlers):
                continue
            case ast.With(items=[ast.withitem(context_expr=ast.Call(func=called))]) if "suppress" in ast.unparse(
                called
            ):
                continue
            case ast.If(test=test) if ast.unparse(test).removeprefix("typing.") == "TYPE_CHECKING":
                yield from _imports(node.orelse, need)
            case ast.If(test=test) if ast.unparse(test) in _MAIN_GUARDS:
                yield from _imports(node.body if is_script else node.orelse, need)
            case ast.Try() | ast.ClassDef():
                yield from _imports(node.body, need)
            case ast.stmt() | ast.match_case():
                yield from _imports(ast.iter_child_nodes(node), _Need.PERHAPS)


def _catches_import_error(caught: ast.expr | None) -> bool:
    names = ("ImportError", "ModuleNotFoundError", "Exception", "BaseException")
    return caught is None or any(isinstance(node, ast.Name) and node.id in names for node in ast.walk(caught))


def _extends_path(tree: ast.Module) -> bool:
    """Return whether a file may make modules importable that cannot be found without running it."""
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(value=ast.Name(id=module), attr=name) if f"{module}.{name}" in _EXTENDING:
                return True
            case ast.ImportFrom(module=module, names=names) if any(
                f"{module}.{one.name}" in _EXTENDING for one in names
            ):
                return True
    return False

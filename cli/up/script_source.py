"""Read the source of a script and of its own modules without running it, to see which options it may take."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

from adpsgd_node.daemon.script.identity import find_module
from adpsgd_node.system.source_files import is_installed

MAX_SOURCE_BYTES = 1 << 20
MAX_FILES = 200

# Parsing so many files would delay the node's start by a second.
_IMPORT = re.compile(r"^[ \t]*(?:from[ \t]+(\.*)([\w.]*)[ \t]*)?\bimport\b[ \t]*(\([^)]*|.*)", re.MULTILINE)
_IMPORTED_NAME = re.compile(r"(?:^|[(,])\s*(\w[\w.]*)", re.MULTILINE)


def source_of(path: Path) -> str:
    """Return the beginning of a script's source; empty if it cannot be read."""
    try:
        with path.open("rb") as file:
            return file.read(MAX_SOURCE_BYTES).decode(errors="replace")
    except OSError:
        return ""


def with_imports(script: Path, package: str = "") -> str:
    """Return a script's source, and that of the modules which it imports, directly or not, the nearest first.

    package: the top-level package of a module that is started with -m. Other installed packages are left out.
    """
    files = [script.resolve()]
    sources = []
    roots: dict[str, Path | None] = {}
    for file in files:  # grows meanwhile
        sources.append(source_of(file))
        for dots, parts in _imports(sources[-1]):
            if dots:
                root = file.parents[dots - 1] if dots <= len(file.parents) else None
            else:
                if parts[0] not in roots:
                    roots[parts[0]] = _root_of(parts[0], files[0].parent, package)
                root = roots[parts[0]]
            if root is not None and len(files) < MAX_FILES:
                files += [found for found in _files_of(root, parts) if found not in files]
    return "\n".join(sources)


def _imports(source: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the number of leading dots and the parts of each imported name. The last part need not be a module."""
    for dots, module, names in _IMPORT.findall(source):
        for name in _IMPORTED_NAME.findall(names) or ["*"]:
            yield len(dots), [part for part in f"{module}.{name}".split(".") if part]


def _root_of(name: str, script_folder: Path, package: str) -> Path | None:
    """Return the folder from which a top-level name is imported; None for a library, or if there is none."""
    spec = find_module(name) if package else find_module(name, script_folder) or find_module(name)
    if spec is None:
        return None
    location = next(iter(spec.submodule_search_locations or ()), spec.origin if spec.has_location else None)
    if location is None or (is_installed(location) and name != package):
        return None
    return Path(location).parent


def _files_of(root: Path, parts: list[str]) -> Iterator[Path]:
    """Yield the files that Python runs to import a dotted name from a folder."""
    path = root
    candidates = [root / "__init__.py"]
    for part in parts:
        path /= part
        candidates += [path / "__init__.py", path.with_suffix(".py")]
    return (file for file in candidates if os.path.isfile(file))

"""Identify the script that a command line runs: its file, its name and a digest.

The digest keeps a finished run from being taken for the result of a changed script. A script may also be a console
command that is written in Python, such as `litgpt`; `find_command` finds it, so that it can run as a node's script.
"""

from __future__ import annotations

import hashlib
import importlib.machinery
import importlib.metadata
import json
import os
import re
import shutil
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path

import psutil

from adpsgd_node.system.source_files import is_command, is_installed

LAUNCHERS = {"torchrun": "torch.distributed.run", "accelerate": "accelerate.commands.accelerate_cli"}
"""Programs that start a script as several ranks, and the modules that they run."""

WITH_VALUE = ("-W", "-X", "--check-hash-based-pycs")
"""Options of `python` that are followed by a value."""
MAX_SCRIPT_BYTES = 64 << 20
"""Only the first so many bytes of a script's file are hashed."""

HEAD_BYTES = 8192
"""How much of a command's file is read to see whether it is Python; enough for two lines with a path each."""

_PYTHON = re.compile(rb"#![^\n]*python|#! ?/bin/sh\n'''exec' [^\n]*python")
"""The usual first line, and what pip, uv and conda write if the interpreter's path is long or has spaces."""


def script_digest(arguments: Sequence[str]) -> str:
    """Return a digest of the file that python runs (a script, or the module after -m) and of its arguments.

    Imported modules do not count. Empty when there is no such file.
    """
    if not arguments:
        return ""
    arguments = _without_launcher(arguments)
    path = script_file(arguments)
    rest = list(arguments[2 if arguments[0] == "-m" and len(arguments) > 1 else 1 :])
    if path is None:
        return ""
    if function := entry_point(str(path)):  # the command's file has the path of Python, which differs by machine
        return hashlib.sha256(json.dumps([function, rest]).encode()).hexdigest()
    try:
        with path.open("rb") as file:
            content = hashlib.sha256(file.read(MAX_SCRIPT_BYTES)).hexdigest()
    except OSError:
        return ""
    return hashlib.sha256(json.dumps([content, rest]).encode()).hexdigest()


def script_file(arguments: Sequence[str]) -> Path | None:
    """Return the file that python runs: the script, or the file of the module after -m; None: there is none.

    For a launcher such as torchrun, that is the script that it starts, if `--ranks` gave it or its name has `.py`.
    """
    if not arguments:
        return None
    arguments = _without_launcher(arguments)
    return _module_file(arguments[1]) if arguments[0] == "-m" and len(arguments) > 1 else Path(arguments[0])


def script_arguments(arguments: Sequence[str]) -> Sequence[str]:
    """Return the arguments that the script itself gets, of those with which python runs it or its launcher."""
    words = started_by_ranks(arguments) or _without_launcher(arguments)
    return words[2:] if words and words[0] == "-m" else words[1:]


def project_script(arguments: Sequence[str]) -> tuple[Path, str] | None:
    """Return the folder from which a script imports its own modules, and the script's path below that folder.

    Returns None if the script is part of an installed package, or has no file.
    """
    words = started_by_ranks(arguments) or _without_launcher(arguments)
    path = script_file(words)
    if path is None or not os.path.isfile(path) or is_command(path) or is_installed(os.path.abspath(path)):
        return None
    if words[0] == "-m":
        folder = path.parents[words[1].count(".") + (path.name == "__main__.py" and not words[1].endswith("__main__"))]
    else:
        path = path.resolve()  # as Python does for `sys.path`
        folder = path.parent
    return folder, str(path.relative_to(folder))


def as_typed(arguments: Sequence[str]) -> tuple[str, ...]:
    """Return the words after `adpsgd-node up` that start this script: `--ranks N` stands for a torchrun command.

    A console command is given by its name, as its path may differ on another machine.
    """
    words = _with_ranks_option(arguments)
    at = 2 if words[:1] == ("--ranks",) else 0
    return (*words[:at], *map(command_name, words[at : at + 1]), *words[at + 1 :])


def script_name(arguments: Sequence[str]) -> str:
    """Return the file or module name of the script that these arguments of python run; empty if there are none."""
    words = as_typed(arguments)
    words = words[2:] if words[:1] == ("--ranks",) else words
    return next((Path(word).name for word in words if not word.startswith("-")), "")


def started_by_ranks(arguments: Sequence[str]) -> tuple[str, ...]:
    """Return the script and its arguments if these arguments of python come from `--ranks`; otherwise nothing."""
    words = _with_ranks_option(arguments)
    return words[2:] if words[:1] == ("--ranks",) and "--" in arguments else ()


def _with_ranks_option(arguments: Sequence[str]) -> tuple[str, ...]:
    """Replace the torchrun command that `--ranks` builds by that option; return other arguments as they are."""
    module, ranks, marks = LAUNCHERS["torchrun"], "--nproc-per-node=", "--tee="
    options = list(arguments[4:] if tuple(arguments[3:4]) == ("--local-addr=127.0.0.1",) else arguments[3:])
    if tuple(arguments[:3]) != ("-m", module, "--standalone") or len(options) < 2 or not options[0].startswith(ranks):
        return tuple(arguments)
    rest = options[2:] if options[1].startswith(marks) else options[1:]
    separator = 1 if rest[:1] == ["-m"] else 0
    if rest[separator : separator + 1] == ["--"]:  # between torchrun's options and the script
        del rest[separator]
    return ("--ranks", options[0].removeprefix(ranks), *rest)


def names_launcher(arguments: Sequence[str]) -> bool:
    """Return whether these arguments of python run torchrun or another launcher."""
    return len(arguments) > 1 and arguments[0] == "-m" and arguments[1] in LAUNCHERS.values()


def _without_launcher(arguments: Sequence[str]) -> Sequence[str]:
    """Return the script that torchrun or another launcher starts, with its arguments; other arguments as they are."""
    if (script := started_by_ranks(arguments)) and Path(script[0]).is_file():
        return script
    if names_launcher(arguments):
        for place, word in enumerate(arguments):
            if word.endswith(".py") and Path(word).is_file():
                return arguments[place:]
    return arguments


def arguments_of(pid: int) -> list[str]:
    """Return the script and arguments of a running python process; empty when it runs no file, as in a notebook."""
    try:
        words: list[str] = psutil.Process(pid).cmdline()[1:]
    except (psutil.Error, OSError):  # the process has ended
        return []
    while words and words[0].startswith("-") and words[0] != "-m":
        if words.pop(0) in WITH_VALUE and words:
            words.pop(0)
    return [] if words[:2] == ["-m", "ipykernel_launcher"] else words


def find_module(name: str, folder: Path | None = None) -> importlib.machinery.ModuleSpec | None:
    """Find a module without importing it or its parent packages. folder: searched first; None: the current one."""
    search: list[str] | None = [str(folder or Path.cwd()), *sys.path]
    spec = None
    parts = name.split(".")
    for depth in range(len(parts)):
        if not parts[depth] or search is None:
            return None
        # Not the full name: for a namespace package, the finder would look for its parent in `sys.modules`.
        part = parts[depth]
        spec = importlib.machinery.PathFinder.find_spec(part, search) or (_find_installed(part) if depth == 0 else None)
        if spec is None:
            return None
        locations = spec.submodule_search_locations
        search = list(locations) if locations is not None else None
    return spec


def _module_file(name: str) -> Path | None:
    """Return the file that `python -m NAME` runs; for a package, that is its `__main__`."""
    spec = find_module(name)
    if spec is not None and spec.submodule_search_locations is not None:
        spec = find_module(f"{name}.__main__")
    return Path(spec.origin) if spec is not None and spec.origin else None


def _find_installed(name: str) -> importlib.machinery.ModuleSpec | None:
    """Ask all import finders, as an editable install adds one of its own. For a top-level name this imports nothing."""
    for finder in sys.meta_path:
        find_spec = getattr(finder, "find_spec", None)
        spec: importlib.machinery.ModuleSpec | None = find_spec(name, None) if find_spec else None
        if spec is not None:
            return spec
    return None


def find_command(name: str) -> str | None:
    """Return the path of the Python command with this name; None if there is none.

    It is looked for in PATH, then beside this Python: that finds the command of an environment that is not activated,
    and the one behind a shim of pyenv, which is a shell script.
    """
    if os.sep in name:
        return None
    for folders in (None, sysconfig.get_path("scripts")):
        path = shutil.which(name, path=folders)
        if path is not None and _is_python(path):
            return os.path.abspath(path)
    return None


def command_name(script: str) -> str:
    """Return the name by which `find_command` finds this script; the script's path if it is not such a command."""
    name = Path(script).name
    return name if os.path.isabs(script) and not Path(name).is_file() and find_command(name) == script else script


def entry_point(script: str) -> str:
    """Return the `module:function` that an installed package's command calls; empty for any other script."""
    name = Path(script).name
    if name.endswith(".py") or command_name(script) == script:
        return ""
    return next((point.value for point in importlib.metadata.entry_points(group="console_scripts", name=name)), "")


def _is_python(path: str) -> bool:
    try:
        with open(path, "rb") as file:
            return _PYTHON.match(file.read(HEAD_BYTES)) is not None
    except OSError:  # it may be executed, but not read
        return False

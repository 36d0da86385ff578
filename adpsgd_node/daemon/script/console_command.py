"""Find console commands that are written in Python, such as `litgpt`, so that they can run as a node's script."""

from __future__ import annotations

import importlib.metadata
import os
import re
import shutil
import sysconfig
from pathlib import Path

HEAD_BYTES = 8192
"""How much of a command's file is read to see whether it is Python; enough for two lines with a path each."""

_PYTHON = re.compile(rb"#![^\n]*python|#! ?/bin/sh\n'''exec' [^\n]*python")
"""The usual first line, and what pip, uv and conda write if the interpreter's path is long or has spaces."""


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

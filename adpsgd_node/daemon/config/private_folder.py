"""Choose and create the folder for a node's secrets: the run's key, and the command with the script's arguments.

The folder lies near the output folder, so that it survives on the same volume, but outside it, as users upload the
output folder with its model. Git ignores the folder.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
from pathlib import Path

from adpsgd_node.errors import ConfigError

PRIVATE_FOLDER = ".adpsgd-private"
KEY_FILE = "run.key"
RUNS = "runs"
"""The folder in which output folders lie by default, as `runs/RUN/NAME`."""


def private_folder(output: Path) -> Path:
    """Return the absolute path of the private folder that belongs to an output folder. It may not exist yet."""
    output = Path(os.path.abspath(output))
    if output.parent.parent.name == RUNS:  # one for all runs, as a join token may serve several in a row
        return output.parent.parent / PRIVATE_FOLDER
    if re.search(r"-gpu\d+$", output.name):  # with --per-gpu, the user's --output is the folder above
        output = output.parent
    beside = [] if os.path.ismount(output) else [output.parent]  # above a volume is the container's own disk
    for place in (*beside, Path.cwd()):
        if not place.is_relative_to(output) and _is_own(place):
            return place / PRIVATE_FOLDER
    return Path(os.path.expanduser("~"), PRIVATE_FOLDER)


def usual_key_file(output: Path, name: str = KEY_FILE) -> Path:
    """Return where the key file of this name is, or is to be written, unless the user has named a place.

    A file that exists in the working folder comes first: users copy keys there, and a stored run may use one there.
    """
    if os.path.exists(name):
        return Path(name)
    path = private_folder(output) / name
    return path.relative_to(os.getcwd()) if path.is_relative_to(os.getcwd()) else path


def prepare_key_folder(key_file: Path) -> None:
    """Create the folder of a new key file, if that is a private folder. Raises `ConfigError`."""
    if key_file.parent.name != PRIVATE_FOLDER:
        return
    try:
        create_private_folder(key_file.parent)
    except OSError as error:
        raise ConfigError(f"{key_file.parent} cannot be written: {error.strerror}") from None


def create_private_folder(folder: Path) -> None:
    """Create a private folder, unless it exists. Raises `OSError`."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    _hide_from_git(folder)


def hide_run_from_git(output: Path, run: str) -> None:
    """Keep `runs/RUN` out of git. Any other folder is the user's choice, and may hold the user's own files."""
    if (output.parent.parent.name, output.parent.name) == (RUNS, run):
        with contextlib.suppress(OSError):  # the node reports a folder that it cannot write to
            _hide_from_git(output.parent)


def _hide_from_git(folder: Path) -> None:
    """Have git ignore all in a folder, unless the user has written other rules there. Raises `OSError`."""
    rules = folder / ".gitignore"
    if not rules.exists() or not rules.read_bytes().strip(b"\0"):  # a power cut may leave nothing, or zeros
        rules.write_text("*\n")


def _is_own(place: Path) -> bool:
    """Return whether this user can write to a folder that, unlike /tmp, is not meant for all users."""
    if not os.path.isdir(place):  # the node creates it for its output folder
        return True
    return os.access(place, os.W_OK) and not place.stat().st_mode & stat.S_ISVTX

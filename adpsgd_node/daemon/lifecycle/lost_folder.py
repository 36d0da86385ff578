"""Start a node again after another node has taken its folder.

The daemon, its threads and the script all write into that folder, and an orderly end would write most of all. So the
process replaces itself with the command that has started it, and `up` then gives the node a new folder.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import NoReturn

LOST_VARIABLE = "_ADPSGD_LOST_FOLDER"


def start_again(lost: Path) -> NoReturn:
    """Run this process's command again, and tell it which output folder it has lost."""
    arguments = [sys.executable, *sys.orig_argv[1:]]
    os.execve(sys.executable, arguments, os.environ | {LOST_VARIABLE: str(lost)})  # noqa: S606 - our own command


def pop_lost_folder() -> Path | None:
    """Return the folder that this process has lost before `start_again`, once; None at an ordinary start."""
    lost = os.environ.pop(LOST_VARIABLE, "")
    return Path(lost) if lost else None

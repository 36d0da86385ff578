"""Name the folders of a script's later trainings. Each lies in the first training's output or checkpoint folder."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path

FIRST = 1
"""The number of a script's first training."""
MAX_NUMBER = 9999
TRAINING_FILE = "training.json"
"""The record in the `SCRIPT_FOLDER` of each training with which the script has joined."""
NAME = re.compile(r"training-([1-9]\d{0,3})")


def training_folder(first: Path, number: int) -> Path:
    """Return a training's output folder or checkpoint folder, given that of the first training."""
    return first if number == FIRST else first / name_of(number)


def name_of(number: int) -> str:
    return f"training-{number}"


def later_numbers(first: Path) -> list[int]:
    """Return the numbers of the later trainings that have a folder in this one, in ascending order."""
    with contextlib.suppress(OSError):  # the node has not made its folder yet
        numbers = (int(match[1]) for path in first.iterdir() if (match := NAME.fullmatch(path.name)))
        return sorted(number for number in numbers if number > FIRST)
    return []


def script_folder_of(first: Path, number: int) -> Path:
    """Return a training's `SCRIPT_FOLDER`, given that of the first training."""
    return training_folder(first.parent, number) / first.name


def script_folders(first: Path) -> list[Path]:
    """Return the `SCRIPT_FOLDER` of each training that has one, given that of the first training."""
    later = (script_folder_of(first, number) for number in later_numbers(first.parent))
    return [first, *filter(Path.is_dir, later)]

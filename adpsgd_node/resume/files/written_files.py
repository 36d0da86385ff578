"""Record which files the script of a run has written on this node, through all its starts.

The record has one line of JSON for each path, after a line with the format. It is only appended to, so that the ranks
of a node can share it, and a kill damages at most one line.
"""

from __future__ import annotations

import contextlib
import itertools
import json
from collections.abc import Iterator
from pathlib import Path

from adpsgd_node.system.file_sync import sync_file

SCRIPT_FOLDER = "script-state"
"""The folder beside a node's checkpoints with this record, the files that are set aside, and the script's variables."""
RECORD_FILE = "written.jsonl"
FORMAT = 1
MAX_FILES = 100_000
"""Most paths in a record."""


class WrittenFiles:
    """The record of one node."""

    def __init__(self, folder: Path) -> None:
        """Read the record in `folder`, or begin one. A record that cannot be read or written is not complete."""
        self.path = folder / RECORD_FILE
        self.before_training: set[str] = set()
        """The files that the script has written before it joined. Each start writes these again."""
        self.in_training: dict[str, None] = {}
        """The files that the script has written after it joined, in the order of their first write."""
        self.setup_ended_ns = 0
        """When the script last got to its training, by the clock of the file system; 0 if that is not recorded."""
        self.is_complete = False
        """False if the node has trained before it began this record, or if the record is damaged or full."""
        with contextlib.suppress(OSError):
            folder.mkdir(exist_ok=True)
            has_trained = any(one.name.isdecimal() for one in folder.parent.iterdir())
            with self.path.open("x") as file:
                json.dump({"format": FORMAT, "complete": not has_trained}, file)
                file.flush()
                sync_file(file.fileno())  # after a power cut, an empty record would not count as complete
        for line in _lines(self.path):
            match line:
                case {"complete": bool(complete)}:
                    self.is_complete = complete
                case {"setup_ended_ns": int(time_ns)}:
                    self.setup_ended_ns = time_ns
                case [str(path), True]:
                    self.in_training[path] = None
                case [str(path), False]:
                    self.before_training.add(path)
        self.began_late = not self.is_complete and self.path.exists()
        """Whether the node may have trained before it began this record."""
        self.is_complete &= len(self.in_training) < MAX_FILES

    def add(self, path: str, *, in_training: bool) -> None:
        """Note that the script writes a file. Raises `OSError`."""
        known = self.in_training if in_training else self.before_training
        if path in known or len(known) >= MAX_FILES:
            return
        known.update({path: None})
        self._append([path, in_training])

    def end_setup(self, time_ns: int) -> None:
        """Note that the files in `before_training` are as the script has written them. Raises `OSError`."""
        self._append({"format": FORMAT, "setup_ended_ns": time_ns})

    def _append(self, line: object) -> None:
        with self.path.open("a") as file:
            file.write("\n" + json.dumps(line))


def files_of_training(folder: Path) -> set[str]:
    """Return the real paths of the files that a script has written after it joined. folder: a `SCRIPT_FOLDER`."""
    return {str(line[0]) for line in _lines(folder / RECORD_FILE) if isinstance(line, list) and line[1:] == [True]}


def written_files(folder: Path) -> set[str]:
    """Return the real paths of all files that the script has written. folder: the node's `SCRIPT_FOLDER`."""
    return {str(line[0]) for line in _lines(folder / RECORD_FILE) if isinstance(line, list) and line}


def _lines(path: Path) -> Iterator[object]:
    """Yield the undamaged lines of a record; nothing if it is missing, or has another format."""
    with contextlib.suppress(OSError), path.open("rb") as file:
        for text in itertools.islice(file, 4 * MAX_FILES):  # several ranks may have added the same path
            with contextlib.suppress(ValueError):
                line = json.loads(text)
                if isinstance(line, dict) and line.get("format") != FORMAT:
                    return
                yield line

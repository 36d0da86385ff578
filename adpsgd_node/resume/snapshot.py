"""Store the latest state of a script's own data, with the point of its loop that the state belongs to.

There is one snapshot for a node, and none for each checkpoint: a score must match the script's `best.pt`, and that file
does not go back when the node falls back to a checkpoint.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from adpsgd_node.source.loop_data import Role
from adpsgd_node.system.file_sync import write_atomically

SNAPSHOT_FILE = "variables.json"
BEST_SNAPSHOT_FILE = "variables-at-best.json"
"""A synced copy of the snapshot that has followed the latest best model, for a `SNAPSHOT_FILE` that is lost."""
FORMAT = 2
"""Format 1 lacks `Snapshot.in_pass`."""
MAX_DATA_BYTES = 4 << 20
"""Most data of a script that is kept for a restart, in about its stored size."""
MAX_FILE_BYTES = 16 * MAX_DATA_BYTES
BLANK_SCORE = 1e6
"""A score of this size stands for infinity."""


@dataclass(kw_only=True)
class Value:
    """One variable."""

    place: list[str]
    role: str
    """The value of a `Role`."""
    in_place: bool = False
    data: Any = None
    """The value as `plain_json` has converted it."""
    is_model: bool = False
    """Whether the data is a copy of the weights."""
    lost: str = ""
    """Why the value could not be stored; empty if it was."""

    @property
    def name(self) -> str:
        return ".".join(self.place[1:])

    @property
    def is_blank(self) -> bool:
        """Whether this is a value with which a score or a history begins."""
        match self.data:
            case {"dict": [_, list(values)]}:
                return not any(values)
            case int(number) | float(number):
                return number in (0, -1) or abs(number) >= BLANK_SCORE
        return not self.data

    @property
    def is_measurement(self) -> bool:
        """Whether this is a single number, and no plain integer such as a count."""
        match self.data:
            case float() | {"numpy": [_, None | [], _]} | {"tensor": [_, [], *_]}:
                return True
        return False

    @property
    def is_of_best(self) -> bool:
        return self.role in (Role.SCORE.value, Role.DECIDED.value)


@dataclass(kw_only=True)
class Snapshot:
    """A script's data at one moment."""

    epoch: int = -1
    """The epoch that the script was in; -1 if a restarted script does not go through its epochs."""
    in_pass: int = 0
    """The samples of that epoch in the script's steps so far, without the epoch's last step."""
    step: int = 0
    """The script's steps so far; 0 if its loop does not count them."""
    progress: int = 0
    edits: int = 0
    """See `Go.edits`."""
    writer: str = ""
    """Identifies the script's process."""
    values: list[Value] = field(default_factory=list)
    best_files: dict[str, list[str]] = field(default_factory=dict)
    """For each score, the models that the script has saved along with its last change."""
    texts: dict[str, str] = field(default_factory=dict)
    """The constants of the script that are a part of the paths in `stamps`, by their names."""
    stamps: dict[str, list[int]] = field(default_factory=dict)
    """Size and time of the scores' files, and of those that the script has written last."""
    files: int = 0
    """The number of files that the script had written."""


def write_snapshot(folder: Path, snapshot: Snapshot, *, has_new_best: bool) -> None:
    """Replace the snapshot. Like the script's own files, it is usually not synced to the disk. Raises `OSError`."""
    text = json.dumps({"format": FORMAT, **vars(snapshot)}, default=vars, separators=(",", ":"))
    temporary = folder / f".{SNAPSHOT_FILE}.tmp"
    temporary.write_text(text)
    temporary.replace(folder / SNAPSHOT_FILE)
    if has_new_best:
        with write_atomically(folder / BEST_SNAPSHOT_FILE) as file:
            file.write(text.encode())


def read_snapshot(folder: Path, name: str = SNAPSHOT_FILE) -> Snapshot | None:
    """Return the snapshot; None if there is none. Raises `OSError`, or `ValueError` if it cannot be used."""
    try:
        with (folder / name).open("rb") as file:
            stored = json.loads(file.read(MAX_FILE_BYTES))
        if (version := stored.pop("format")) not in (1, FORMAT):
            raise ValueError(f"it has format {version}, and this version reads formats up to {FORMAT}")
        snapshot = Snapshot(**stored | {"values": [Value(**one) for one in stored["values"]]})
        texts = [*(one.place for one in snapshot.values), *snapshot.best_files.values()]
        is_sound = all(type(vars(snapshot)[name]) is type(usual) for name, usual in vars(Snapshot()).items())
        is_sound &= all(type(one) is str for each in texts for one in each)
        if not is_sound or any(len(one.place) < 2 for one in snapshot.values):
            raise TypeError
    except FileNotFoundError:
        return None
    except (AttributeError, KeyError, TypeError, RecursionError, json.JSONDecodeError):
        raise ValueError("it is damaged") from None
    return snapshot

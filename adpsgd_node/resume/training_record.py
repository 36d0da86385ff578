"""Record which of a script's trainings is the run's, so that a restart gives the run's model to no other.

A script for cross-validation may leave out its finished folds after a restart. Its first training is then another one
than before. With the run's model, that fold would be scored on rows that the model has been trained on.

A training is known by its *origin*: a digest of the calls that create its optimizer, or that start its Trainer.
"""

from __future__ import annotations

import hashlib
import json
import linecache
from collections.abc import Collection
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from adpsgd_node.errors import CheckpointError
from adpsgd_node.source.outer_loops import Calls
from adpsgd_node.system.file_sync import write_atomically
from adpsgd_node.text import read_text

TRAINING_FILE = "training.json"
FORMAT = 2
"""Format 1 lacks `TrainingRecord.lead`."""
MAX_FILE_BYTES = 1 << 20
MAX_LATER = 1000
"""Most origins of later trainings that are recorded. All rounds of a loop have the same one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingRecord:
    """The training with which a script under `--auto` has joined, and what has followed it."""

    origins: list[str] = field(default_factory=list)
    earlier: list[str] = field(default_factory=list)
    """The origins of all optimizers and Trainers that the script had before it joined, also of dropped ones."""
    has_ended: bool = False
    """Whether the run's training has come to its end."""
    later: list[str] = field(default_factory=list)
    """The origins of the trainings that the script has begun after the run's last step."""
    ended_round: str = ""
    """A digest of the outer loops' variables, once the run's training has ended; else empty."""
    epoch_samples: int = 0
    """The samples in a whole epoch of a plain loop; 0 if not known."""
    lead: int = 0
    """The batches that a plain loop fetches before the first backward pass of a pass; 0 if not known."""
    edits: int = 0
    """The `Go.edits` for which `epoch_samples` and `lead` hold."""

    def why_not_of_run(self, origin: str, present_round: str = "", begun: Collection[str] = ()) -> str:
        """Return why a restarted script's training must not get the run's model; empty if it may.

        begun: the origins of the trainings that this start has begun before.
        """
        if not set(self.origins).isdisjoint(self.later):
            return (
                "the same lines have gone on to another model before the restart, as for folds or trials, and the "
                "node cannot tell which training is the run's"
            )
        # The script's own checkpoint has left nothing of the run's training, and a stop came before the next one.
        has_passed_run = self.has_ended and not set(self.origins).isdisjoint(begun)
        if origin in self.later or (has_passed_run and origin not in (*self.origins, *self.earlier)):
            return "the script has left out the run's training, and begins with a later one"
        if present_round and self.ended_round not in ("", present_round):
            return "the loop around the training is in another round than that which the run has trained"
        return ""


def origin_of(calls: Calls) -> str:
    """Return a digest of these calls that does not change if their lines move, or if the project does."""
    lines = []
    for scope, line in calls:
        text = linecache.getline(scope.file, line)
        twins = [other for other in scope.lines if other < line and linecache.getline(scope.file, other) == text]
        lines.append((getattr(scope.node, "name", ""), text.strip(), len(twins)))
    return digest_of(repr(lines))


def digest_of(text: str) -> str:
    """Return a short digest; empty for an empty text."""
    return text and hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


def read_record(folder: Path) -> TrainingRecord:
    """Read the record in a node's `SCRIPT_FOLDER`; an empty one if there is none. Raises `CheckpointError`."""
    path = folder / TRAINING_FILE
    try:
        return _parsed(json.loads(read_text(path, MAX_FILE_BYTES)))
    except (FileNotFoundError, NotADirectoryError):
        return TrainingRecord()
    except (OSError, ValueError, RecursionError) as error:
        raise CheckpointError(
            f"cannot read {path}: {error}. This file says which of the script's trainings is the run's. If the "
            "script trains only one model, delete the file; otherwise start with --fresh, which deletes nothing"
        ) from None


def write_record(folder: Path, record: TrainingRecord) -> None:
    """Replace the record durably. Raises `OSError`."""
    with write_atomically(folder / TRAINING_FILE) as file:
        file.write(json.dumps({"format": FORMAT, **asdict(record)}).encode())


def _origins_in(fields: dict[str, Any]) -> list[object]:
    return [*fields["origins"], *fields["earlier"], *fields["later"]]


def _parsed(fields: object) -> TrainingRecord:
    if not isinstance(fields, dict) or fields.pop("format", None) not in range(1, FORMAT + 1):
        raise ValueError(f"it is not of a format from 1 to {FORMAT}")
    fields.setdefault("lead", 0)
    kinds = {name: type(value) for name, value in asdict(TrainingRecord()).items()}
    has_fields = {name: type(value) for name, value in fields.items()} == kinds
    if not has_fields or not all(isinstance(origin, str) for origin in _origins_in(fields)):
        raise ValueError("its fields are damaged")
    return TrainingRecord(**fields)

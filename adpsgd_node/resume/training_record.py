"""Record each of a script's trainings, and recognize it after a restart, so that it gets no other training's model.

Trainings are numbered in their order. But a script for cross-validation may leave out its finished folds after a
restart, and its first training is then another one than before. With the first fold's model, that fold would be scored
on rows that the model has been trained on.

So a training is also known by its *origins*: digests of the calls that create its optimizers, or start its Trainer.
"""

from __future__ import annotations

import hashlib
import json
import linecache
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from adpsgd_node.core.assignment.data_sums import NO_SUMS, DataSums, differ
from adpsgd_node.core.joining.setup import differing_names
from adpsgd_node.errors import CheckpointError
from adpsgd_node.resume.training_folders import TRAINING_FILE
from adpsgd_node.source.outer_loops import Calls
from adpsgd_node.system.file_sync import write_atomically
from adpsgd_node.text import read_text

FORMAT = 3
"""Formats 1 and 2 lack `TrainingRecord.settings`, and have the `round` only after the end. Format 1 lacks `lead`."""
MAX_FILE_BYTES = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingRecord:
    """One training with which a script under `--auto` has joined."""

    origins: list[str] = field(default_factory=list)
    round: str = ""
    """A digest of the variables of the loops around the training; empty if there are none."""
    settings: str = ""
    """The settings of its optimizers, as nodes compare them."""
    has_ended: bool = False
    """Whether the training has come to its end."""
    epoch_samples: int = 0
    """The samples in a whole epoch of a plain loop; 0 if not known."""
    lead: int = 0
    """The batches that a plain loop fetches before the first backward pass of a pass; 0 if not known."""
    edits: int = 0
    """The `Go.edits` for which `epoch_samples` and `lead` hold."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    """What tells a training from the script's other ones."""

    record: TrainingRecord
    data: DataSums = NO_SUMS

    def has_place_of(self, other: Evidence) -> bool:
        """Return whether both come from the same lines, in the same round of the loops around these."""
        rounds = self.record.round, other.record.round
        return self.has_lines_of(other) and (rounds[0] == rounds[1] or not all(rounds))

    def has_lines_of(self, other: Evidence) -> bool:
        return not set(self.record.origins).isdisjoint(other.record.origins)

    def has_setup_of(self, other: Evidence) -> bool:
        """Return whether nothing shows that the two have other data or other settings."""
        has_own_epoch = any(sums.resumed or sums.varies for sums in (self.data, other.data))
        has_other_data = not has_own_epoch and differ(self.data, other.data)
        return not (has_other_data or differing_names(self.record.settings, other.record.settings))


def identify(
    begun: Evidence, recorded: Mapping[int, Evidence], expected: int, *, is_edited: bool, has_resumed: bool
) -> tuple[int, str]:
    """Return the number of a training that a script begins, and the reason. A new training has no record yet.

    recorded: the trainings of earlier starts.
    expected: the number that follows that of the script's previous training in this start.
    is_edited: whether the experiment has changed since the expected training was recorded.
    has_resumed: whether the script has loaded a state into the optimizer, which it may then create in another line.
    """
    ahead = {number: recorded[number] for number in sorted(recorded) if number >= expected}
    in_place = [number for number, one in ahead.items() if begun.has_place_of(one)]
    if equal := [number for number in in_place if begun.has_setup_of(ahead[number])]:
        return equal[0], "it has the lines, the round, the data and the settings of that training"
    if (usual := ahead.get(expected)) is None:
        return expected, "it is the next in order"
    new = max(recorded) + 1
    if in_place:
        # A library's loop over trials shows no round, and has the same lines for each trial.
        is_one_of_many = sum(map(begun.has_place_of, recorded.values())) > 1
        if is_edited or not (is_one_of_many or ahead[in_place[0]].record.has_ended):
            return in_place[0], "it has the lines and the round of that training"
        return new, "it has other data or settings than each recorded training, although the script is not edited"
    has_gone_on = usual.record.has_ended or len(ahead) > 1
    if has_gone_on and begun.has_lines_of(usual):
        return new, "the loop around it is in another round than in each recorded training"
    if has_gone_on and not (is_edited or has_resumed):
        return new, "the script has left out its finished trainings"
    return expected, "it is the next in order"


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
    """Read the record in a training's `SCRIPT_FOLDER`; an empty one if there is none. Raises `CheckpointError`."""
    path = folder / TRAINING_FILE
    try:
        return _parsed(json.loads(read_text(path, MAX_FILE_BYTES)))
    except (FileNotFoundError, NotADirectoryError):
        return TrainingRecord()
    except (OSError, ValueError, RecursionError) as error:
        raise CheckpointError(
            f"cannot read {path}: {error}. This file tells one of the script's trainings from the others. If the "
            "script leaves out no finished training, delete the file; otherwise start with --fresh, which deletes "
            "nothing"
        ) from None


def write_record(folder: Path, record: TrainingRecord) -> None:
    """Replace the record durably. Raises `OSError`."""
    with write_atomically(folder / TRAINING_FILE) as file:
        file.write(json.dumps({"format": FORMAT, **asdict(record)}).encode())


def _parsed(fields: object) -> TrainingRecord:
    if not isinstance(fields, dict) or (version := fields.pop("format", None)) not in range(1, FORMAT + 1):
        raise ValueError(f"it is not of a format from 1 to {FORMAT}")
    if version < FORMAT:
        fields = _migrated(fields)
    kinds = {name: type(value) for name, value in asdict(TrainingRecord()).items()}
    has_fields = {name: type(value) for name, value in fields.items()} == kinds
    if not has_fields or not all(isinstance(origin, str) for origin in fields["origins"]):
        raise ValueError("its fields are damaged")
    return TrainingRecord(**fields)


def _migrated(fields: dict[str, Any]) -> dict[str, Any]:
    """Convert a record of format 1 or 2. Its trainings in `later` were made outside the run, after this one."""
    kept = {name: value for name, value in fields.items() if name not in ("earlier", "later", "ended_round")}
    has_ended = fields.get("has_ended") or bool(fields.get("later"))
    return {"lead": 0, **kept, "round": fields.get("ended_round"), "settings": "", "has_ended": has_ended}

"""Store what a node knows about its run in `run.json`, in the node's output folder and in each checkpoint.

Earlier versions of adpsgd-node neither read nor need this file. It contains one JSON object; unknown keys, which come
from later versions, are ignored.
"""

from __future__ import annotations

import contextlib
import json
import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from adpsgd_node.checkpoint.disk import read_small, reading
from adpsgd_node.core.best import MAX_KEY, Best, Choice, best_of
from adpsgd_node.core.run_state import NOTHING_KNOWN, Buffers, Finish, LostProgress, NewestCheckpoint, RunState, Target
from adpsgd_node.errors import CheckpointError
from adpsgd_node.ids import RunId, valid_name
from adpsgd_node.system.file_sync import write_atomically
from adpsgd_node.wire.limits import MAX_REVISION, MAX_TOTAL

RUN_FILE = "run.json"

VERSION = 1
MAX_RUN_BYTES = 64 << 10
MAX_DIGEST_LENGTH = 64
"""Of a SHA-256 in hexadecimal."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunRecord:
    """What a node knows about its run, and about its own part in the run."""

    run_id: RunId
    state: RunState = NOTHING_KNOWN
    samples: int = 0
    """Samples of all nodes together when the record was written."""
    steps: int = 0
    script: str = ""
    """Digest of the script, with its arguments, that finished the run on this node; empty if unknown."""
    finished_revision: int | None = None
    """Revision of the run's target that this node has reached and written the model for; None if it has not."""
    model_samples: int = 0
    """Samples on which that model was trained: a file with fewer is from an earlier finish. 0 if unknown."""


def encode_run(record: RunRecord) -> bytes:
    """Encode a record as JSON, indented for human readers."""
    state = record.state
    fields: dict[str, Any] = {
        "version": VERSION,
        "run": record.run_id,
        "generation": state.generation,
        "begun_ms": state.begun_ms,
        "target": {"revision": state.target.revision, "samples": state.target.samples},
        "finish": None
        if state.finish is None
        else {
            "revision": state.finish.revision,
            "samples": state.finish.samples,
            "steps": state.finish.steps,
            "node": state.finish.node,
            "digest": state.finish.digest,
        },
        "lost": {"revision": state.lost.revision, "samples": state.lost.samples, "steps": state.lost.steps},
        "kept": {
            "samples": state.newest_checkpoint.samples,
            "steps": state.newest_checkpoint.steps,
            "node": state.newest_checkpoint.node,
        },
        "buffers": state.buffers,
        "samples": record.samples,
        "steps": record.steps,
        "dataset_size": state.dataset_size,
        "script": record.script,
        "finished": record.finished_revision,
        "choice": None
        if state.choice is None
        else {"revision": state.choice.revision, "best": [_row(each) for each in state.choice.best]},
        "model_samples": record.model_samples,
        "best": [_row(each) for each in state.best],
        "best_since": state.best_since,
        "earlier_target": state.earlier_target,
    }
    return (json.dumps(fields, indent=2) + "\n").encode()


def decode_run(data: bytes) -> RunRecord:
    """Decode a record. Raises `CheckpointError` with a text that begins with the file's name, without its folder."""
    try:
        fields = json.loads(data)
    except (ValueError, RecursionError):
        raise CheckpointError(f"{RUN_FILE} is incomplete or damaged: it is not valid JSON") from None
    if not isinstance(fields, dict) or not isinstance(run_id := fields.get("run"), str) or not valid_name(run_id):
        raise CheckpointError(f"{RUN_FILE} is damaged: it names no run")
    target, finish, lost, kept, choice = (
        _object(fields, key) for key in ("target", "finish", "lost", "kept", "choice")
    )
    return RunRecord(
        run_id=RunId(run_id),
        state=RunState(
            generation=_count(fields, "generation", MAX_REVISION),
            begun_ms=_count(fields, "begun_ms"),
            target=Target(_count(target, "revision", MAX_REVISION), _count(target, "samples")),
            finish=_finish(finish) if finish else None,
            lost=LostProgress(_count(lost, "revision", MAX_REVISION), _count(lost, "samples"), _count(lost, "steps")),
            newest_checkpoint=NewestCheckpoint(_count(kept, "samples"), _count(kept, "steps"), _text(kept, "node")),
            dataset_size=_count(fields, "dataset_size"),
            buffers=Buffers(_count(fields, "buffers", max(Buffers))),
            choice=Choice(_count(choice, "revision", MAX_REVISION), _best(choice.get("best", []))) if choice else None,
            best=_best(fields.get("best", [])),
            best_since=_count(fields, "best_since"),
            earlier_target=_count(fields, "earlier_target"),
        ),
        samples=_count(fields, "samples"),
        steps=_count(fields, "steps"),
        script=_text(fields, "script"),
        finished_revision=None if fields.get("finished") is None else _count(fields, "finished", MAX_REVISION),
        model_samples=_count(fields, "model_samples"),
    )


def read_run(folder: Path) -> RunRecord | None:
    """Return the record in a folder; None if there is none. Raises `CheckpointError` naming the file."""
    path = folder / RUN_FILE
    with reading(path), contextlib.suppress(FileNotFoundError):  # a folder that no run has used yet
        return decode_run(read_small(path, MAX_RUN_BYTES))
    return None


def write_run(folder: Path, record: RunRecord) -> None:
    """Replace the record in a folder atomically. Raises `OSError`."""
    folder.mkdir(parents=True, exist_ok=True)
    with write_atomically(folder / RUN_FILE) as file:
        file.write(encode_run(record))


def _finish(fields: dict[str, Any]) -> Finish:
    return Finish(
        revision=_count(fields, "revision", MAX_REVISION),
        samples=_count(fields, "samples"),
        steps=_count(fields, "steps"),
        node=_text(fields, "node"),
        digest=_text(fields, "digest"),
    )


def _row(best: Best) -> list[Any]:
    return [best.score, best.samples, best.node, best.key]


def _best(rows: Any) -> tuple[Best, ...]:
    """Return the evaluations in a field, or raise `CheckpointError` if one is invalid."""
    try:
        found = [Best(float(score), int(samples), str(node), int(key)) for score, samples, node, key in rows]
    except (TypeError, ValueError, OverflowError):
        raise CheckpointError(f"{RUN_FILE} is damaged: its field 'best' is not a list of evaluations") from None
    for each in found:
        whole = 0 <= each.samples <= MAX_TOTAL and 0 <= each.key <= MAX_KEY
        if not (whole and math.isfinite(each.score) and valid_name(each.node)):
            raise CheckpointError(f"{RUN_FILE} is damaged: its field 'best' has an invalid evaluation")
    return best_of(found)


def _object(fields: dict[str, Any], key: str) -> dict[str, Any]:
    """Return a field that holds a JSON object; an empty one if the field is missing or null."""
    value = fields.get(key) or {}
    if not isinstance(value, dict):
        raise CheckpointError(f"{RUN_FILE} is damaged: its field {key!r} is not a JSON object")
    return value


def _count(fields: dict[str, Any], key: str, most: int = MAX_TOTAL) -> int:
    value = fields.get(key, 0)
    if type(value) is not int or not 0 <= value <= most:
        raise CheckpointError(f"{RUN_FILE} is damaged: its field {key!r} is not a whole number from 0 to {most}")
    return value


def _text(fields: dict[str, Any], key: str) -> str:
    value = fields.get(key, "")
    if not isinstance(value, str) or len(value) > MAX_DIGEST_LENGTH:
        raise CheckpointError(
            f"{RUN_FILE} is damaged: its field {key!r} is not a text of at most {MAX_DIGEST_LENGTH} characters"
        )
    return value

"""Store what a node knows about its run in `run.json`, in the node's output folder and in each checkpoint.

The file contains one JSON object. Unknown keys are ignored, and missing ones get their defaults.
"""

from __future__ import annotations

import contextlib
import json
from dataclasses import asdict, astuple, dataclass
from pathlib import Path
from typing import Any

from adpsgd_node.checkpoint.disk import read_small, reading
from adpsgd_node.checkpoint.json_fields import JsonFields
from adpsgd_node.checkpoint.models.stored_model import PRETRAINED_FILES
from adpsgd_node.core.assignment.order_seed import MAX_ORDER_SEED
from adpsgd_node.core.gain.signal import Mode
from adpsgd_node.core.loop.way import Cause
from adpsgd_node.core.run.best import MAX_KEY, Best, Choice, best_of
from adpsgd_node.core.run.epoch_spans import EpochSpan, longest_of
from adpsgd_node.core.run.run_state import (
    NOTHING_KNOWN,
    AskedTarget,
    Buffers,
    Finish,
    LostProgress,
    NewestCheckpoint,
    Plateau,
    RunState,
    Target,
)
from adpsgd_node.ids import RunId
from adpsgd_node.system.file_sync import write_atomically
from adpsgd_node.wire.limits import MAX_COUNT, MAX_REVISION

RUN_FILE = "run.json"

VERSION = 1
MAX_RUN_BYTES = 64 << 10
MAX_PATH = 4096
MAX_TEXT = 64
"""Longest other text: a SHA-256 in hexadecimal, or a name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunRecord:
    """What a node knows about its run, and about its own part in the run."""

    run_id: RunId
    state: RunState = NOTHING_KNOWN
    samples: int = 0
    """Samples of all nodes together when the record was written."""
    steps: int = 0
    extra: int = 0
    """The part of `samples` that the gain has not counted as progress."""
    script: str = ""
    """Digest of the script, with its arguments, that finished the run on this node; empty if unknown."""
    finished_revision: int | None = None
    """Revision of the run's target that this node has reached and written the model for; None if it has not."""
    model_samples: int = 0
    """Samples on which that model was trained: a file with fewer is from an earlier finish. 0 if unknown."""
    open_revision: int | None = None
    """Revision of the run's target if the scripts have ended before that target, and this node has not trained since;
    otherwise None."""
    asked: AskedTarget | None = None
    """The target that this node's options have asked for, by which its next start knows whether the user has changed
    them; None if unknown."""
    checkpoints: str = ""
    """The node's `--checkpoints`, as an absolute path; empty: they are in the output folder."""
    output: str = ""
    """The output folder to which `checkpoints` belongs, by which a copy of that folder is recognized; may be empty."""
    key_file: str = ""
    """Absolute path of the key with which this node has last trained the run; empty if it has none, or if unknown."""
    script_target: int = 0
    """The length of the script's loop in samples, which is the target unless `state` has one; 0 if unknown."""
    script_steps: int = 0
    """That length in steps; 0 if it was not given in steps."""
    script_is_due: bool = False
    """Whether the node has started a script that has trained, and has not ended well since."""
    stopped_early: bool = False
    """Whether the early stopping of a plain loop has finished the run, so that an edited script continues it."""
    pretrained_files: tuple[str, ...] = ()
    """The files that `from_pretrained` needs, and that lay beside the final model when this node finished the run."""

    @property
    def target_samples(self) -> int:
        """The samples at which this node would stop; 0 if the run has no target, or if that is not known."""
        return self.state.target.samples or self.script_target


def encode_run(record: RunRecord) -> bytes:
    """Encode a record as JSON, indented for human readers."""
    state = record.state
    fields: dict[str, Any] = {
        "version": VERSION,
        "run": record.run_id,
        "generation": state.generation,
        "begun_ms": state.begun_ms,
        "target": asdict(state.target),
        "finish": state.finish and asdict(state.finish),
        "lost": asdict(state.lost),
        "kept": asdict(state.newest_checkpoint),
        "buffers": state.buffers,
        "order_seed": state.order_seed,
        "samples": record.samples,
        "steps": record.steps,
        "dataset_size": state.dataset_size,
        "script": record.script,
        "finished": record.finished_revision,
        "choice": state.choice and {"revision": state.choice.revision, "best": list(map(astuple, state.choice.best))},
        "model_samples": record.model_samples,
        "best": list(map(astuple, state.best)),
        "best_since": state.best_since,
        "earlier_target": state.earlier_target,
        "target_steps": state.target_steps,
        "adascale": state.adascale,
        "divide": state.divide,
        "real_target": int(state.real_target),
        "plateau": state.plateau and asdict(state.plateau),
        "follows_counters": int(state.expects_reference),  # the key that releases have stored
        "reference_batch": state.reference_batch,
        "reference_rate": state.reference_rate,
        "reference_epoch_steps": state.reference_epoch_steps,
        "reference_steps": state.reference_steps,
        "reference_rows": state.reference_rows,
        "had": list(map(astuple, state.had)),
        "backward_only": state.backward_only,
        "left_open": record.open_revision,
        "asked": record.asked and {name: value or 0 for name, value in asdict(record.asked).items()},
        "checkpoints": record.checkpoints,
        "output": record.output,
        "key_file": record.key_file,
        "script_target": record.script_target,
        "script_steps": record.script_steps,
        "extra": record.extra,
        "script_is_due": int(record.script_is_due),
        "stopped_early": int(record.stopped_early),
        "pretrained_files": dict.fromkeys(record.pretrained_files, 1),
    }
    return (json.dumps(fields, indent=2) + "\n").encode()


def decode_run(data: bytes) -> RunRecord:
    """Decode a record. Raises `CheckpointError` with a text that begins with the file's name, without its folder."""
    read = JsonFields.parse(RUN_FILE, data)
    target, finish, lost, kept, choice = map(read.inner, ("target", "finish", "lost", "kept", "choice"))
    return RunRecord(
        run_id=RunId(read.name("run")),
        state=RunState(
            generation=read.count("generation", MAX_REVISION),
            begun_ms=read.count("begun_ms"),
            target=Target(_revision(target), target.count("samples")),
            finish=_finish(finish) if finish.values else None,
            lost=LostProgress(_revision(lost), lost.count("samples"), lost.count("steps"), lost.count("extra")),
            newest_checkpoint=NewestCheckpoint(kept.count("samples"), kept.count("steps"), kept.text("node", MAX_TEXT)),
            dataset_size=read.count("dataset_size"),
            buffers=Buffers(read.count("buffers", max(Buffers))),
            order_seed=read.count("order_seed", MAX_ORDER_SEED),
            choice=Choice(_revision(choice), _best(choice)) if choice.values else None,
            best=_best(read),
            had=_had(read),
            backward_only=Cause(read.count("backward_only", max(Cause))),
            best_since=read.count("best_since"),
            earlier_target=read.count("earlier_target"),
            target_steps=read.count("target_steps"),
            adascale=_mode(read, "adascale"),
            divide=_mode(read, "divide"),
            real_target=bool(read.count("real_target", 1)),
            plateau=_plateau(read.inner("plateau")),
            expects_reference=bool(read.count("follows_counters", 1)),
            reference_batch=read.count("reference_batch", MAX_COUNT),
            reference_rate=abs(read.number("reference_rate")),
            reference_epoch_steps=read.count("reference_epoch_steps", MAX_COUNT),
            reference_steps=read.count("reference_steps", MAX_COUNT),
            reference_rows=read.count("reference_rows", MAX_COUNT),
        ),
        samples=read.count("samples"),
        steps=read.count("steps"),
        script=read.text("script", MAX_TEXT),
        finished_revision=_revision_or_none(read, "finished"),
        model_samples=read.count("model_samples"),
        open_revision=_revision_or_none(read, "left_open"),
        asked=_asked(read.inner("asked")),
        checkpoints=read.text("checkpoints", MAX_PATH),
        output=read.text("output", MAX_PATH),
        key_file=read.text("key_file", MAX_PATH),
        script_target=read.count("script_target"),
        script_steps=read.count("script_steps"),
        extra=read.count("extra"),
        script_is_due=bool(read.count("script_is_due", 1)),
        stopped_early=bool(read.count("stopped_early", 1)),
        pretrained_files=tuple(name for name in PRETRAINED_FILES if read.inner("pretrained_files").count(name, 1)),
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


def _finish(read: JsonFields) -> Finish:
    node, digest = read.text("node", MAX_TEXT), read.text("digest", MAX_TEXT)
    return Finish(_revision(read), read.count("samples"), read.count("steps"), node, digest, read.count("extra"))


def _asked(read: JsonFields) -> AskedTarget | None:
    samples, epochs, steps = read.count("samples"), read.number("epochs"), read.count("steps")
    return AskedTarget(samples=samples or None, epochs=epochs or None, steps=steps or None) if read.values else None


def _plateau(read: JsonFields) -> Plateau | None:
    cuts, calls, bad, cooldown = (read.count(key, MAX_REVISION) for key in ("cuts", "calls", "bad", "cooldown"))
    best, rate = read.number("best"), abs(read.number("rate"))
    return Plateau(cuts, calls, bad, cooldown, best, rate, read.count("recent_cuts", MAX_COUNT)) if calls else None


def _had(read: JsonFields) -> tuple[EpochSpan, ...]:
    rows = read.rows("had", "first", "end", "node")
    return longest_of(EpochSpan(row.count("first"), row.count("end"), row.name("node")) for row in rows)


def _best(read: JsonFields) -> tuple[Best, ...]:
    return best_of(
        Best(row.number("score"), row.count("samples"), row.name("node"), row.count("key", MAX_KEY))
        for row in read.rows("best", "score", "samples", "node", "key")
    )


def _mode(read: JsonFields, key: str) -> Mode:
    """Read a mode. A record may also hold 2: the run began with the mode on, and a peer without it has suspended it."""
    return Mode.ON if read.count(key, 2) else Mode.OFF


def _revision(read: JsonFields) -> int:
    return read.count("revision", MAX_REVISION)


def _revision_or_none(read: JsonFields, key: str) -> int | None:
    return None if read.values.get(key) is None else read.count(key, MAX_REVISION)

"""Create a checkpoint from a finished model, to continue a stored run that has no last checkpoint."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from adpsgd_node.checkpoint.manifest import MODEL_FILE, Manifest
from adpsgd_node.checkpoint.model_file import DTYPES, FLOATS, StoredEntry, encode_header, float_tensors, read_header
from adpsgd_node.checkpoint.models.stored_model import files_of, read_metadata, written_path
from adpsgd_node.checkpoint.store import Checkpoint, Store
from adpsgd_node.core.joining.adoption import RunProgress
from adpsgd_node.core.run.progress import ProgressEntry
from adpsgd_node.errors import CheckpointError, TrainerError
from adpsgd_node.ids import NodeId, RunId, SchemaHash, valid_name
from adpsgd_node.model_buffer.layout import ELEMENT_BYTES
from adpsgd_node.wire.limits import MAX_COUNT, SCHEMA_BYTES

DTYPES_KEY = "dtypes"
"""Key of the metadata in which such a checkpoint keeps the dtype that each tensor had in the model, as JSON."""


@dataclass(frozen=True, slots=True)
class FinishedModel:
    """What the metadata of a model says about the run that wrote it."""

    path: Path
    """The model's file, or the index of its files."""
    run_id: RunId
    node: str
    schema: SchemaHash
    run_progress: RunProgress


def read_finished(path: Path) -> FinishedModel | None:
    """Return the metadata of a finished model; None if there is none, a part is missing, or no run has written it."""
    try:
        facts = read_metadata(path)
        run_id, node, schema = facts["run"], facts["node"], bytes.fromhex(facts["schema"])
        run_progress = RunProgress(samples=int(facts["samples"]), steps=int(facts["steps"]))
    # Another program's model file, which is not an error.
    except (TrainerError, AttributeError, KeyError, TypeError, ValueError):
        return None
    known = valid_name(run_id) and valid_name(node) and len(schema) == SCHEMA_BYTES
    if not known or not 0 <= run_progress.samples <= MAX_COUNT or not 0 <= run_progress.steps <= MAX_COUNT:
        return None
    return FinishedModel(written_path(path) or path, RunId(run_id), node, SchemaHash(schema), run_progress)


def checkpoint_from_model(model: FinishedModel, store: Store) -> Checkpoint:
    """Write a checkpoint with the tensors of a finished model. Raises `CheckpointError`, or `OSError`."""
    author = NodeId(model.node, 0)
    manifest = Manifest(
        run_id=model.run_id,
        node=author,
        schema=model.schema,
        step=model.run_progress.steps,
        samples=model.run_progress.samples,
        run_steps=model.run_progress.steps,
        run_samples=model.run_progress.samples,
        progress=(ProgressEntry(author, model.run_progress.steps, model.run_progress.samples),),
        members=(),
        reason="finish",
        written_at=datetime.now(UTC).isoformat(timespec="seconds"),
        trainer_absent="this checkpoint was made from a finished model, which has no optimizer state",
    )
    draft = store.draft()
    try:
        draft.add(draft.write(MODEL_FILE, _parts(model.path)))
        return draft.commit(manifest)
    except BaseException:
        draft.discard()
        raise


def _parts(path: Path) -> Iterator[bytes | memoryview]:
    """Yield a model file with the floating-point tensors of `path` as fp32, the dtype of checkpoints, one by one."""
    files = files_of(path)
    stored = {
        name: entry
        for file in files
        for name, entry in read_header(file)[0].items()
        if name != "__metadata__" and entry["dtype"] in FLOATS
    }
    entries = [
        StoredEntry(name, "float32", tuple(entry["shape"]), ELEMENT_BYTES * math.prod(entry["shape"]))
        for name, entry in stored.items()
    ]
    dtypes = json.dumps({name: DTYPES[entry["dtype"]] for name, entry in stored.items()})
    yield encode_header(entries, {**read_metadata(path), DTYPES_KEY: dtypes})
    try:
        yield from (values.tobytes() for file in files for _, values in float_tensors(file))
    except (TrainerError, ValueError) as error:
        raise CheckpointError(str(error)) from None

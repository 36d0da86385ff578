"""Write the model of a checkpoint as a model file, without a node, a script or torch.

A checkpoint's own `model.safetensors` has only the exchanged tensors, all as fp32. The file written here is the whole
model, as at the end of a run: with frozen tensors, and each tensor in its own dtype.
"""

from __future__ import annotations

from pathlib import Path

from adpsgd_node.checkpoint.extra_files import MAX_SPEC_BYTES, SPEC_FILE, decode_specs
from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.model_file import float_tensors, model_metadata, read_header
from adpsgd_node.checkpoint.models.frozen_file import MAX_REST_FILE_BYTES, REST_FILE, FrozenTensors, verify_frozen
from adpsgd_node.checkpoint.models.model_draft import WholeModel
from adpsgd_node.checkpoint.store import Checkpoint
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.model_buffer import Layout

_CHUNK_BYTES = 1 << 24
"""A layout needs a size for its chunks, but the tensors are written one by one."""


def export_checkpoint(checkpoint: Checkpoint, path: Path) -> tuple[Path, tuple[str, ...]]:
    """Write a checkpoint's model, completely or not at all. Returns its path, and the names of tensors that it lacks.

    Raises `CheckpointError` if the checkpoint is damaged, or `OSError`.
    """
    manifest = checkpoint.manifest
    checkpoint.verify_file(MODEL_FILE)
    specs = checkpoint.decode_extra(SPEC_FILE, MAX_SPEC_BYTES, decode_specs) or _stored_specs(checkpoint.model)
    rest = checkpoint.decode_extra(REST_FILE, MAX_REST_FILE_BYTES, FrozenTensors.decode)
    rest = (rest or FrozenTensors.all_exchanged(specs)).with_run_steps(manifest.run_steps)
    verify_frozen(checkpoint.path / name for name in rest.files)
    layout, node = Layout.build(specs, _CHUNK_BYTES), manifest.node.name
    starts = {placement.spec.name: placement.start for placement in layout.placements}
    facts = model_metadata(manifest.run_id, manifest.schema, node, manifest.run_steps, manifest.run_samples, nodes=node)
    whole = WholeModel(path, layout, rest, checkpoint.path, facts)
    try:
        for name, values in float_tensors(checkpoint.model):
            whole.put(starts[name], values.reshape(-1))
        return whole.commit(), whole.missing
    except BaseException:
        whole.abandon()
        raise


def _stored_specs(model: Path) -> tuple[TensorSpec, ...]:
    """Return the tensors of a checkpoint that does not list them."""
    entries = {name: entry for name, entry in read_header(model)[0].items() if name != "__metadata__"}
    return tuple(
        TensorSpec(name, tuple(entry["shape"]), "float32", Segment.PARAMETERS) for name, entry in entries.items()
    )

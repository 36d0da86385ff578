"""Read a checkpoint into a model that averages parameters which were frozen when the checkpoint was written.

That is the case after the user has added `--thaw`. Such a checkpoint has another schema, but it has all values: those
of the further parameters are in its files of frozen tensors.
"""

from __future__ import annotations

from adpsgd_node.checkpoint.model_file import float_tensors
from adpsgd_node.checkpoint.models.frozen_file import MAX_REST_FILE_BYTES, REST_FILE, FrozenTensors, intact_frozen
from adpsgd_node.checkpoint.store import Checkpoint
from adpsgd_node.core.tensor import FLOAT_DTYPES
from adpsgd_node.errors import CheckpointError, TrainerError
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.model_buffer.layout import Layout, Placement, Segment, schema_of


def thawed_since(checkpoint: Checkpoint, layout: Layout) -> list[Placement]:
    """Return the parameters of `layout` that are frozen in a checkpoint; none if the models differ in anything else.

    Raises `CheckpointError` if the checkpoint's description of its model is damaged.
    """
    rest = checkpoint.decode_extra(REST_FILE, MAX_REST_FILE_BYTES, FrozenTensors.decode)
    floats = () if rest is None else (each for each in rest.tensors if each.dtype in FLOAT_DTYPES)
    # The dtype may differ, as the values are read as fp32.
    frozen = {(each.name, each.shape, Segment.PARAMETERS) for each in floats if not each.exchanged}
    thawed = {one.spec for one in layout.placements if (one.spec.name, one.spec.shape, one.spec.segment) in frozen}
    if schema_of(one.spec for one in layout.placements if one.spec not in thawed) != checkpoint.manifest.schema:
        return []
    return [one for one in layout.placements if one.spec in thawed]


def load_thawed(checkpoint: Checkpoint, thawed: list[Placement], live: Vector) -> list[str]:
    """Read these parameters from a checkpoint's frozen tensors into `live`; return the names of those that it lacks.

    Raises `CheckpointError` if a file cannot be read.
    """
    rest = checkpoint.decode_extra(REST_FILE, MAX_REST_FILE_BYTES, FrozenTensors.decode)
    paths = [checkpoint.path / name for name in (() if rest is None else rest.files)]
    places, loaded = {one.spec.name: one for one in thawed}, set[str]()
    for path in intact_frozen([path for path in paths if path.exists()])[0]:
        try:
            for name, values in float_tensors(path):
                if (place := places.get(name)) is not None and values.shape == place.spec.shape:
                    live[place.start : place.stop] = values.reshape(-1)
                    loaded.add(name)
        except (OSError, TrainerError, ValueError) as error:
            raise CheckpointError(f"cannot read the frozen parameters in {path}: {error}") from None
    return [name for name in places if name not in loaded]

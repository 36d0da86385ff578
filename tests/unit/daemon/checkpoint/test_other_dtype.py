"""A checkpoint of a script that had other dtypes is converted, or refused with both dtypes named."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from adpsgd_node.checkpoint.model_file import model_metadata
from adpsgd_node.checkpoint.models.from_model import checkpoint_from_model, read_finished
from adpsgd_node.checkpoint.models.frozen_file import FrozenTensors, WholeTensor
from adpsgd_node.checkpoint.models.model_draft import WholeModel
from adpsgd_node.checkpoint.models.thawed import thawed_since
from adpsgd_node.checkpoint.store import Store
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.checkpoint.restore import Restorer
from adpsgd_node.errors import SchemaMismatchError
from adpsgd_node.model_buffer import Layout
from support.checkpoints import RUN

HEAD = TensorSpec("head", (4,), "bfloat16", Segment.PARAMETERS)
LAYOUT = Layout.build([HEAD], 128)


def test_a_checkpoint_from_a_model_that_was_trained_in_another_dtype_names_both(tmp_path: Path) -> None:
    path, metadata = tmp_path / "model.safetensors", model_metadata(RUN, LAYOUT.schema, "n0", 30, 960)
    WholeModel(path, LAYOUT, FrozenTensors.all_exchanged([HEAD]), tmp_path, metadata).commit()
    store = Store(tmp_path / "checkpoints", keep=1)
    store.open()
    checkpoint_from_model(read_finished(path), store)
    restorer = Restorer(store, RUN)
    restorer.open()
    store.close()
    restorer.check_model(LAYOUT)
    with pytest.raises(SchemaMismatchError, match="head is bfloat16 in the checkpoint, float16 in the script"):
        restorer.check_model(Layout.build([replace(HEAD, dtype="float16")], 128))


@pytest.mark.parametrize(("stored", "thawed"), [("bfloat16", ["base"]), ("uint8", [])])
def test_a_base_that_was_frozen_in_another_dtype_can_be_thawed(stored: str, thawed: list[str]) -> None:
    rest = FrozenTensors(tensors=(WholeTensor("base", stored, (3,)), WholeTensor("head", "bfloat16", (4,), "head")))
    checkpoint = SimpleNamespace(decode_extra=lambda *_: rest, manifest=SimpleNamespace(schema=LAYOUT.schema))
    layout = Layout.build([TensorSpec("base", (3,), "float16", Segment.PARAMETERS), HEAD], 128)
    assert [one.spec.name for one in thawed_since(checkpoint, layout)] == thawed

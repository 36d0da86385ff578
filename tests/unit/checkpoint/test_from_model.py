"""A finished model becomes a checkpoint, whether it is one file or several."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from adpsgd_node.checkpoint.from_model import checkpoint_from_model, read_finished
from adpsgd_node.checkpoint.frozen_file import FrozenTensors
from adpsgd_node.checkpoint.model_buffer_file import load_model
from adpsgd_node.checkpoint.model_draft import WholeModel
from adpsgd_node.checkpoint.model_file import model_metadata
from adpsgd_node.checkpoint.store import Store
from adpsgd_node.checkpoint.stored_model import files_of, written_path
from support.checkpoints import LAYOUT, RUN, model_buffer_of


def write(path: Path, max_shard_bytes: int) -> None:
    rest = FrozenTensors.all_exchanged([placement.spec for placement in LAYOUT.placements])
    metadata = model_metadata(run=RUN, schema=LAYOUT.schema, node="n0", steps=30, samples=960, consensus_distance="0")
    model = WholeModel(path, LAYOUT, rest, path.parent, metadata, max_shard_bytes)
    model.put(0, model_buffer_of(2.0).live)
    model.commit()


@pytest.mark.parametrize("max_shard_bytes", [0, 8])
def test_a_checkpoint_is_made_from_a_finished_model(tmp_path: Path, max_shard_bytes: int) -> None:
    path = tmp_path / "model.safetensors"
    write(path, max_shard_bytes)
    model = read_finished(path)
    assert model is not None
    assert (model.path, model.run_id, model.run_progress.samples) == (written_path(path), RUN, 960)
    store = Store(tmp_path / "checkpoints", keep=1)
    store.open()
    checkpoint = checkpoint_from_model(model, store)
    live = np.zeros(LAYOUT.elements, np.float32)
    load_model(checkpoint.model, LAYOUT, live)
    assert live[0] == 2.0
    store.close()


def test_a_model_without_one_of_its_files_is_not_finished(tmp_path: Path) -> None:
    path = tmp_path / "model.safetensors"
    write(path, 8)
    files_of(path)[0].unlink()
    assert read_finished(path) is None

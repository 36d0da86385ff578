"""A whole model, in one file or several, reserves its room on the disk, and can become a checkpoint."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from adpsgd_node.checkpoint.model_file import model_metadata
from adpsgd_node.checkpoint.models.from_model import checkpoint_from_model, read_finished
from adpsgd_node.checkpoint.models.frozen_file import FrozenTensors
from adpsgd_node.checkpoint.models.model_buffer_file import load_model
from adpsgd_node.checkpoint.models.model_draft import WholeModel
from adpsgd_node.checkpoint.models.stored_model import files_of, read_tensors, written_path
from adpsgd_node.checkpoint.store import Store
from support.checkpoints import LAYOUT, RUN, model_buffer_of

REST = FrozenTensors.all_exchanged([placement.spec for placement in LAYOUT.placements])


def write(path: Path, max_shard_bytes: int = 0) -> None:
    """Write a model in parts that cross its tensors, and check what can be read of it."""
    metadata = model_metadata(run=RUN, schema=LAYOUT.schema, node="n0", steps=30, samples=960, consensus_distance="0")
    model, live = WholeModel(path, LAYOUT, REST, path.parent, metadata, max_shard_bytes), model_buffer_of(2.0).live
    for start in range(0, len(live), 7):
        model.put(start, live[start : start + 7])
    assert model.commit() == written_path(path)
    assert (len(files_of(path)) > 1) == bool(max_shard_bytes)
    assert {name: value.ravel().tolist() for name, value in read_tensors(path).items()} == {
        each.spec.name: live[each.start : each.stop].tolist() for each in LAYOUT.placements
    }


@pytest.mark.parametrize("code", [errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSPC])
def test_a_disk_that_cannot_reserve_room_takes_the_model_and_a_full_one_does_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    monkeypatch.setattr(os, "posix_fallocate", Mock(side_effect=OSError(code, os.strerror(code))))
    if code == errno.ENOSPC:
        with pytest.raises(OSError, match="No space left"):
            WholeModel(tmp_path / "model.safetensors", LAYOUT, REST, tmp_path, {})
        assert list(tmp_path.iterdir()) == []
    else:
        write(tmp_path / "model.safetensors")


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
    files_of(path)[0].unlink()
    assert read_finished(path) is None, "without one of its files, it is not finished"

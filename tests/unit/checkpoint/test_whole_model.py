"""A model file reserves its place where the disk can, and says at once when there is no room."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import numpy as np
import pytest

from adpsgd_node.checkpoint.frozen_file import FrozenTensors
from adpsgd_node.checkpoint.model_draft import WholeModel
from adpsgd_node.checkpoint.stored_model import files_of, read_tensors, written_path
from support.checkpoints import LAYOUT, model_buffer_of


@pytest.mark.parametrize(("code", "written"), [(errno.EINVAL, True), (errno.EOPNOTSUPP, True), (errno.ENOSPC, False)])
def test_a_disk_that_cannot_reserve_room_takes_the_model_and_a_full_one_does_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, written: bool
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "posix_fallocate", refuse)
    path, rest = (
        tmp_path / "model.safetensors",
        FrozenTensors.all_exchanged([placement.spec for placement in LAYOUT.placements]),
    )
    if not written:
        with pytest.raises(OSError, match="No space left"):
            WholeModel(path, LAYOUT, rest, tmp_path, {})
        assert list(tmp_path.iterdir()) == []
        return
    model = WholeModel(path, LAYOUT, rest, tmp_path, {})
    live = model_buffer_of(1.0).live
    model.put(0, live)
    model.commit()
    (first, *_) = LAYOUT.placements
    assert np.array_equal(read_tensors(path)[first.spec.name].ravel(), live[first.start : first.stop])


def test_a_model_in_several_files_has_the_same_tensors(tmp_path: Path) -> None:
    rest = FrozenTensors.all_exchanged([placement.spec for placement in LAYOUT.placements])
    live = model_buffer_of(1.0).live
    live[:] = np.arange(len(live))
    models = []
    for name, max_shard_bytes in (("one", 0), ("several", 8)):
        path = tmp_path / name / "model.safetensors"
        model = WholeModel(path, LAYOUT, rest, tmp_path, {"run": "r"}, max_shard_bytes)
        for start in range(0, len(live), 7):
            model.put(start, live[start : start + 7])
        assert model.commit() == written_path(path)
        assert (len(files_of(path)) > 1) == bool(max_shard_bytes)
        models.append(read_tensors(path))
    one, several = models
    assert one.keys() == several.keys()
    assert all(np.array_equal(value, several[name]) for name, value in one.items())

"""A node keeps the models that its script still holds, up to a limit, and always the best one."""

import os
import shutil

import numpy as np
import pytest
import torch

from adpsgd_node.checkpoint.models.kept_file import models_in, name_of, read_changed, read_vector
from adpsgd_node.core.agreement.message import MAX_KEPT, KeptModel, round_at
from adpsgd_node.errors import CheckpointError
from adpsgd_node.trainer.agreement.kept_models import FIRST, RECORD_FILE, KeptModels


def model_at(position, **kind):
    return KeptModel(round_at(position, **kind), position)


def take(kept, position, site="save", path=None, **kind):
    model = model_at(position, **kind)
    kept.keep(model, site, lambda: np.full(3, position, np.float32))
    if path is not None:
        torch.save(torch.zeros(position), path)
    kept.note_files([str(path)] if path else [], [model])


def stored(kept):
    kept.await_files()
    return [model.steps for model in models_in(kept.folder)]


@pytest.fixture
def kept(tmp_path):
    return KeptModels(tmp_path / "kept", lambda: [str(tmp_path / "best.pt")])


def test_a_copy_in_memory_is_held_until_its_line_takes_another(kept):
    take(kept, 1, "best"), take(kept, 2, "last"), take(kept, 3, "last")
    assert stored(kept) == [1, 3]
    assert read_vector(kept.folder / name_of(model_at(1)), 3).tolist() == [1, 1, 1]


def test_a_file_holds_its_model_after_a_rename_and_not_after_its_removal(kept, tmp_path):
    take(kept, 1, path=tmp_path / "new.pt")
    (tmp_path / "new.pt").rename(tmp_path / "first.pt")
    kept.note_files([str(tmp_path / "first.pt")], [])
    take(kept, 2, path=tmp_path / "new.pt")
    assert stored(kept) == [1, 2]
    (tmp_path / "first.pt").unlink()
    take(kept, 3, path=tmp_path / "new.pt")
    assert stored(kept) == [3]


def test_the_best_model_outlasts_the_limit(kept, tmp_path):
    take(kept, 1, path=tmp_path / "best.pt")
    for position in range(2, 12):
        take(kept, position, path=tmp_path / f"{position}.pt")
    assert stored(kept) == [1, *range(13 - MAX_KEPT, 12)]


def test_the_first_validated_model_outlasts_the_limit(kept, tmp_path):
    take(kept, 1, FIRST)
    take(kept, 2, path=tmp_path / "best.pt")
    for position in range(3, 12):
        take(kept, position, path=tmp_path / f"{position}.pt")
    assert stored(kept) == [1, 2, *range(14 - MAX_KEPT, 12)]
    assert (kept.has_first(of_average=False), kept.has_first(of_average=True)) == (True, False)


def test_files_of_equal_size_and_time_hold_their_own_models(kept, tmp_path):
    for position in (1, 2):
        path = tmp_path / f"{position}.pt"
        kept.keep(model_at(position), "save", lambda: np.zeros(3, np.float32))
        torch.save(torch.full([3], position), path)
        os.utime(path, (100, 100))
        kept.note_files([str(path)], [model_at(position)])
    take(kept, 3)
    assert stored(kept) == [1, 2, 3]


def test_a_copy_that_keeps_the_time_holds_the_model_of_its_original(kept, tmp_path):
    take(kept, 1, path=tmp_path / "1.pt"), take(kept, 2)
    shutil.copy2(tmp_path / "1.pt", tmp_path / "best.pt")
    kept.note_files([str(tmp_path / "best.pt")], [model_at(2)])
    (tmp_path / "1.pt").unlink()
    take(kept, 3)
    assert stored(kept) == [1, 3]


def test_a_model_and_its_average_are_kept_side_by_side(kept):
    take(kept, 1), take(kept, 1, earlier=1, of_average=True)
    assert stored(kept) == [1, 1]


@pytest.mark.parametrize("record", [None, "", "[]", '{"format": 1, "models": [[4, 1, 0, 0]]}'])
def test_a_restart_finds_the_models_also_without_a_sound_record(kept, record):
    take(kept, 1, "best")
    kept.await_files()
    if record is not None:
        (kept.folder / RECORD_FILE).write_text(record)
    restarted = KeptModels(kept.folder, list)
    take(restarted, 2, "last")
    assert stored(restarted) == [1, 2]


@pytest.mark.parametrize("values", [np.zeros(4, np.float32), np.zeros(3), np.array([None] * 3)], ids=str)
def test_a_file_of_another_size_or_type_is_refused(tmp_path, values):
    np.save(tmp_path / "fetched.npy", values)
    with pytest.raises(CheckpointError, match=r"fetched\.npy"):
        read_vector(tmp_path / "fetched.npy", 3)


def test_a_kept_model_has_its_changed_tensors_after_its_vector(tmp_path) -> None:
    kept = KeptModels(tmp_path, tuple)
    kept.keep(model_at(1), "save", lambda: np.ones(3, np.float32), lambda: b"tensors")
    kept.await_files()
    path = tmp_path / name_of(model_at(1))
    assert (read_vector(path, 3).tolist(), read_changed(path)) == ([1, 1, 1], b"tensors")

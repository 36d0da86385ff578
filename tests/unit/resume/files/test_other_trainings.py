"""Each training gets its own version of a model that all save under one name."""

from __future__ import annotations

from pathlib import Path

import pytest

from adpsgd_node.resume.files.other_trainings import OtherTrainings
from adpsgd_node.resume.files.written_files import WrittenFiles, files_of_training


class Folds:
    def __init__(self, folder: Path) -> None:
        self.best, self.problems = folder / "best.pt", []
        self.folders = [folder / f"training-{number}" for number in range(3)]

    def save(self, number: int) -> None:
        OtherTrainings(self.folders[number], self.folders, self.problems).before_overwriting(str(self.best))
        WrittenFiles(self.folders[number]).add(str(self.best), in_training=True)
        self.best.write_text(f"fold {number}")

    def join(self, number: int) -> str | None:
        others = OtherTrainings(self.folders[number], self.folders, self.problems)
        for path in others.to_swap(files_of_training(self.folders[number])):
            others.swap(path)
        assert not self.problems
        return self.best.read_text() if self.best.exists() else None


@pytest.mark.parametrize("order", [(0, 1, 2), (2,), (1, 2), (0, 0, 1, 0, 1, 2)])
def test_a_restarted_script_finds_each_folds_model(tmp_path: Path, order: tuple[int, ...]) -> None:
    folds = Folds(tmp_path)
    for number in range(3):
        folds.save(number)
    assert [folds.join(number) for number in order] == [f"fold {number}" for number in order]
    assert len(list(tmp_path.rglob("*.pt"))) == 3


def test_a_fold_whose_model_the_script_has_removed_gets_no_other(tmp_path: Path) -> None:
    folds = Folds(tmp_path)
    folds.save(0)
    folds.best.unlink()
    folds.save(1)
    assert [folds.join(0), folds.join(1)] == [None, "fold 1"]

"""The judge finds what it is there for: a harness that sees nothing would pass everything."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from lifecycle.ledger import Ledger
from support.stored_tensors import StoredTensor, write_model


def write(path: Path, behind: float, claimed: float | None = None, width: int = 4) -> None:
    """Write a model with so many steps behind it, whatever it says of itself."""
    values = np.full(width, behind, np.float32).view(np.uint8)
    steps = behind if claimed is None else claimed
    write_model(path, [StoredTensor("steps", "float32", (width,), values)], {"steps": f"{steps:.0f}"})


def kinds(ledger: Ledger, folder: Path) -> list[str]:
    return [finding.kind for finding in ledger.compare("a", folder)]


def test_a_model_that_was_not_trained_as_it_says_is_faked(tmp_path: Path) -> None:
    write(tmp_path / "model.safetensors", behind=0, claimed=50)
    assert kinds(Ledger(), tmp_path) == ["faked"]


def test_a_model_replaced_by_one_with_fewer_steps_is_found_and_one_with_more_is_fine(tmp_path: Path) -> None:
    ledger = Ledger()
    for behind, expected in ((50, []), (100, []), (50, ["model replaced"])):
        write(tmp_path / "model.safetensors", behind)
        assert kinds(ledger, tmp_path) == expected


def test_the_best_checkpoint_of_a_model_must_stay_whatever_comes_of_another_model(tmp_path: Path) -> None:
    ledger = Ledger()
    first, second = (tmp_path / "checkpoints" / name / "model.safetensors" for name in ("000001", "000002"))
    write(first, behind=50)
    write(second, behind=60, width=6)
    assert kinds(ledger, tmp_path) == []
    first.unlink()
    assert kinds(ledger, tmp_path) == ["checkpoint lost"]

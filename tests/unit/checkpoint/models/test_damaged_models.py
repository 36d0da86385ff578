"""A damaged model file gets another name, and a sound one keeps its own, whichever program has written it."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.model_file import model_metadata
from adpsgd_node.checkpoint.models.damaged_models import set_damaged_aside, sound_pretrained_files
from adpsgd_node.checkpoint.models.from_model import read_finished
from support.stored_tensors import StoredTensor, write_model

WEIGHTS = np.ones(1000, np.float32)
METADATA = model_metadata(run="r", schema=bytes(32), node="a", steps=1, samples=8)


def write(path: Path) -> bytes:
    write_model(path, [StoredTensor("w", "float32", WEIGHTS.shape, WEIGHTS.view(np.uint8))], METADATA)
    return path.read_bytes()


@pytest.mark.parametrize("name", [MODEL_FILE, "best.safetensors", "best-of-peer.safetensors"])
def test_zeros_among_the_tensors_are_found_and_the_file_is_kept(tmp_path: Path, name: str) -> None:
    whole = write(tmp_path / name)
    assert set_damaged_aside(tmp_path, ()) == []
    (tmp_path / name).write_bytes(damaged := whole[:-2000] + bytes(512) + whole[-1488:])
    assert set_damaged_aside(tmp_path, ()) == [tmp_path / name]
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {f"{name}.damaged": damaged}


@pytest.mark.parametrize("change", [-1, 1])
def test_a_file_without_a_checksum_is_judged_by_its_length(tmp_path: Path, change: int) -> None:
    save_file({"w": WEIGHTS}, path := tmp_path / MODEL_FILE, METADATA)
    assert read_finished(path) is not None
    assert set_damaged_aside(tmp_path, ()) == []
    with path.open("r+b") as file:
        file.truncate(path.stat().st_size + change)
    assert read_finished(path) is None
    assert set_damaged_aside(tmp_path, ()) == [path]


def test_a_configuration_counts_only_if_it_belongs_to_the_model(tmp_path: Path) -> None:
    (config := tmp_path / "config.json").write_text('{"rate": 0.1}')
    assert sound_pretrained_files(tmp_path) == ()
    config.write_text('{"transformers_version": "5.0"}')
    assert sound_pretrained_files(tmp_path) == ("config.json",)
    config.write_text("")
    assert set_damaged_aside(tmp_path, ()) == []
    assert set_damaged_aside(tmp_path, ["config.json"]) == [config]

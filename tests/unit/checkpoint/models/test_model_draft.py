"""A model in several files is whole at any time: the new one or the one before, never a mixture."""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file, save_file

from adpsgd_node.checkpoint.model_file import StoredEntry
from adpsgd_node.checkpoint.models.model_draft import sync_model, write_tensors
from adpsgd_node.checkpoint.models.stored_model import (
    SET_KEY,
    files_of,
    path_without_overwrite,
    read_metadata,
    read_tensors,
    written_path,
)
from adpsgd_node.errors import TrainerError
from support.checkpoints import Crash

LIMIT = 100
SIZES = (15, 10, 10, 26, 1, 25)
"""Elements of the tensors: 60, 40, 40, 104, 4 and 100 bytes."""
INDEX = "model.safetensors.index.json"
THREE = [f"model-0000{number}-of-00004.safetensors" for number in range(1, 5)]


def write(path: Path, value: float = 1.0, limit: int = LIMIT, sizes: Sequence[int] = SIZES, samples: int = 10) -> Path:
    """Write a model whose elements all have this value."""
    entries = [StoredEntry(f"t{number}", "float32", (size,), 4 * size) for number, size in enumerate(sizes)]
    content = np.full(sum(sizes), value, np.float32).tobytes()
    parts = (memoryview(content[at : at + 50]) for at in range(0, len(content), 50))
    metadata = {"format": "pt", "run": "r", "samples": str(samples)}
    return write_tensors(path, entries, parts, metadata, limit)


def names(folder: Path) -> list[str]:
    return sorted(entry.name for entry in folder.iterdir())


def value_by_index(folder: Path) -> set[float]:
    """Load the model as `from_pretrained` does: the single file if there is one, else the files of the index."""
    if (folder / "model.safetensors").exists():
        files = {"model.safetensors"}
    else:
        files = set(json.loads((folder / INDEX).read_text())["weight_map"].values())
    tensors = {name: value for file in files for name, value in load_file(folder / file).items()}
    assert len(tensors) == len(SIZES)
    return {float(value) for tensor in tensors.values() for value in tensor}


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "model.safetensors"


@pytest.mark.parametrize(
    "sizes", [SIZES, (25, 25), (25, 1), (24, 1, 1), (26,), (26, 26), (1, 26), (1, 26, 1), (5, 26, 20, 1), (1, 0, 25)]
)
def test_the_files_are_those_of_huggingface_hub(path: Path, sizes: tuple[int, ...]) -> None:
    write(path, sizes=sizes)
    expected = pytest.importorskip("huggingface_hub").split_torch_state_dict_into_shards(
        {f"t{number}": torch.ones(size) for number, size in enumerate(sizes)}, max_shard_size=LIMIT
    )
    if expected.is_sharded:
        index = json.loads((path.parent / INDEX).read_text())
        assert index["weight_map"] == expected.tensor_to_filename
        assert index["metadata"]["total_size"] == 4 * sum(sizes)
        assert names(path.parent) == sorted([INDEX, *expected.filename_to_tensors])
    else:
        assert names(path.parent) == [path.name]
    assert {name: value.size for name, value in read_tensors(path).items()} == {
        f"t{number}": size for number, size in enumerate(sizes)
    }


def test_a_model_in_several_files_is_read_by_either_path(path: Path) -> None:
    written = write(path, samples=30)
    assert written == written_path(path) == path.with_name(INDEX)
    assert [file.name for file in files_of(path)] == THREE
    for each in (path, written):
        metadata = read_metadata(each)
        assert (metadata["run"], metadata["samples"]) == ("r", "30")
        assert all(np.all(value == 1.0) for value in read_tensors(each).values())
    assert path_without_overwrite(path, 30) == path
    assert path_without_overwrite(path, 29) == path.with_name("model-29-samples.safetensors")


def test_a_missing_file_is_named(path: Path) -> None:
    write(path)
    path.with_name(THREE[1]).unlink()
    for read in (read_metadata, read_tensors):
        with pytest.raises(TrainerError, match=rf"{THREE[1]} is missing.*{INDEX}"):
            read(path)


def test_a_file_of_another_model_is_named(path: Path, tmp_path: Path) -> None:
    other = tmp_path / "other"
    write(path)
    write(other / path.name, 2.0)
    shutil.copy(other / THREE[2], path.with_name(THREE[2]))
    with pytest.raises(TrainerError, match=rf"{THREE[2]} is a part of another model than {INDEX}"):
        read_tensors(path)


@pytest.mark.parametrize("content", ["", "[]", "{}", '{"weight_map": {}}', '{"weight_map": {"t": "../model"}}'])
def test_a_damaged_index_is_refused(path: Path, content: str) -> None:
    path.with_name(INDEX).write_text(content)
    with pytest.raises(TrainerError, match=f"{INDEX} is damaged"):
        read_metadata(path)


def test_files_of_other_programs_stay(path: Path) -> None:
    foreign = "model-00001-of-00009.safetensors"
    save_file({"t": np.ones(2, np.float32)}, path.with_name(foreign))
    path.with_name(INDEX).write_text(json.dumps({"metadata": {}, "weight_map": {"t": foreign}}))
    write(path, limit=0)
    assert names(path.parent) == [foreign, path.name, INDEX]
    assert written_path(path) == path
    assert SET_KEY not in read_metadata(path)


@pytest.mark.parametrize("limit", [0, LIMIT])
def test_files_that_a_killed_writer_left_an_hour_ago_are_removed(path: Path, limit: int) -> None:
    killed, running = "2" * 16, "1" * 16
    left = [f".{name}.{killed}.tmp" for name in (path.name, THREE[1], INDEX)]
    written = [f".{name}.{running}.tmp" for name in THREE]  # one after the other
    others = [".model.pt.tmp", f".model.avg.safetensors.{killed}.tmp", f".other.safetensors.{killed}.tmp"]
    for name in (*left, *written, *others):
        (path.parent / name).write_text("half")
        if name != written[2]:
            os.utime(path.parent / name, (1e9, 1e9))
    write(path, limit=limit)
    assert [name for name in names(path.parent) if name.endswith(".tmp")] == sorted(written + others)


def test_what_killed_exports_left_is_removed_too(tmp_path: Path) -> None:
    left = tmp_path / f".export-2000-samples.safetensors.{'2' * 16}.tmp"
    left.write_text("half")
    os.utime(left, (1e9, 1e9))
    write(tmp_path / "export-30000-samples.safetensors", limit=0)
    assert names(tmp_path) == ["export-30000-samples.safetensors"]


def test_a_disk_without_hard_links_takes_a_new_model_too(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(path, 1.0)
    monkeypatch.setattr(os, "link", Mock(side_effect=PermissionError(1, "Operation not permitted")))
    write(path, 2.0)
    assert value_by_index(path.parent) == {2.0}
    assert len(names(path.parent)) == 5
    write(path, 3.0)
    assert value_by_index(path.parent) == {3.0}
    assert names(path.parent) == [*THREE, INDEX]


@pytest.mark.parametrize("limit", [0, LIMIT])
def test_a_full_disk_leaves_the_earlier_model(path: Path, monkeypatch: pytest.MonkeyPatch, limit: int) -> None:
    write(path, 1.0, limit)
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(28, "No space left on device")))
    with pytest.raises(TrainerError, match=r"model\.safetensors: No space left.*--output"):
        write(path, 2.0, limit)
    assert value_by_index(path.parent) == {1.0}
    assert names(path.parent) == ([*THREE, INDEX] if limit else [path.name])


def test_too_few_bytes_are_an_error(path: Path) -> None:
    with pytest.raises(TrainerError, match="ends within tensor 'b'"):
        write_tensors(path, [StoredEntry(name, "uint8", (2,), 2) for name in "ab"], [memoryview(b"abc")], {})
    assert names(path.parent) == []


@pytest.mark.parametrize(("before", "after"), [(0, LIMIT), (LIMIT, 0), (LIMIT, LIMIT), (LIMIT, 150), (150, LIMIT)])
def test_a_kill_between_any_two_operations_leaves_one_model_or_the_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, before: int, after: int
) -> None:
    done: list[str] = []
    crash_at: int | None = None

    def watched(name: str) -> Callable[..., Any]:
        work = getattr(os, name)

        def run(*arguments: Any, **options: Any) -> Any:
            done.append(name)
            if crash_at is not None and len(done) > crash_at:
                raise Crash(name)
            return work(*arguments, **options)

        return run

    def attempt(folder: Path) -> Path:
        path = folder / "model.safetensors"
        write(path, 1.0, before)
        done.clear()
        with monkeypatch.context() as patch:
            for name in ("fsync", "replace", "link", "unlink"):
                patch.setattr(os, name, watched(name))
            write(path, 2.0, after)
        return path

    path = attempt(tmp_path / "whole")
    assert value_by_index(path.parent) == {2.0}
    assert names(path.parent) == sorted({written_path(path).name, *(file.name for file in files_of(path))})
    assert all(re.fullmatch(r"model(-\d{5}-of-\d{5})?\.safetensors", file.name) for file in files_of(path))
    operations = list(done)
    seen = []
    for crash_at in range(len(operations)):
        folder = tmp_path / str(crash_at)
        with pytest.raises(Crash):
            attempt(folder)
        (value,) = value_by_index(folder)
        assert {float(each) for tensor in read_tensors(folder / "model.safetensors").values() for each in tensor} == {
            value
        }, operations[crash_at]
        seen.append(value)
        again = write(folder / "model.safetensors", 3.0, after)
        assert value_by_index(folder) == {3.0}
        left = {name for name in names(folder) if not name.startswith(".")}
        assert left == {again.name, *(file.name for file in files_of(again))}, operations[crash_at]
    assert seen[0] == 1.0
    assert seen == sorted(seen), "once it is there, the new model stays"


@pytest.mark.parametrize("limit", [0, LIMIT])
def test_only_a_model_that_replaces_none_leaves_its_sync_for_later(path, monkeypatch, limit):
    synced = set()
    monkeypatch.setattr(os, "fsync", lambda fd: synced.add(os.fstat(fd).st_ino))
    entries = [StoredEntry(name, "uint8", (LIMIT,), LIMIT) for name in "ab"]

    def write_final():
        synced.clear()
        written = write_tensors(path, entries, [memoryview(bytes(2 * LIMIT))], {}, limit, is_synced_later=True)
        return written, {file.stat().st_ino for file in (path.parent, *files_of(written))}

    written, files = write_final()
    assert not synced
    sync_model(written)
    assert synced == files | {written.stat().st_ino}
    assert write_final()[1] <= synced

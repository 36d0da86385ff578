"""A model that the script could not write is written by the daemon, wherever there is a place for it."""

from __future__ import annotations

import asyncio
import errno
import os
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from safetensors.numpy import load_file

from adpsgd_node.checkpoint.model_file import read_metadata, read_tensors
from adpsgd_node.checkpoint.models.stored_model import files_of
from adpsgd_node.daemon.checkpoint import final_model_writer
from adpsgd_node.errors import CheckpointError
from adpsgd_node.wire.trainer import Agreed
from support.checkpoint_bench import LONG_S
from support.checkpoints import LAYOUT
from support.stored_tensors import StoredTensor, write_model

AGREED = Agreed(consensus_distance=1e-4, steps_total=30, samples_total=960, members=3)


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(final_model_writer, "FIRST_PAUSE_S", 0.01)
    monkeypatch.setattr(final_model_writer, "LARGEST_PAUSE_S", 0.02)


def in_the_way(tmp_path: Path) -> Path:
    """Return a path that cannot be written: its folder is a file."""
    (tmp_path / "out").write_text("in the way")
    return tmp_path / "out" / "model.safetensors"


def models_in(folder: Path) -> list[Path]:
    return list(folder.rglob("*model*"))


async def test_it_is_tried_until_the_disk_takes_it(make, tmp_path: Path) -> None:
    bench, path = make(), in_the_way(tmp_path)
    keeper = bench.checkpointing.final_model_writer
    keeper.take_over(path, AGREED, "No space left on device")
    assert "No space left on device" in bench.checkpointing.problem
    writing = asyncio.create_task(keeper.write())
    async with asyncio.timeout(LONG_S):
        while "Not a directory" not in keeper.problem and "File exists" not in keeper.problem:
            await asyncio.sleep(0.01)  # between two looks
        (tmp_path / "out").unlink()
        await keeper.wait_until_written(lambda: False)
        await writing
    assert bench.checkpointing.problem == ""
    stored = read_tensors(path)
    assert {name: value.shape for name, value in stored.items()} == {
        placement.spec.name: placement.spec.shape for placement in LAYOUT.placements
    }
    assert np.all(stored["weight"] == 1.0)
    assert read_metadata(path)["samples"] == "960"


@pytest.mark.parametrize(("best", "why"), [("", "No space left"), ("gone", "No such file")])
async def test_a_model_that_finds_no_place_is_not_passed_over(make, tmp_path: Path, monkeypatch, best, why) -> None:
    keeper = make().checkpointing.final_model_writer
    if not best:
        monkeypatch.setattr(os, "posix_fallocate", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    keeper.take_over(tmp_path / "model.safetensors", replace(AGREED, best=best and str(tmp_path / best)), "disk full")
    with pytest.raises(CheckpointError, match=f"without having saved the run's model.*{why}"):
        await keeper.wait_until_written(lambda: True)
    assert models_in(tmp_path) == [], "nothing torn is left"


@pytest.mark.parametrize(("full", "limit"), [(True, "FULL_S"), (False, "REFUSED_S")])
async def test_a_model_that_was_held_for_too_long_goes_elsewhere_and_the_node_ends_with_an_error(
    make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, full: bool, limit: str
) -> None:
    """A disk that is full is waited for longer than one that refuses the model for another reason."""
    bench, reserve = make(), os.posix_fallocate
    path = tmp_path / "model.safetensors" if full else in_the_way(tmp_path)

    def refuse(fd: int, *size: int) -> None:
        if os.readlink(f"/proc/self/fd/{fd}").startswith(str(tmp_path / ".model")):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        reserve(fd, *size)

    monkeypatch.setattr(os, "posix_fallocate", refuse)
    monkeypatch.setattr(final_model_writer, limit, 0.05)
    keeper = bench.checkpointing.final_model_writer
    keeper.take_over(path, AGREED, "disk full")
    writing = asyncio.create_task(keeper.write())
    async with asyncio.timeout(LONG_S):
        with pytest.raises(CheckpointError, match=r"the run's final model is in .*checkpoints.* in time"):
            await keeper.wait_until_written(lambda: False)
        await writing
    (found,) = (tmp_path / "checkpoints").glob("*.safetensors")
    assert read_metadata(found)["samples"] == "960"


async def test_a_model_with_more_samples_behind_it_stays(make, tmp_path: Path) -> None:
    keeper, path = make().checkpointing.final_model_writer, tmp_path / "model.safetensors"
    keeper.take_over(path, AGREED, "disk full")
    await keeper.write()
    fewer = Agreed(consensus_distance=0.0, steps_total=3, samples_total=96, members=1)
    keeper.take_over(path, fewer, "disk full")
    await keeper.write()
    assert read_metadata(path)["samples"] == "960"
    assert read_metadata(tmp_path / "model-96-samples.safetensors")["samples"] == "96"


async def test_the_model_of_the_best_evaluation_is_written_where_one_was_chosen(make, tmp_path: Path) -> None:
    best, path = tmp_path / "best.safetensors", tmp_path / "model.safetensors"
    weight, counter = np.arange(6, dtype=np.float32).reshape(2, 3), np.array([7], np.int64)
    w = StoredTensor("w", "float32", (2, 3), weight.view(np.uint8))
    n = StoredTensor("n", "int64", (), counter.view(np.uint8))
    write_model(best, [w, n], {"samples": "500", "aliases": '{"tied": "w"}'})
    keeper = make().checkpointing.final_model_writer
    keeper.take_over(path, replace(AGREED, best=str(best)), "disk full")
    await keeper.write()
    stored = {name: value.tobytes() for name, value in load_file(path).items()}
    assert stored == {"w": weight.tobytes(), "n": counter.tobytes()}
    metadata = read_metadata(path)
    assert (metadata["samples"], metadata["run"], metadata["aliases"]) == ("960", "run", '{"tied": "w"}')


async def test_a_large_model_is_divided_in_its_own_place_but_not_where_a_stop_puts_it(make, tmp_path: Path) -> None:
    bench, path = make(max_shard_bytes=8), tmp_path / "model.safetensors"
    keeper = bench.checkpointing.final_model_writer
    await asyncio.wait_for(keeper.wait_until_written(lambda: False), LONG_S)  # there is nothing to wait for yet
    keeper.take_over(path, AGREED, "disk full")
    await keeper.write()
    assert not path.exists()
    assert len(files_of(path)) > 1
    keeper.take_over(in_the_way(tmp_path), AGREED, "disk full")
    await keeper.wait_until_written(lambda: True)
    (found,) = (tmp_path / "checkpoints").glob("*.safetensors")
    assert (found.name, read_metadata(found)["samples"]) == ("run.n0.model.safetensors", "960")
    assert bench.checkpointing.newest() is None, "it is no checkpoint"

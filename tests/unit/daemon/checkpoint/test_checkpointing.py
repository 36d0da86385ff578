"""A daemon writes checkpoints beside its trainer: whole ones, one at a time, and says when it cannot."""

from __future__ import annotations

import asyncio
import errno
import logging
import math
import os
import shutil
from dataclasses import replace

import numpy as np
import pytest

from adpsgd_node.checkpoint import disk
from adpsgd_node.checkpoint.extra_files import OUTBOUND_FILE
from adpsgd_node.checkpoint.frozen_file import FrozenTensors, WholeTensor
from adpsgd_node.checkpoint.lock import is_locked
from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.model_buffer_file import load_model
from adpsgd_node.core.progress import ProgressEntry
from adpsgd_node.daemon.checkpoint import checkpoint_writer, checkpointing
from adpsgd_node.errors import CheckpointError
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer import TrainerState
from support.checkpoint_bench import LONG_S, OWN, PEER, drafts, manifest_of
from support.checkpoints import LAYOUT


async def test_a_checkpoint_holds_the_model_the_trainers_part_and_what_is_known_of_the_run(make) -> None:
    bench = make()
    bench.step(7)
    bench.progress.merge([ProgressEntry(NodeId("n1", 2), 9, 90)])
    async with bench.answering("seven"):
        path = await bench.checkpointing.save("drain", LONG_S)
    manifest = manifest_of(path)
    assert path.name == "000001"
    assert (manifest.node, manifest.step, manifest.samples) == (OWN, 7, 70)
    assert (manifest.run_steps, manifest.run_samples, manifest.reason) == (16, 160, "drain")
    assert manifest.progress == (ProgressEntry(OWN, 7, 70), ProgressEntry(NodeId("n1", 2), 9, 90))
    assert [(hint.name, hint.address) for hint in manifest.members] == [("n1", "10.0.0.2:7400")]
    assert (path / "trainer.pt").read_text() == "seven"
    assert manifest.trainer_absent == ""
    live = np.zeros(LAYOUT.elements, np.float32)
    load_model(path / MODEL_FILE, LAYOUT, live)
    assert live[0] == 1.0
    assert bench.checkpointing.newest() == path
    assert 0 <= bench.checkpointing.age_s(asyncio.get_running_loop().time()) < LONG_S
    assert bench.total("written") == 1
    assert list(bench.checkpointing.trainer_folder.iterdir()) == []


async def test_without_a_trainer_the_checkpoint_goes_on_and_says_so(make) -> None:
    bench = make()
    bench.trainer_there = False
    manifest = manifest_of(await bench.checkpointing.save("request", LONG_S))
    assert manifest.trainer_absent == "no script was running"
    assert [file.name for file in manifest.files] == [MODEL_FILE]


async def test_members_that_nobody_can_call_are_not_in_the_manifest_as_released_programs_call_all_in_it(make) -> None:
    bench = make()
    bench.trainer_there = False
    bench.peers.append(replace(PEER, id=NodeId("home", 1), outbound_only=True))
    path = await bench.checkpointing.save("request", LONG_S)
    assert [hint.name for hint in manifest_of(path).members] == ["n1"]
    restorer = bench.checkpointing.restorer
    assert restorer.outbound_only_members(restorer.newest(None)) == ("home",)
    (path / OUTBOUND_FILE).write_text("[")
    assert restorer.outbound_only_members(restorer.newest(None)) == (), "the model can still be used"


async def test_a_trainer_that_hangs_is_not_waited_for_beyond_its_time(make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpointing, "TRAINER_TIMEOUT_S", 0.25)
    bench = make()
    path = await bench.checkpointing.save("request", LONG_S)
    assert "did not save its optimizer state within 0.25 s" in manifest_of(path).trainer_absent


async def test_a_part_that_comes_late_is_for_the_next_checkpoint(make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpointing, "TRAINER_TIMEOUT_S", 0.3)
    bench = make(keep=9)
    await bench.checkpointing.save("request", LONG_S)
    asked = bench.header.save_state
    under_way = bench.checkpointing.trainer_folder / f".state-{asked}.pt.tmp"
    under_way.write_text("half")
    await bench.checkpointing.save("request", LONG_S)
    assert bench.header.save_state == asked, "nothing more is asked of a trainer that is at it"
    assert under_way.exists()
    under_way.unlink()
    bench.write_state("late")
    bench.trainer_there = False
    path = await bench.checkpointing.save("request", LONG_S)
    assert (path / "trainer.pt").read_text() == "late"


async def test_a_newer_part_is_asked_for_when_the_last_one_came_late(make, monkeypatch: pytest.MonkeyPatch) -> None:
    bench = make()
    with monkeypatch.context() as patch:
        patch.setattr(checkpointing, "TRAINER_TIMEOUT_S", 0.3)
        await bench.checkpointing.save("request", LONG_S)
    bench.write_state("late")
    async with bench.answering("newer"):
        path = await bench.checkpointing.save("request", LONG_S)
    assert (path / "trainer.pt").read_text() == "newer"


async def test_a_trainer_that_dies_meanwhile_is_not_waited_for(make) -> None:
    bench = make()
    saving = asyncio.create_task(bench.checkpointing.save("request", 10 * LONG_S))
    await bench.asked()
    bench.trainer_there = False
    bench.watch.notify()
    async with asyncio.timeout(LONG_S):
        assert manifest_of(await saving).trainer_absent == "the script ended"


async def test_a_trainer_that_does_not_step_is_not_asked(make) -> None:
    bench = make()
    bench.header.trainer_state = TrainerState.FINISHED
    path = await bench.checkpointing.save("request", LONG_S)
    assert manifest_of(path).trainer_absent == "the script was not training"


async def test_why_the_trainer_could_not_write_its_part_is_in_the_manifest(make) -> None:
    bench = make()
    saving = asyncio.create_task(bench.checkpointing.save("request", LONG_S))
    await bench.asked()
    number = bench.header.save_state
    (bench.checkpointing.trainer_folder / f"state-{number}.error").write_text("SGD['x'] is a function")
    bench.header.state_saved = number
    bench.watch.notify()
    assert manifest_of(await saving).trainer_absent == "SGD['x'] is a function"


async def test_what_a_trainer_wrote_before_it_ended_is_taken(make) -> None:
    bench = make()
    async with bench.answering("last"):
        assert await bench.leave(LONG_S, LONG_S) == ""
    assert bench.header.final_save == bench.header.save_state, "no step is to follow"
    bench.trainer_there = False
    first = await bench.checkpointing.save("drain", LONG_S, "")
    assert (first / "trainer.pt").read_text() == "last"
    second = await bench.checkpointing.save("drain", LONG_S, "the script had ended")
    assert manifest_of(second).trainer_absent == "the script had ended"


async def test_the_last_part_is_waited_for_as_long_as_it_is_written_and_no_longer_for_a_step_that_does_not_end(
    make,
) -> None:
    bench = make()
    asking = asyncio.create_task(bench.leave(0.2, LONG_S))
    await bench.asked()
    bench.header.state_taken = bench.header.save_state
    await asyncio.wait({asking}, timeout=0.4)
    assert not asking.done(), "its step has ended: it is writing"
    bench.write_state("last")
    assert await asking == ""
    assert await bench.leave(0.01, LONG_S) == checkpoint_writer.NO_STEP_ENDED
    bench.header.state_taken = bench.header.save_state + 1
    assert await bench.leave(0.01, 0.02) == checkpoint_writer.NOT_WRITTEN


async def test_a_checkpoint_that_waits_for_the_trainer_makes_room_for_the_last_one(make) -> None:
    bench = make()
    waiting = asyncio.create_task(bench.checkpointing.save("interval", 10 * LONG_S))
    await bench.asked()
    before = bench.header.save_state
    asking = asyncio.create_task(bench.leave(LONG_S, LONG_S))
    with pytest.raises(CheckpointError, match="leaving the run, and writes its last checkpoint soon"):
        await waiting
    async with asyncio.timeout(LONG_S):
        while bench.header.save_state == before:
            await asyncio.sleep(0)  # lets the others run
    bench.write_state("last")
    assert await asking == ""
    bench.trainer_there = False
    assert (await bench.checkpointing.save("drain", LONG_S, "") / "trainer.pt").read_text() == "last"


async def test_a_part_that_was_asked_for_before_serves_when_the_last_one_is_not_written(make) -> None:
    bench = make()
    waiting = asyncio.create_task(bench.checkpointing.save("interval", 10 * LONG_S))
    await bench.asked()
    number = bench.header.save_state
    asking = asyncio.create_task(bench.leave(0.3, LONG_S))
    with pytest.raises(CheckpointError):
        await waiting
    (bench.checkpointing.trainer_folder / f"state-{number}.pt").write_text("before")
    bench.header.state_saved = number
    assert await asking == checkpoint_writer.NO_STEP_ENDED
    bench.trainer_there = False
    path = await bench.checkpointing.save("drain", LONG_S, "too late")
    assert (path / "trainer.pt").read_text() == "before"
    assert manifest_of(path).trainer_absent == ""
    assert bench.checkpointing.restorer.missing(LAYOUT.schema) is None


async def test_a_part_of_an_earlier_step_is_kept_and_told_to_be_one(make) -> None:
    bench = make()
    bench.step(3)
    waiting = asyncio.create_task(bench.checkpointing.save("interval", 10 * LONG_S))
    await bench.asked()
    number, bench.header.state_taken, bench.header.state_step = bench.header.save_state, bench.header.save_state, 3
    bench.step(4)
    asking = asyncio.create_task(bench.leave(0.3, LONG_S))
    with pytest.raises(CheckpointError):
        await waiting
    (bench.checkpointing.trainer_folder / f"state-{number}.pt").write_text("before")
    bench.header.state_saved = number
    assert await asking == checkpoint_writer.NO_STEP_ENDED
    bench.trainer_there = False
    path = await bench.checkpointing.save("drain", LONG_S, "too late")
    assert (path / "trainer.pt").read_text() == "before"
    assert str(bench.checkpointing.restorer.missing(LAYOUT.schema)) == "with an older optimizer state"


async def test_what_a_checkpoint_lacks_of_the_optimizer_is_counted_in_this_nodes_steps(make) -> None:
    bench = make(keep=4)
    restorer = bench.checkpointing.restorer
    bench.step(5)
    async with bench.answering():
        await bench.checkpointing.save("request", LONG_S)
    assert restorer.missing(LAYOUT.schema) is None
    bench.trainer_there = False
    await bench.checkpointing.save("drain", LONG_S, "too late")
    assert restorer.missing(LAYOUT.schema) is None, "no step was made since"
    bench.step(7)
    bench.progress.merge([ProgressEntry(NodeId("n1", 2), 9, 90)])
    await bench.checkpointing.save("drain", LONG_S, "too late")
    missing = restorer.missing(LAYOUT.schema)
    assert (str(missing), missing.why) == ("with an optimizer state that is 7 steps older", "too late")
    assert bench.checkpointing.unkept_steps() == 0
    bench.step(2)
    assert bench.checkpointing.unkept_steps() == 2


async def test_steps_that_the_model_does_not_hold_are_not_counted(make) -> None:
    """A trainer whose model is copied ends before it has published its last two steps."""
    bench = make()
    bench.progress.merge([ProgressEntry(NodeId("n1", 2), 9, 90)])
    bench.step(7)
    bench.trainer_there = False
    bench.header.step, bench.header.samples = 5, 50  # as the model buffer's `recover` leaves it
    manifest = manifest_of(await bench.checkpointing.save("drain", LONG_S, "it was killed"))
    assert (manifest.step, manifest.samples) == (5, 50)
    assert (manifest.run_steps, manifest.run_samples) == (14, 140)
    assert manifest.progress == (ProgressEntry(OWN, 5, 50), ProgressEntry(NodeId("n1", 2), 9, 90))


async def test_one_checkpoint_is_written_at_a_time(make) -> None:
    bench = make(keep=5)
    saving = [asyncio.create_task(bench.checkpointing.save(f"number {n}", LONG_S)) for n in range(3)]
    await bench.asked()
    assert len(drafts(bench)) == 1
    async with bench.answering():
        paths = await asyncio.gather(*saving)
    assert [path.name for path in paths] == ["000001", "000002", "000003"]
    assert [manifest_of(path).reason for path in paths] == ["number 0", "number 1", "number 2"]


async def test_old_checkpoints_are_removed(make) -> None:
    bench = make(keep=2)
    bench.trainer_there = False
    paths = [await bench.checkpointing.save("request", LONG_S) for _ in range(4)]
    assert [path.exists() for path in paths] == [False, False, True, True]
    assert bench.checkpointing.newest() == paths[-1]


async def test_without_a_model_there_is_nothing_to_write(make) -> None:
    bench = make()
    bench.training.has_model = False
    with pytest.raises(CheckpointError, match="no model yet"):
        await bench.checkpointing.save("request", LONG_S)
    assert math.isnan(bench.checkpointing.age_s(0.0))
    assert bench.checkpointing.problem == ""


async def test_a_full_disk_costs_the_checkpoint_and_nothing_else(make, monkeypatch: pytest.MonkeyPatch) -> None:
    bench = make()
    bench.trainer_there = False
    before = await bench.checkpointing.save("request", LONG_S)

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(disk.FileWriter, "write", full)
        with pytest.raises(CheckpointError, match="No space left on device.*--checkpoints"):
            await bench.checkpointing.save("request", LONG_S)
    assert "No space left on device" in bench.checkpointing.problem
    assert (bench.total("written"), bench.total("failed")) == (1, 1)
    assert bench.checkpointing.newest() == before
    assert before.exists()
    assert drafts(bench) == []
    await bench.checkpointing.save("request", LONG_S)
    assert bench.checkpointing.problem == ""


@pytest.mark.parametrize(("code", "kept"), [(errno.EINVAL, True), (errno.EOPNOTSUPP, True), (errno.EIO, False)])
async def test_a_disk_that_cannot_sync_costs_a_warning_and_one_that_fails_the_checkpoint(
    make, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, code: int, kept: bool
) -> None:
    def refuse(_: int) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "fsync", refuse)
    with caplog.at_level(logging.WARNING, "adpsgd_node"):
        bench = make()
        async with bench.answering():
            for _ in range(2):
                bench.step()
                if kept:
                    assert (await bench.checkpointing.save("request", LONG_S) / MODEL_FILE).exists()
                else:
                    with pytest.raises(CheckpointError, match="Input/output error"):
                        await bench.checkpointing.save("request", LONG_S)
    assert caplog.text.count("a power failure may destroy the newest checkpoint") == kept


async def test_a_folder_that_was_removed_is_made_again(make) -> None:
    bench = make()
    bench.trainer_there = False
    await bench.checkpointing.save("request", LONG_S)
    shutil.rmtree(bench.checkpointing.folder.parent)
    path = await bench.checkpointing.save("request", LONG_S)
    assert bench.checkpointing.problem == ""
    assert bench.checkpointing.newest() == path
    assert path.exists()
    assert is_locked(bench.checkpointing.folder / ".lock"), "another node must not take it over"


async def test_what_is_wrong_with_a_folder_is_named_and_no_space_asked_for(
    make, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = make()
    shutil.rmtree(bench.checkpointing.folder)
    monkeypatch.setattr(bench.checkpointing._store, "_device", -1)  # its parent is on another disk than it was
    with pytest.raises(
        CheckpointError, match="the disk of this folder is no longer mounted. To fix this, mount the disk again"
    ):
        await bench.checkpointing.save("request", LONG_S)
    assert "free some space" not in bench.checkpointing.problem
    assert not bench.checkpointing.folder.exists()


async def test_a_checkpoint_that_takes_too_long_is_given_up_and_leaves_nothing(make) -> None:
    bench = make()
    held = await bench.checkpointing._busy.acquire()
    assert held
    with pytest.raises(CheckpointError, match=r"took longer than 0\.05 s"):
        await bench.checkpointing.save("request", 0.05)
    bench.checkpointing._busy.release()
    assert drafts(bench) == []


async def test_a_cancelled_checkpoint_leaves_nothing(make) -> None:
    bench = make()
    saving = asyncio.create_task(bench.checkpointing.save("request", LONG_S))
    await bench.asked()
    assert len(drafts(bench)) == 1
    saving.cancel()
    with pytest.raises(asyncio.CancelledError):
        await saving
    assert drafts(bench) == []
    assert bench.checkpointing.newest() is None
    async with bench.answering():
        await bench.checkpointing.save("request", LONG_S)


async def test_parameters_that_are_not_finite_are_never_kept(make) -> None:
    bench = make(value=float("nan"))
    bench.trainer_there = False
    with pytest.raises(CheckpointError, match="NaN or infinity"):
        await bench.checkpointing.save("request", LONG_S)
    assert bench.checkpointing.newest() is None
    assert drafts(bench) == []


async def test_a_node_that_is_poisoned_meanwhile_keeps_nothing(make) -> None:
    bench = make()
    saving = asyncio.create_task(bench.checkpointing.save("request", LONG_S))
    await bench.asked()
    bench.training.mark_poisoned("its loss is not finite")
    bench.write_state("poison")
    with pytest.raises(CheckpointError, match="its loss is not finite, so this node's model is not saved"):
        await saving
    assert bench.checkpointing.newest() is None


async def test_a_model_that_the_peers_refuse_is_not_kept_until_they_accept_it(make) -> None:
    bench = make(interval_s=0.05)
    bench.trainer_there = False
    bench.refused = "3 peers refuse this node's parameters"
    with pytest.raises(CheckpointError, match="3 peers refuse"):
        await bench.checkpointing.save("request", LONG_S)
    assert bench.checkpointing.newest() is None
    assert drafts(bench) == []
    bench.refused = ""
    await bench.checkpointing.save("request", LONG_S)
    assert bench.checkpointing.newest() is not None


async def test_the_end_of_a_run_is_kept_with_the_part_of_a_trainer_that_waits_for_the_others(make) -> None:
    bench = make()
    bench.trainer_there, bench.training.awaiting_agreement = False, True
    bench.header.trainer_state = TrainerState.SETTLING
    async with bench.answering("last"):
        await bench.checkpointing.keep_finished()
    path = bench.checkpointing.newest()
    assert manifest_of(path).reason == "finish"
    assert (path / "trainer.pt").read_text() == "last"


async def test_a_finish_goes_on_when_it_cannot_be_kept(make, monkeypatch: pytest.MonkeyPatch) -> None:
    bench = make()
    bench.trainer_there = False

    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(disk.FileWriter, "write", fail)
    await bench.checkpointing.keep_finished()
    assert "No space left" in bench.checkpointing.problem


async def test_every_checkpoint_holds_the_rest_of_the_model_and_large_tensors_are_written_once(make) -> None:
    bench = make(keep=9)
    folder = bench.checkpointing.trainer_folder
    frozen = FrozenTensors(
        tensors=(WholeTensor("count", "int64", ()),), files=("frozen-7-0.safetensors",), small={"count": b"1" * 8}
    )
    bench.training.frozen = frozen
    (folder / ".frozen-7-0.safetensors.7.tmp").write_text("half")
    async with bench.answering():
        first = await bench.checkpointing.save("request", LONG_S)
        assert [path.name for path in folder.iterdir()] == [".frozen-7-0.safetensors.7.tmp"], "it is being written"
        assert sorted(path.name for path in first.iterdir()) == [
            "beside.json",
            "manifest.json",
            MODEL_FILE,
            "rest.safetensors",
            "trainer.pt",
        ]
        (folder / ".frozen-7-0.safetensors.7.tmp").rename(folder / "frozen-7-0.safetensors")
        paths = [await bench.checkpointing.save("request", LONG_S) for _ in range(2)]
    for path in paths:
        assert FrozenTensors.decode((path / "rest.safetensors").read_bytes()) == frozen
        assert (path / "frozen-7-0.safetensors").samefile(folder / "frozen-7-0.safetensors")


async def test_a_checkpoint_without_its_frozen_parameters_is_reported(make, caplog: pytest.LogCaptureFixture) -> None:
    bench = make()
    bench.training.frozen = FrozenTensors(tensors=(), files=("frozen-7-0.safetensors",))
    restorer = bench.checkpointing.restorer
    async with bench.answering():
        await bench.checkpointing.save("request", LONG_S)
        assert restorer.frozen(LAYOUT.schema) == []
        assert "cannot read the frozen parameters of a checkpoint" in caplog.text
        caplog.clear()
        (bench.checkpointing.trainer_folder / "frozen-7-0.safetensors").write_text("written")
        path = await bench.checkpointing.save("request", LONG_S)
    assert restorer.frozen(LAYOUT.schema) == [path / "frozen-7-0.safetensors"]
    assert not caplog.text


async def test_what_the_trainer_wrote_with_its_part_counts_from_then_on(make) -> None:
    bench = make()
    bench.training.frozen = FrozenTensors(tensors=(WholeTensor("count", "int64", ()),), small={"count": b"1" * 8})
    later = FrozenTensors(tensors=(WholeTensor("count", "int64", ()),), small={"count": b"2" * 8})
    saving = asyncio.create_task(bench.checkpointing.save("request", LONG_S))
    await bench.asked()
    (bench.checkpointing.trainer_folder / f"rest-{bench.header.save_state}.safetensors").write_bytes(later.encode())
    bench.write_state("state")
    assert FrozenTensors.decode((await saving / "rest.safetensors").read_bytes()) == later
    assert list(bench.checkpointing.trainer_folder.iterdir()) == []

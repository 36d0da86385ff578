"""A daemon writes whole checkpoints beside its trainer, says when it cannot, and goes on from the best it finds."""

from __future__ import annotations

import asyncio
import errno
import itertools
import logging
import math
import os
import shutil
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from adpsgd_node.checkpoint import disk
from adpsgd_node.checkpoint.extra_files import OUTBOUND_FILE
from adpsgd_node.checkpoint.folders.lease import is_held
from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.models.frozen_file import FrozenTensors, WholeTensor
from adpsgd_node.checkpoint.models.model_buffer_file import load_model
from adpsgd_node.core.joining.adoption import RunProgress
from adpsgd_node.core.run.progress import ProgressEntry
from adpsgd_node.daemon.checkpoint import checkpoint_writer, checkpointing
from adpsgd_node.daemon.checkpoint.checkpointing import first_after_s
from adpsgd_node.errors import CheckpointError, SchemaMismatchError
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer import Layout, SharedModelBuffer, TrainerState
from support.checkpoint_bench import LONG_S, OWN, PEER, Bench, drafts, manifest_of
from support.checkpoints import LAYOUT, SPECS, flip


@pytest.fixture
async def bench(make) -> Bench:
    return make(keep=9)


@pytest.fixture
async def alone(make) -> Bench:
    """A node whose trainer has ended."""
    bench = make()
    bench.trainer_there = False
    return bench


async def save(bench: Bench, answer: str = "") -> Path:
    """Write a checkpoint; the trainer answers with its part only if one is given."""
    async with bench.answering(answer) if answer else nullcontext():
        return await bench.checkpointing.save("request", LONG_S)


async def begin(bench: Bench) -> asyncio.Task[Path]:
    """Begin a checkpoint, and return when it waits for the trainer's part."""
    saving = asyncio.create_task(bench.checkpointing.save("interval", 10 * LONG_S))
    await bench.asked()
    return saving


async def test_a_checkpoint_holds_the_model_the_trainers_part_and_what_is_known_of_the_run(bench: Bench) -> None:
    bench.step(7)
    bench.progress.merge([ProgressEntry(NodeId("n1", 2), 9, 90)])
    path = await save(bench, "seven")
    manifest = manifest_of(path)
    assert path.name == "000001"
    assert (manifest.node, manifest.step, manifest.samples) == (OWN, 7, 70)
    assert (manifest.run_steps, manifest.run_samples, manifest.reason) == (16, 160, "request")
    assert manifest.progress == (ProgressEntry(OWN, 7, 70), ProgressEntry(NodeId("n1", 2), 9, 90))
    assert [(hint.name, hint.address) for hint in manifest.members] == [("n1", "10.0.0.2:7400")]
    assert ((path / "trainer.pt").read_text(), manifest.trainer_absent) == ("seven", "")
    live = np.zeros(LAYOUT.elements, np.float32)
    load_model(path / MODEL_FILE, LAYOUT, live)
    assert live[0] == 1.0
    assert (bench.checkpointing.newest(), bench.total("written")) == (path, 1)
    assert 0 <= bench.checkpointing.age_s(asyncio.get_running_loop().time()) < LONG_S
    assert list(bench.checkpointing.trainer_folder.iterdir()) == []


async def test_without_a_trainer_the_checkpoint_goes_on_and_says_so(bench: Bench) -> None:
    bench.header.trainer_state = TrainerState.FINISHED
    assert manifest_of(await save(bench)).trainer_absent == "the script was not training"
    bench.trainer_there = False
    manifest = manifest_of(await save(bench))
    assert manifest.trainer_absent == "no script was running"
    assert [file.name for file in manifest.files] == [MODEL_FILE]


async def test_members_that_nobody_can_call_are_not_in_the_manifest(bench) -> None:
    bench.trainer_there = False
    bench.peers.append(replace(PEER, id=NodeId("home", 1), outbound_only=True))
    path = await save(bench)
    assert [hint.name for hint in manifest_of(path).members] == ["n1"]
    restorer = bench.checkpointing.restorer
    assert restorer.outbound_only_members(restorer.newest(None)) == ("home",)
    (path / OUTBOUND_FILE).write_text("[")
    assert restorer.outbound_only_members(restorer.newest(None)) == (), "the model can still be used"


async def test_a_part_that_comes_late_is_for_the_next_checkpoint(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpointing, "TRAINER_TIMEOUT_S", 0.25)
    assert "within 0.25 s" in manifest_of(await save(bench)).trainer_absent
    asked = bench.header.save_state
    under_way = bench.checkpointing.trainer_folder / f".state-{asked}.pt.tmp"
    under_way.write_text("half")
    await save(bench)
    assert bench.header.save_state == asked, "nothing more is asked of a trainer that is at it"
    under_way.unlink()  # it must still be there
    bench.write_state("late")
    bench.trainer_there = False
    assert (await save(bench) / "trainer.pt").read_text() == "late"


async def test_a_newer_part_is_asked_for_when_the_last_one_came_late(bench, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(checkpointing, "TRAINER_TIMEOUT_S", 0.3)
        await save(bench)
    bench.write_state("late")
    path = await save(bench, "newer")
    assert (path / "trainer.pt").read_text() == "newer"


@pytest.mark.parametrize(("pieces", "absent"), [(30, ""), (3, "the script did not save its optimizer state within")])
async def test_the_state_is_waited_for_as_long_as_pieces_arrive(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, pieces: int, absent: str
) -> None:
    until, waits = bench.watch.until, []

    async def piece_arrives(holds, timeout_s=None) -> bool:
        if timeout_s > 200:  # a piece takes two steps
            waits.append(timeout_s)
            bench.step()
            (bench.checkpointing.trainer_folder / ".state-1.pt.tmp").write_bytes(bytes(min(len(waits), pieces)))
            if len(waits) == 30:
                bench.write_state("whole")
        return await until(holds, 0)  # as if all of the time had passed

    bench.step(3)
    bench.header.step_seconds[:] = 100.0
    monkeypatch.setattr(bench.watch, "until", piece_arrives)
    await bench.checkpointing.keep_finished()
    manifest = manifest_of(bench.checkpointing.newest())
    assert manifest.trainer_absent.startswith(absent)
    assert (bench.checkpointing.newest() / "trainer.pt").exists() == (not absent)
    assert len(waits) == (4 if absent else 30)
    assert manifest.step == bench.header.step, "the steps during the wait count"


async def test_a_checkpoint_with_a_time_limit_is_written_even_if_pieces_still_arrive(bench, monkeypatch) -> None:
    sizes = itertools.count()
    monkeypatch.setattr(checkpoint_writer, "_size_bytes", lambda _: next(sizes))
    monkeypatch.setattr(checkpointing, "TRAINER_TIMEOUT_PART", 0.01)
    assert "did not save" in manifest_of(await save(bench)).trainer_absent


async def test_a_trainer_that_dies_meanwhile_is_not_waited_for(bench) -> None:
    saving = await begin(bench)
    bench.trainer_there = False
    bench.watch.notify()
    async with asyncio.timeout(LONG_S):
        assert manifest_of(await saving).trainer_absent == "the script ended"


async def test_why_the_trainer_could_not_write_its_part_is_in_the_manifest(bench) -> None:
    saving = await begin(bench)
    number = bench.header.save_state
    (bench.checkpointing.trainer_folder / f"state-{number}.error").write_text("SGD['x'] is a function")
    bench.header.state_saved = number
    bench.watch.notify()
    assert manifest_of(await saving).trainer_absent == "SGD['x'] is a function"


async def test_what_a_trainer_wrote_before_it_ended_is_taken(bench) -> None:
    async with bench.answering("last"):
        assert await bench.leave(LONG_S, LONG_S) == ""
    assert bench.header.final_save == bench.header.save_state, "no step is to follow"
    bench.trainer_there = False
    first = await bench.checkpointing.save("drain", LONG_S, "")
    assert (first / "trainer.pt").read_text() == "last"
    second = await bench.checkpointing.save("drain", LONG_S, "the script had ended")
    assert manifest_of(second).trainer_absent == "the script had ended"


async def test_the_last_part_is_waited_for_while_it_is_written_but_not_for_a_step_that_does_not_end(bench) -> None:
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


async def test_a_checkpoint_that_waits_for_the_trainer_makes_room_for_the_last_one(bench) -> None:
    waiting = await begin(bench)
    before = bench.header.save_state
    asking = asyncio.create_task(bench.leave(LONG_S, LONG_S))
    with pytest.raises(CheckpointError, match="leaving the run"):
        await waiting
    async with asyncio.timeout(LONG_S):
        while bench.header.save_state == before:
            await asyncio.sleep(0)  # lets the others run
    bench.write_state("last")
    assert await asking == ""
    bench.trainer_there = False
    assert (await bench.checkpointing.save("drain", LONG_S, "") / "trainer.pt").read_text() == "last"


@pytest.mark.parametrize("stepped_on", [False, True])
async def test_a_part_that_was_asked_for_before_serves_when_the_last_one_is_not_written(bench, stepped_on) -> None:
    bench.step(3 if stepped_on else 0)
    waiting = await begin(bench)
    number = bench.header.save_state
    if stepped_on:
        bench.header.state_taken, bench.header.state_step = number, 3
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
    missing = bench.checkpointing.restorer.missing(LAYOUT.schema)
    if stepped_on:
        assert "older optimizer state" in str(missing)
    else:
        assert (missing, manifest_of(path).trainer_absent) == (None, "")


async def test_what_a_checkpoint_lacks_of_the_optimizer_is_counted_in_this_nodes_steps(bench) -> None:
    restorer = bench.checkpointing.restorer
    bench.step(5)
    await save(bench, "optimizer")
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


async def test_steps_that_the_model_does_not_hold_are_not_counted(bench) -> None:
    """A trainer whose model is copied ends before it has published its last two steps."""
    bench.progress.merge([ProgressEntry(NodeId("n1", 2), 9, 90)])
    bench.step(7)
    bench.trainer_there = False
    bench.header.step, bench.header.samples = 5, 50  # as the model buffer's `recover` leaves it
    manifest = manifest_of(await bench.checkpointing.save("drain", LONG_S, "it was killed"))
    assert (manifest.step, manifest.samples) == (5, 50)
    assert (manifest.run_steps, manifest.run_samples) == (14, 140)
    assert manifest.progress == (ProgressEntry(OWN, 5, 50), ProgressEntry(NodeId("n1", 2), 9, 90))


async def test_one_checkpoint_is_written_at_a_time(bench) -> None:
    saving = [asyncio.create_task(bench.checkpointing.save(f"number {n}", LONG_S)) for n in range(3)]
    await bench.asked()
    assert len(drafts(bench)) == 1
    async with bench.answering():
        paths = await asyncio.gather(*saving)
    assert [path.name for path in paths] == ["000001", "000002", "000003"]
    assert [manifest_of(path).reason for path in paths] == ["number 0", "number 1", "number 2"]


async def test_a_full_disk_costs_the_checkpoint_and_nothing_else(alone: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    before = await save(alone)
    with monkeypatch.context() as patch:
        patch.setattr(disk.FileWriter, "write", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
        with pytest.raises(CheckpointError, match="No space left on device.*--checkpoints"):
            await save(alone)
        assert "No space left on device" in alone.checkpointing.problem
        await alone.checkpointing.keep_finished()  # the end of a run goes on without its checkpoint
    assert (alone.total("written"), alone.total("failed")) == (1, 2)
    assert (alone.checkpointing.newest(), before.exists(), drafts(alone)) == (before, True, [])
    await save(alone)
    assert alone.checkpointing.problem == ""


@pytest.mark.parametrize(("code", "kept"), [(errno.EINVAL, True), (errno.EIO, False)])
async def test_a_disk_that_cannot_sync_costs_a_warning_and_one_that_fails_the_checkpoint(
    make, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, code: int, kept: bool
) -> None:
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(code, os.strerror(code))))
    caplog.set_level(logging.WARNING, "adpsgd_node")
    bench = make()
    for _ in range(2):
        bench.step()
        with nullcontext() if kept else pytest.raises(CheckpointError, match="Input/output error"):
            assert (await save(bench, "optimizer") / MODEL_FILE).exists()
    assert caplog.text.count("power failure") == kept


async def test_a_folder_that_was_removed_is_made_again_unless_its_disk_is_gone(alone: Bench, monkeypatch) -> None:
    folder = alone.checkpointing.folder
    await save(alone)
    shutil.rmtree(folder.parent)
    path = await save(alone)
    assert (alone.checkpointing.problem, alone.checkpointing.newest(), path.exists()) == ("", path, True)
    assert is_held(folder), "another node must not take it over"
    shutil.rmtree(folder)
    monkeypatch.setattr(alone.checkpointing._store, "_device", -1)  # its parent is on another disk than it was
    with pytest.raises(CheckpointError, match="no longer mounted.*mount the disk again"):
        await save(alone)
    assert "free some space" not in alone.checkpointing.problem
    assert not folder.exists()


async def test_a_checkpoint_that_takes_too_long_or_is_cancelled_leaves_nothing(bench: Bench) -> None:
    saving = await begin(bench)
    with pytest.raises(CheckpointError, match=r"took longer than 0\.05 s"):
        await bench.checkpointing.save("request", 0.05)
    assert len(drafts(bench)) == 1
    saving.cancel()
    with pytest.raises(asyncio.CancelledError):
        await saving
    assert (drafts(bench), bench.checkpointing.newest()) == ([], None)
    await save(bench, "optimizer")


async def test_a_model_that_is_missing_refused_or_not_finite_is_not_kept_until_it_is_well(alone: Bench) -> None:
    async def refused(why: str) -> None:
        with pytest.raises(CheckpointError, match=why):
            await save(alone)
        assert (alone.checkpointing.newest(), drafts(alone)) == (None, [])

    alone.training.has_model = False
    await refused("no model yet")
    assert math.isnan(alone.checkpointing.age_s(0.0))
    assert alone.checkpointing.problem == ""
    alone.training.has_model, alone.refused = True, "3 peers refuse this node's parameters"
    await refused("3 peers refuse")
    alone.training.model_buffer.live[:], alone.refused = math.nan, ""
    await refused("NaN or infinity")
    alone.training.model_buffer.live[:] = 1.0
    assert await save(alone) == alone.checkpointing.newest()


async def test_old_checkpoints_are_removed(alone: Bench) -> None:
    paths = [await save(alone) for _ in range(4)]
    assert [path.exists() for path in paths] == [False, False, True, True]
    assert alone.checkpointing.newest() == paths[-1]


async def test_a_node_that_is_poisoned_meanwhile_keeps_nothing(bench) -> None:
    saving = await begin(bench)
    bench.training.mark_poisoned("its loss is not finite")
    bench.write_state("poison")
    with pytest.raises(CheckpointError, match="its loss is not finite.*not saved"):
        await saving
    assert bench.checkpointing.newest() is None


async def test_the_end_of_a_run_is_kept_with_the_part_of_a_trainer_that_waits_for_the_others(bench) -> None:
    bench.trainer_there, bench.training.awaiting_agreement = False, True
    bench.header.trainer_state = TrainerState.SETTLING
    async with bench.answering("last"):
        await bench.checkpointing.keep_finished()
    path = bench.checkpointing.newest()
    assert manifest_of(path).reason == "finish"
    assert (path / "trainer.pt").read_text() == "last"


async def test_every_checkpoint_holds_the_rest_of_the_model_and_large_tensors_are_written_once(bench, caplog) -> None:
    folder, restorer, large = bench.checkpointing.trainer_folder, bench.checkpointing.restorer, "frozen-7-0.safetensors"
    frozen = FrozenTensors(tensors=(WholeTensor("count", "int64", ()),), files=(large,), small={"count": b"1" * 8})
    bench.training.frozen = frozen
    under_way = folder / f".{large}.7.tmp"
    under_way.write_text("half")
    first = await save(bench, "optimizer")
    assert list(folder.iterdir()) == [under_way], "it is being written"
    assert {*os.listdir(first)} == {"beside.json", "manifest.json", MODEL_FILE, "rest.safetensors", "trainer.pt"}
    assert restorer.frozen(LAYOUT.schema) == []
    assert "cannot read the frozen parameters" in caplog.text
    caplog.clear()
    under_way.rename(folder / large)
    for _ in range(2):
        path = await save(bench, "optimizer")
        assert FrozenTensors.decode((path / "rest.safetensors").read_bytes()) == frozen
        assert (path / large).samefile(folder / large)
        assert restorer.frozen(LAYOUT.schema) == [path / large]
    assert not caplog.text


async def test_what_the_trainer_wrote_with_its_part_counts_from_then_on(bench) -> None:
    bench.training.frozen = FrozenTensors(tensors=(WholeTensor("count", "int64", ()),), small={"count": b"1" * 8})
    later = FrozenTensors(tensors=(WholeTensor("count", "int64", ()),), small={"count": b"2" * 8})
    saving = await begin(bench)
    (bench.checkpointing.trainer_folder / f"rest-{bench.header.save_state}.safetensors").write_bytes(later.encode())
    bench.write_state("state")
    assert FrozenTensors.decode((await saving / "rest.safetensors").read_bytes()) == later
    assert list(bench.checkpointing.trainer_folder.iterdir()) == []


def test_the_first_one_comes_after_half_a_minute_or_as_soon_as_its_cost_allows() -> None:
    assert [first_after_s(300.0, size_bytes) for size_bytes in (1e6, 1.2e9, 1e12)] == pytest.approx([30, 120, 300])
    assert first_after_s(10.0, 1e6) == pytest.approx(10)


async def test_an_interval_of_zero_means_none_at_all(make) -> None:
    bench = make(interval_s=0)
    await bench.checkpointing.run()
    assert bench.checkpointing.newest() is None


@pytest.mark.parametrize(("interval_s", "first_s", "count"), [(0.05, 30.0, 3), (100 * LONG_S, 0.02, 1)])
async def test_one_comes_each_interval_and_the_first_early(make, monkeypatch, interval_s, first_s, count) -> None:
    monkeypatch.setattr(checkpointing, "FIRST_AFTER_S", first_s)
    bench = make(interval_s=interval_s)
    async with bench.answering(), asyncio.timeout(LONG_S):
        running = asyncio.create_task(bench.checkpointing.run())
        while bench.total("written") < count or bench.checkpointing.newest() is None:
            bench.step()
            await asyncio.sleep(0.01)  # between two looks
        running.cancel()
    assert manifest_of(bench.checkpointing.newest()).reason == "interval"


async def test_nothing_is_written_while_the_run_stands_still(make) -> None:
    bench = make(interval_s=0.02)
    bench.trainer_there = False
    running = asyncio.create_task(bench.checkpointing.run())
    async with asyncio.timeout(LONG_S):
        while bench.total("written") < 1:
            await asyncio.sleep(0.01)  # between two looks
        bench.training.has_model = False
        bench.step()
        bench.training.has_model = True
        while bench.total("written") < 2:  # there is news
            await asyncio.sleep(0.01)  # between two looks
    assert bench.checkpointing._has_news() is False
    running.cancel()


async def test_what_is_there_at_the_start_is_offered_until_it_proves_damaged_or_a_model_lives(make, alone) -> None:
    alone.step(2)
    old = await save(alone)
    alone.training.model_buffer.live[:] = 2.0
    alone.step()
    new = await save(alone)
    assert alone.checkpointing.run_progress() is None, "its live model is better"
    flip(new / MODEL_FILE, -5)
    second = make(value=0.0)
    second.training.has_model = False
    restorer, model_buffer = second.checkpointing.restorer, second.training.model_buffer
    assert second.checkpointing.newest() == new, "its size is right: only reading it tells"
    assert second.checkpointing.run_progress() == RunProgress(samples=30, steps=3)
    assert second.checkpointing.age_s(asyncio.get_running_loop().time()) >= 0
    assert not await restorer.load(restorer.newest(LAYOUT.schema), model_buffer)
    assert (model_buffer.live[0], second.checkpointing.newest()) == (0.0, old)
    assert await restorer.load(restorer.newest(LAYOUT.schema), model_buffer)
    assert model_buffer.live[0] == 1.0
    second.training.has_model = True
    assert second.checkpointing.run_progress() is None


async def test_the_newest_trainers_part_that_is_whole_is_restored(bench) -> None:
    one = await save(bench, "one")
    two = await save(bench, "two")
    bench.trainer_there = False
    await save(bench)
    restorer = bench.checkpointing.restorer
    assert await restorer.trainer_part(LAYOUT.schema) == two / "trainer.pt"
    flip(two / "trainer.pt", 0)
    assert await restorer.trainer_part(LAYOUT.schema) == one / "trainer.pt"
    (one / "trainer.pt").unlink()
    assert await restorer.trainer_part(LAYOUT.schema) is None


async def test_nothing_begins_beside_a_checkpoint_of_another_model(bench) -> None:
    bench.trainer_there = False
    path = await save(bench)
    restorer = bench.checkpointing.restorer
    restorer.check_model(LAYOUT)
    wider = [*SPECS[1:], replace(SPECS[0], shape=(6, 7))]
    other = Layout.build(wider, 128)
    assert restorer.newest(other.schema) is None
    with pytest.raises(SchemaMismatchError, match=r"weight has the shape \[5, 7\] in the checkpoint, \[6, 7\] in"):
        restorer.check_model(other)
    with pytest.raises(SchemaMismatchError, match="the checkpoint has weight, which the script does not train"):
        restorer.check_model(Layout.build(SPECS[1:], 128))
    assert path.exists()


async def test_a_model_that_lost_its_trainers_part_is_better_than_none(bench) -> None:
    one = await save(bench, "one")
    two = await save(bench, "two")
    restorer = bench.checkpointing.restorer
    (two / "trainer.pt").unlink()
    restorer.open()
    assert restorer.newest(LAYOUT.schema).path == one, "a whole one goes first"
    flip(one / "trainer.pt", 0)
    model_buffer = SharedModelBuffer.create(LAYOUT)
    assert not await restorer.load(restorer.newest(LAYOUT.schema), model_buffer), "its trainer's part is damaged"
    for _ in range(2):
        assert await restorer.load(restorer.newest(LAYOUT.schema), model_buffer)
    assert await restorer.trainer_part(LAYOUT.schema) is None

"""When a daemon writes checkpoints by itself, and which of those it finds it goes on from."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.core.adoption import RunProgress
from adpsgd_node.daemon.checkpoint import checkpointing
from adpsgd_node.daemon.checkpoint.checkpointing import first_after_s
from adpsgd_node.errors import SchemaMismatchError
from adpsgd_node.model_buffer import Layout, SharedModelBuffer
from support.checkpoint_bench import LONG_S, manifest_of
from support.checkpoints import LAYOUT, SPECS, flip


@pytest.mark.parametrize(
    ("interval_s", "size_bytes", "due_s"),
    [(300.0, 1e6, 30.0), (10.0, 1e6, 10.0), (300.0, 1.2e9, 120.0), (300.0, 1e12, 300.0)],
    ids=["small", "short interval", "100 M parameters with Adam", "huge"],
)
def test_the_first_one_comes_after_half_a_minute_or_as_soon_as_its_cost_allows(
    interval_s: float, size_bytes: float, due_s: float
) -> None:
    assert first_after_s(interval_s, size_bytes) == pytest.approx(due_s)


async def test_an_interval_of_zero_means_none_at_all(make) -> None:
    bench = make(interval_s=0)
    await bench.checkpointing.run()
    assert bench.checkpointing.newest() is None


async def test_one_comes_each_interval_as_long_as_the_run_goes_on(make) -> None:
    bench = make(interval_s=0.05)
    async with bench.answering():
        running = asyncio.create_task(bench.checkpointing.run())
        seen: list[Path] = []
        async with asyncio.timeout(LONG_S):
            while len(seen) < 3:
                bench.step()
                newest = bench.checkpointing.newest()
                if newest is not None and newest not in seen:
                    seen.append(newest)
                await asyncio.sleep(0.01)  # between two looks
        running.cancel()
    assert bench.total("written") >= 3
    assert manifest_of(seen[-1]).reason == "interval"


async def test_the_first_one_does_not_wait_for_a_long_interval(make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpointing, "FIRST_AFTER_S", 0.02)
    bench = make(interval_s=100 * LONG_S)
    async with bench.answering():
        running = asyncio.create_task(bench.checkpointing.run())
        async with asyncio.timeout(LONG_S):
            while bench.checkpointing.newest() is None:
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


async def test_what_is_there_at_the_start_is_offered_until_there_is_a_live_model(make) -> None:
    first = make()
    first.step(3)
    first.trainer_there = False
    path = await first.checkpointing.save("request", LONG_S)
    assert first.checkpointing.run_progress() is None, "its live model is better"
    second = make()
    second.training.has_model = False
    assert second.checkpointing.newest() == path
    assert second.checkpointing.run_progress() == RunProgress(samples=30, steps=3)
    assert second.checkpointing.age_s(asyncio.get_running_loop().time()) >= 0
    second.training.has_model = True
    assert second.checkpointing.run_progress() is None


async def test_a_damaged_checkpoint_is_not_loaded_nor_offered_any_more(make) -> None:
    first = make()
    first.trainer_there = False
    old = await first.checkpointing.save("request", LONG_S)
    first.training.model_buffer.live[:] = 2.0
    first.step()
    new = await first.checkpointing.save("request", LONG_S)
    flip(new / MODEL_FILE, -5)
    second = make(value=0.0)
    second.training.has_model = False
    restorer, model_buffer = second.checkpointing.restorer, second.training.model_buffer
    newest = restorer.newest(LAYOUT.schema)
    assert newest.path == new, "its size is right: only reading it tells"
    assert not await restorer.load(newest, model_buffer)
    assert model_buffer.live[0] == 0.0
    assert second.checkpointing.newest() == old
    assert await restorer.load(restorer.newest(LAYOUT.schema), model_buffer)
    assert model_buffer.live[0] == 1.0


async def test_the_newest_trainers_part_that_is_whole_is_restored(make) -> None:
    bench = make(keep=4)
    async with bench.answering("one"):
        one = await bench.checkpointing.save("request", LONG_S)
    async with bench.answering("two"):
        two = await bench.checkpointing.save("request", LONG_S)
    bench.trainer_there = False
    await bench.checkpointing.save("request", LONG_S)
    restorer = bench.checkpointing.restorer
    assert await restorer.trainer_part(LAYOUT.schema) == two / "trainer.pt"
    flip(two / "trainer.pt", 0)
    assert await restorer.trainer_part(LAYOUT.schema) == one / "trainer.pt"
    (one / "trainer.pt").unlink()
    assert await restorer.trainer_part(LAYOUT.schema) is None


async def test_nothing_begins_beside_a_checkpoint_of_another_model(make) -> None:
    bench = make()
    bench.trainer_there = False
    path = await bench.checkpointing.save("request", LONG_S)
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


async def test_a_model_that_lost_its_trainers_part_is_better_than_none(make) -> None:
    bench = make()
    async with bench.answering("one"):
        one = await bench.checkpointing.save("request", LONG_S)
    async with bench.answering("two"):
        two = await bench.checkpointing.save("request", LONG_S)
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

"""Tests of what the kernel tells of a trainer's threads, and of waiting for a turn."""

import asyncio
import os
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path

import pytest

from adpsgd_node.core.exchange.processor_share import ANSWER_CREDIT_S
from adpsgd_node.daemon.exchange import throttle as turns_module
from adpsgd_node.daemon.exchange.throttle import ProcessorLimiter, ThreadTimes, Throttle, kernel_reports_times
from adpsgd_node.daemon.runtime.upload_limit import UploadLimit
from adpsgd_node.model_buffer import Layout, Segment, SharedModelBuffer, TensorSpec
from support.virtual_clock import in_virtual_time


def test_counts_what_threads_ran_and_waited(tmp_path: Path) -> None:
    def tell(thread: int, ran_ms: int, waited_ms: int) -> None:
        folder = tmp_path / "7" / "task" / str(thread)
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "schedstat").write_text(f"{ran_ms}000000 {waited_ms}000000 5\n")

    times = ThreadTimes(7, tmp_path)
    assert not times.read(), "there is no such process"
    tell(7, 1000, 500)
    assert times.read()
    assert (times.ran_s, times.waited_s) == (0.0, 0.0)  # what was before does not count
    tell(7, 1300, 520)
    tell(8, 200, 10)  # a new thread
    assert times.read()
    assert (round(times.ran_s, 6), round(times.waited_s, 6)) == (0.5, 0.03)
    (tmp_path / "7" / "task" / "8" / "schedstat").unlink()  # has ended
    tell(7, 1400, 520)
    assert times.read()
    assert (round(times.ran_s, 6), round(times.waited_s, 6)) == (0.6, 0.03)


@pytest.mark.parametrize(("text", "told"), [("12 0 3\n", True), ("0 0 0\n", False), ("", False)])
def test_kernel_that_counts_no_times_is_found(text: str, told: bool, tmp_path: Path) -> None:
    (tmp_path / "self").mkdir()
    if text:
        (tmp_path / "self" / "schedstat").write_text(text)
    assert kernel_reports_times(tmp_path) is told


@pytest.mark.parametrize("told", [True, False])
async def test_slowdown_that_cannot_be_limited_is_logged(
    told: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "adpsgd_node")
    monkeypatch.setattr(turns_module, "kernel_reports_times", lambda: told)
    watching = asyncio.create_task(ProcessorLimiter(0.03, lambda: 0).watch())
    await asyncio.sleep(0)  # lets it begin
    watching.cancel()
    assert [text for text in caplog.messages if "--max-slowdown" in text] == caplog.messages
    assert bool(caplog.messages) is not told


def test_reads_this_kernel() -> None:
    times = ThreadTimes(os.getpid())
    assert times.read()
    until = time.thread_time() + 0.05
    while time.thread_time() < until:
        pass
    assert times.read()
    assert times.ran_s >= 0.04


async def test_nothing_waits_without_a_trainer() -> None:
    turns = ProcessorLimiter(0.03, lambda: 0)
    watching = asyncio.create_task(turns.watch())
    await asyncio.sleep(0)  # lets the others run
    async with asyncio.timeout(5):
        for _ in range(100):
            await turns.wait()
            assert turns.free()
    watching.cancel()


async def test_the_waits_of_the_device_limit_exchanges_even_if_the_kernel_reports_no_times(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ThreadTimes, "read", lambda _: False)
    monkeypatch.setattr(turns_module, "POLL_INTERVAL_S", 0.001)
    model_buffer = SharedModelBuffer.create(Layout.build([TensorSpec("w", (16,), "float32", Segment.PARAMETERS)], 64))
    turns = ProcessorLimiter(0.03, os.getpid, lambda: model_buffer)
    watching = asyncio.create_task(turns.watch())
    async with asyncio.timeout(60):
        while not turns.slowdown:
            model_buffer.header.device_wait_s += 1.0
            await asyncio.sleep(0.001)  # between two looks
    watching.cancel()
    model_buffer.close()
    assert turns.device_loss > 0.03
    assert turns.processors < 1


@pytest.fixture
def trainers() -> Iterator[list[subprocess.Popen[bytes]]]:
    """Two processes that want the same processor."""
    processor = min(os.sched_getaffinity(0))
    busy = f"import os; os.sched_setaffinity(0, {{{processor}}})\nwhile True: pass"
    running = [subprocess.Popen([sys.executable, "-c", busy]) for _ in range(2)]
    yield running
    for trainer in running:
        trainer.kill()
        trainer.wait()


@pytest.fixture
async def limited(trainers: list[subprocess.Popen[bytes]]) -> AsyncIterator[ProcessorLimiter]:
    """Turns of a daemon whose trainer waits for a processor."""
    turns = ProcessorLimiter(0.03, lambda: trainers[0].pid)
    watching = asyncio.create_task(turns.watch())
    async with asyncio.timeout(60):
        while turns.processors > 1:
            await turns.wait()
            await asyncio.sleep(0.05)  # between two looks
    yield turns
    watching.cancel()


async def test_exchanges_go_on_though_other_work_uses_all_of_the_share(limited: ProcessorLimiter) -> None:
    ended = threading.Event()

    def work() -> None:
        while not ended.is_set():
            pass

    other = threading.Thread(target=work)
    other.start()
    try:
        async with asyncio.timeout(60):
            for _ in range(3):
                await limited.wait()
    finally:
        ended.set()
        other.join()


async def use(turns: ProcessorLimiter) -> None:
    """Do work that takes more processor time than a slow test can earn meanwhile."""

    async def work() -> None:
        patch.setattr(time, "thread_time", partial(float, time.thread_time() + 1000))

    with pytest.MonkeyPatch.context() as patch:
        await turns.meter(work())


async def test_nobody_is_free_to_work_while_what_was_used_is_to_be_earned(limited: ProcessorLimiter) -> None:
    limited.free()  # counts from here on
    await use(limited)
    assert not limited.free()
    await limited.wait()
    async with asyncio.timeout(60):
        while not limited.free():
            await asyncio.sleep(0.05)  # until it is earned


@in_virtual_time
async def test_a_node_answers_at_once_and_makes_up_for_it_before_its_own_next_exchange() -> None:
    loop, turns = asyncio.get_running_loop(), ProcessorLimiter(0.1, lambda: 1)
    turns._watched_pid, turns._share.processors = 1, 0.1
    assert turns.free()
    turns._spend(0.01)
    began, own = loop.time(), asyncio.create_task(turns.wait())
    await asyncio.sleep(0.05)  # half of its wait
    await turns.wait_to_answer()
    assert loop.time() - began == pytest.approx(0.05)
    turns._spend(0.01)
    await own
    assert loop.time() - began == pytest.approx(0.2)

    turns._spend(0.04)  # peers ask too often
    await turns.wait_to_answer()
    assert loop.time() - began == pytest.approx(0.2 + 0.4 - ANSWER_CREDIT_S)


async def test_chunks_that_learning_needs_do_not_wait_for_processors(trainers: list[subprocess.Popen[bytes]]) -> None:
    model_buffer = SharedModelBuffer.create(
        Layout.build([TensorSpec("weight", (200 * 1024,), "float32", Segment.PARAMETERS)], 4096)
    )
    turns = ProcessorLimiter(0.03, lambda: trainers[0].pid, lambda: model_buffer)
    watching = asyncio.create_task(turns.watch())

    async def free() -> bool:
        await use(turns)
        return turns.free()

    async with asyncio.timeout(60):
        while turns.processors > 1:
            await turns.wait()
            await asyncio.sleep(0.05)  # between two looks
    watching.cancel()  # the share stays as it is
    await turns.wait()
    assert not await free()
    await asyncio.sleep(0.1)  # the step takes time
    model_buffer.header.step += 1
    assert [await free() for _ in range(11)] == [True] * 10 + [False]  # a twentieth of its 200 chunks
    model_buffer.close()


@in_virtual_time
async def test_a_model_for_a_joining_node_waits_for_the_link_but_not_for_processors() -> None:
    loop, turns = asyncio.get_running_loop(), ProcessorLimiter(0.1, lambda: 1)
    turns._watched_pid, turns._share.processors = 1, 0.1
    throttle, began = Throttle(turns, UploadLimit(1 << 20)), loop.time()
    assert turns.free()
    turns._spend(0.04)
    await throttle.wait_for_link(1)
    assert loop.time() == began
    for _ in range(10):
        await throttle.wait_for_link(1 << 20)
    assert loop.time() - began > 8

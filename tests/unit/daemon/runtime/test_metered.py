"""Tests of counting what a coroutine takes of the processors."""

from __future__ import annotations

import asyncio
import gc
import time

import pytest

from adpsgd_node.daemon.exchange.throttle import MeteredCoroutine


def work(seconds: float) -> None:
    until = time.thread_time() + seconds
    while time.thread_time() < until:
        pass


async def test_counts_its_own_steps_and_nothing_else() -> None:
    steps: list[float] = []

    async def mine() -> str:
        work(0.02)
        await asyncio.sleep(0.01)  # others work meanwhile
        work(0.03)
        return "done"

    async def others() -> None:
        work(0.2)

    other = asyncio.create_task(others())
    assert await MeteredCoroutine(mine(), steps.append) == "done"
    await other
    assert 0.05 <= sum(steps) < 0.2


async def test_errors_pass_in_both_directions() -> None:
    async def wait() -> None:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            await asyncio.sleep(0)  # an ending may wait
            raise ValueError("mine") from None

    task = asyncio.create_task(MeteredCoroutine(wait(), lambda _: None))
    await asyncio.sleep(0)  # lets it begin
    task.cancel()
    with pytest.raises(ValueError, match="mine"):
        await task


async def test_cancelled_before_it_began_it_leaves_no_warning(recwarn: pytest.WarningsRecorder) -> None:
    async def never() -> None:
        raise AssertionError("it began")

    task = asyncio.create_task(MeteredCoroutine(never(), lambda _: None))
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    del task
    gc.collect()
    assert not recwarn.list

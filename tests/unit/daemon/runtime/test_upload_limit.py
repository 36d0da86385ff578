"""Tests of how much a node sends, on a virtual clock."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from adpsgd_node.daemon.runtime.upload_limit import UploadLimit
from support.virtual_clock import in_virtual_time


async def seconds_for(limit: UploadLimit, messages: int, streams: int) -> float:
    async def send() -> None:
        for _ in range(messages):
            await limit.wait_to_send(1000)

    loop = asyncio.get_running_loop()
    began = loop.time()
    await asyncio.gather(*(send() for _ in range(streams)))
    return loop.time() - began


@in_virtual_time
async def test_all_streams_share_one_rate_and_another_limit_holds_at_once() -> None:
    assert await seconds_for(UploadLimit(10_000), 100, 3) == pytest.approx(30, rel=0.02)
    limit = UploadLimit(0)
    assert await seconds_for(limit, 100, 3) == 0
    for rate, seconds in [(10_000, pytest.approx(10, rel=0.02)), (100_000, pytest.approx(1, rel=0.1)), (0, 0)]:
        limit.change(rate)
        assert await seconds_for(limit, 100, 1) == seconds


@in_virtual_time
async def test_a_message_that_is_given_up_leaves_its_share_to_others() -> None:
    limit = UploadLimit(1000)
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(limit.wait_to_send(100_000), 1.0)
    assert await seconds_for(limit, 1, 1) <= 1

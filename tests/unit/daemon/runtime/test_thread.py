"""What waits for a disk that does not answer holds up neither its owner's end nor the threads of others."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator

import pytest

from adpsgd_node.daemon.runtime import task
from adpsgd_node.daemon.runtime.task import check_disk_answers, clean_up, in_thread, wait_for_threads

LONG_S = 20.0


@pytest.fixture
def disk() -> Iterator[threading.Event]:
    """A disk for which calls `wait` until it is `set` to answer."""
    disk = threading.Event()
    yield disk
    disk.set()


async def test_what_was_cancelled_is_waited_for_as_long_as_it_goes_on(disk: threading.Event) -> None:
    done: list[bool] = []
    writing = asyncio.create_task(in_thread(lambda: done.append(disk.wait(LONG_S))))
    await asyncio.sleep(0)  # it has begun
    writing.cancel()
    asyncio.get_running_loop().call_later(0.05, disk.set)
    with pytest.raises(asyncio.CancelledError):
        await writing
    assert done


async def test_nothing_is_tidied_up_and_in_the_end_nothing_tried_on_a_disk_that_does_not_answer(disk, monkeypatch):
    monkeypatch.setattr(task, "GIVE_UP_S", 0.01)
    task.provide_threads()
    check_disk_answers()
    for _ in range(task.MAX_GIVEN_UP):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(in_thread(lambda: disk.wait(LONG_S)), 0.01)
        assert not await wait_for_threads(0.01)
    with pytest.raises(OSError, match="does not answer: 8 "):
        check_disk_answers()
    tidied: list[bool] = []
    await clean_up(lambda: tidied.append(True))
    assert await in_thread(lambda: True), "other disks are written to"
    assert not tidied
    disk.set()
    assert await wait_for_threads(LONG_S)
    check_disk_answers()
    await clean_up(lambda: tidied.append(True))
    assert tidied


async def test_tidying_up_waits_no_longer_than_other_work(disk: threading.Event, monkeypatch) -> None:
    monkeypatch.setattr(task, "GIVE_UP_S", 0.01)
    await asyncio.wait_for(clean_up(lambda: disk.wait(LONG_S)), LONG_S)
    disk.set()
    assert await wait_for_threads(LONG_S)


async def test_work_that_begins_during_the_wait_for_threads_is_no_sign_of_a_dead_disk(disk: threading.Event) -> None:
    first = threading.Event()
    working = [asyncio.ensure_future(in_thread(lambda: first.wait(LONG_S)))]
    await asyncio.sleep(0)
    waiting = asyncio.ensure_future(wait_for_threads(LONG_S))
    await asyncio.sleep(0)
    working.append(asyncio.ensure_future(in_thread(lambda: disk.wait(LONG_S))))
    await asyncio.sleep(0)
    first.set()
    await working[0]
    await asyncio.sleep(0.01)
    disk.set()
    assert await waiting
    await working[1]

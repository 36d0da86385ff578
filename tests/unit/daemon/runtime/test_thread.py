"""What waits for a disk that does not answer holds up neither its owner's end nor the threads of others."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator

import pytest

from adpsgd_node.daemon.runtime import task
from adpsgd_node.daemon.runtime.task import check_disk_answers, clean_up, in_thread, wait_for_threads

LONG_S = 20.0


class DeadDisk:
    """Calls wait for it until it answers."""

    def __init__(self) -> None:
        self._answers = threading.Event()

    def write(self) -> None:
        self._answers.wait(LONG_S)

    def answer(self) -> None:
        self._answers.set()


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[DeadDisk]:
    monkeypatch.setattr(task, "GIVE_UP_S", 0.01)
    disk = DeadDisk()
    yield disk
    disk.answer()


async def give_up(disk: DeadDisk) -> None:
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01):
            await in_thread(disk.write)


async def test_a_call_that_never_returns_is_given_up_and_known_until_it_does(disk: DeadDisk) -> None:
    await give_up(disk)
    assert not await wait_for_threads(0.01)
    disk.answer()
    assert await wait_for_threads(LONG_S)


async def test_what_was_cancelled_is_waited_for_as_long_as_it_goes_on(monkeypatch: pytest.MonkeyPatch) -> None:
    disk, done = DeadDisk(), []

    def write() -> None:
        disk.write()
        done.append(True)

    writing = asyncio.create_task(in_thread(write))
    await asyncio.sleep(0)  # it has begun
    writing.cancel()
    asyncio.get_running_loop().call_later(0.05, disk.answer)
    with pytest.raises(asyncio.CancelledError):
        await writing
    assert done


async def test_nothing_is_tidied_up_and_in_the_end_nothing_tried_on_a_disk_that_does_not_answer(disk: DeadDisk) -> None:
    task.provide_threads()
    check_disk_answers()
    for _ in range(task.MAX_GIVEN_UP):
        await give_up(disk)
    with pytest.raises(OSError, match="the disk does not answer: 8 earlier reads or writes"):
        check_disk_answers()
    tidied: list[bool] = []
    await clean_up(lambda: tidied.append(True))
    assert await in_thread(lambda: True), "other disks are written to"
    assert not tidied
    disk.answer()
    assert await wait_for_threads(LONG_S)
    check_disk_answers()
    await clean_up(lambda: tidied.append(True))
    assert tidied


async def test_tidying_up_waits_no_longer_than_other_work(disk: DeadDisk) -> None:
    async with asyncio.timeout(LONG_S):
        await clean_up(disk.write)
    disk.answer()
    assert await wait_for_threads(LONG_S)

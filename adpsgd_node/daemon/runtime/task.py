"""Run work concurrently in the daemon: in background tasks of the event loop, or in threads beside it.

`Tasks` runs named background tasks, and reports those that fail. `Watch` lets a task wait for a condition, which is
checked again after each notification.

`in_thread` runs blocking work, such as writing to a disk. A disk may never answer, and a thread that waits for it
cannot be ended. So when the owner of such work is cancelled, the thread is abandoned after a while. Only a few threads
may be abandoned, and a node exits without waiting for them.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

MAX_TASKS = 4096
"""Limit of the background tasks that one node runs at the same time."""

GIVE_UP_S = 10.0
"""How long to wait for cancelled work before it is abandoned: enough for one call that writes a few megabytes."""
MAX_GIVEN_UP = 8
"""Abandoned calls that may wait for a disk; `check_disk_answers` refuses further ones."""
MAX_THREADS = 32
"""Threads for blocking work: enough for abandoned calls and all that runs at the same time."""

R = TypeVar("R")

_running: set[asyncio.Future[Any]] = set()
"""All work in threads that has not ended, including what was abandoned."""
_given_up: set[asyncio.Future[Any]] = set()
"""Abandoned work that has not ended."""


async def end(task: asyncio.Task[Any]) -> None:
    """Cancel a task unless it has ended, and ignore its result or exception."""
    if not task.done():  # waiting for an ended task would cost two rounds of the event loop
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    elif not task.cancelled():
        task.exception()  # else asyncio logs that it was never retrieved


class Tasks:
    """The background tasks of one owner. `fault` is called with the name and the error of a task that fails."""

    def __init__(self, fault: Callable[[str, BaseException], None]) -> None:
        self._fault = fault
        self._tasks: set[asyncio.Task[Any]] = set()

    def __len__(self) -> int:
        return len(self._tasks)

    def start(self, name: str, coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run `coroutine` in a task with this name."""
        if len(self._tasks) >= MAX_TASKS:
            coroutine.close()
            raise RuntimeError(f"cannot start the background task {name!r}: {MAX_TASKS} are running already")
        task = asyncio.get_running_loop().create_task(coroutine, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[Any]) -> None:
        """Forget a task that has ended, and report its error, if any."""
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._fault(task.get_name(), error)

    def names(self) -> list[str]:
        """Return the names of the running tasks, sorted."""
        return sorted(task.get_name() for task in self._tasks)

    async def cancel(self, limit_s: float | None = None) -> None:
        """Cancel all tasks and wait for their end, at most `limit_s`: one may wait for a disk that does not answer."""
        tasks = set(self._tasks)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks, timeout=limit_s)


def provide_threads() -> None:
    """Allow the running loop `MAX_THREADS`: on a small machine asyncio has five, which one dead disk could block."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(MAX_THREADS, "blocking"))


async def in_thread(work: Callable[[], R]) -> R:
    """Run `work` in a thread and return its result.

    When cancelled, it still waits for `work` to end, for `GIVE_UP_S` at most, so that cleaning up (such as removing
    half-written files) does not run at the same time.
    """
    running = asyncio.ensure_future(asyncio.to_thread(work))
    _running.add(running)
    running.add_done_callback(_forget)
    try:
        return await asyncio.shield(running)
    except asyncio.CancelledError:
        await asyncio.wait({running}, timeout=GIVE_UP_S)
        if not running.done():
            _given_up.add(running)
        raise


async def clean_up(work: Callable[[], object]) -> None:
    """Run `work` to clean up after a failure, unless the disk does not answer: the node's next start cleans up too."""
    if not _given_up:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(GIVE_UP_S):
                await in_thread(work)


def check_disk_answers() -> None:
    """Raise `OSError` if too many calls already wait for a disk that does not answer."""
    if len(_given_up) >= MAX_GIVEN_UP:
        raise OSError(
            errno.EIO, f"the disk does not answer: {len(_given_up)} earlier reads or writes still wait for the disk"
        )


async def wait_for_threads(limit_s: float) -> bool:
    """Wait until no thread has work left. Returns False if one is still working after `limit_s`."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(limit_s):
            while _running:  # further work may begin meanwhile
                await asyncio.wait(_running)
    return not _running


def _forget(ended: asyncio.Future[Any]) -> None:
    """Remove work that has ended from both sets."""
    _running.discard(ended)
    _given_up.discard(ended)
    if not ended.cancelled():
        ended.exception()  # else asyncio logs that it was never retrieved


class Watch:
    """A condition without a lock, for one event loop: `notify` after each change, `until` waits for a predicate."""

    def __init__(self) -> None:
        self._waiters: set[asyncio.Future[None]] = set()

    def notify(self) -> None:
        """Wake all waiters, which check their conditions again."""
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def until(self, holds: Callable[[], bool], timeout_s: float | None = None) -> bool:
        """Wait until `holds()` is true. Returns False if it is not within `timeout_s` (None: no limit)."""
        loop = asyncio.get_running_loop()
        deadline = None if timeout_s is None else loop.time() + timeout_s
        while not holds():
            waiter: asyncio.Future[None] = loop.create_future()
            self._waiters.add(waiter)
            try:
                async with asyncio.timeout_at(deadline):
                    await waiter
            except TimeoutError:
                return holds()
            finally:
                self._waiters.discard(waiter)
        return True

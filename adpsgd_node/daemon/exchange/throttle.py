"""Limit what exchanges take from others: processor time from the trainer, and bandwidth from the link.

`Throttle` combines the limits that all sending of a node shares. `ProcessorLimiter` makes exchanges wait when they
would slow the trainer down. `MeteredCoroutine` measures the processor time of one coroutine among the others on its
event loop, and `ThreadTimes` how long the threads of a process run and wait for a processor.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Coroutine, Generator
from pathlib import Path
from typing import Any, TypeVar

from adpsgd_node.core.exchange.processor_share import (
    ANSWER_CREDIT_S,
    KEPT,
    LONGEST_WAIT_S,
    DueChunks,
    ProcessorShare,
    Usage,
)
from adpsgd_node.daemon.runtime.upload_limit import UploadLimit
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.telemetry.log import EventLog

T = TypeVar("T")

POLL_INTERVAL_S = 0.5
QUIET_INTERVAL_S = 2.0
"""The same while exchanges take too little to slow the trainer down by more than allowed."""
LARGEST_COST = 0.002
"""Part of one processor that reading thread times may take: with thousands of threads it is done less often."""

SHORTEST_S = 0.002
"""A shorter wait is not worth waking the event loop again."""
LOOP_S = 4e-5
"""Approximate cost of the event loop itself for one step: polling sockets and calling what became ready."""


class Throttle:
    """The limits that all sending of one node shares; without arguments there are none."""

    def __init__(self, limiter: ProcessorLimiter | None = None, upload_limit: UploadLimit | None = None) -> None:
        self._limiter = limiter
        self._upload_limit = upload_limit

    async def turn(self) -> None:
        """Wait until the next chunk may be processed, or an exchange may start."""
        if self._limiter is not None:
            await self._limiter.wait()

    async def turn_to_answer(self) -> None:
        """Wait until an exchange that a peer has started may begin."""
        if self._limiter is not None:
            await self._limiter.wait_to_answer()

    def free(self) -> bool:
        """Return whether `turn` would return at once; after True, the caller must do the work at once."""
        return self._limiter is None or self._limiter.free()

    def meter(self, work: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
        """Return `work` wrapped so that its processor time delays later turns."""
        return work if self._limiter is None else self._limiter.meter(work)

    def lost_s(self) -> float:
        """Return the time that the trainer has lost to exchanges so far."""
        return 0.0 if self._limiter is None else self._limiter.lost_s()

    def pause_s(self, count: int) -> float:
        """Record that `count` bytes were sent. Returns the seconds to wait before sending more."""
        return 0.0 if self._upload_limit is None else self._upload_limit.pause_s(count)

    async def give(self, count: int) -> None:
        """Wait until `count` bytes may be processed and sent outside of exchanges."""
        await self.turn()
        await self.wait_for_link(count)

    async def wait_for_link(self, count: int) -> None:
        """Like `give`, for a transfer that happens once, and for which a machine or the user waits.

        Spreading its processor time over more steps would save the trainer nothing.
        """
        if self._upload_limit is not None:
            await self._upload_limit.wait_to_send(count)


UNLIMITED = Throttle()


def kernel_reports_times(proc: Path = Path("/proc")) -> bool:
    """Return whether this kernel reports how long threads run and wait for a processor (schedstat).

    Other kernels have no such file, or one with only zeros.
    """
    with contextlib.suppress(OSError, ValueError, IndexError):  # there is no such file
        return int((proc / "self" / "schedstat").read_text().split()[0]) > 0
    return False


class ThreadTimes:
    """Seconds that the threads of a process have run, and waited for a processor, since the first `read`."""

    def __init__(self, pid: int, proc: Path = Path("/proc")) -> None:
        self.ran_s = 0.0
        self.waited_s = 0.0
        self._tasks = proc / str(pid) / "task"
        self._last: dict[str, tuple[int, int]] = {}

    def read(self) -> bool:
        """Update both times from each thread's `schedstat` (see the kernel's sched-stats.rst); False: not available."""
        times: dict[str, tuple[int, int]] = {}
        with contextlib.suppress(OSError, ValueError):  # this kernel does not report them
            for task in self._tasks.iterdir():
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # a thread that has just ended
                    ran, waited, _ = (task / "schedstat").read_text().split()
                    times[task.name] = int(ran), int(waited)
        for name, (ran_ns, waited_ns) in times.items():
            # A thread that is new since the last call counts from zero. The first call only sets the starting point.
            before = self._last.get(name, (0, 0) if self._last else (ran_ns, waited_ns))
            self.ran_s += (ran_ns - before[0]) / 1e9
            self.waited_s += (waited_ns - before[1]) / 1e9
        self._last = times
        return bool(times)


class ProcessorLimiter:
    """Makes the exchanges of one daemon wait when they take too much time from the trainer or its device."""

    def __init__(
        self,
        max_slowdown: float,
        trainer_pid: Callable[[], int],
        model_buffer: Callable[[], ModelBuffer | None] = lambda: None,
    ) -> None:
        """max_slowdown: part of its speed that the trainer may lose, as in `--max-slowdown`; 1 or more: no limit.

        `trainer_pid` returns the process id of a trainer that makes steps without waiting for exchanges; 0: there is
        none. `model_buffer` returns the trainer's model buffer.
        """
        self._share = ProcessorShare(max_slowdown)
        self._unlimited = max_slowdown >= 1
        self._harmless_s = KEPT * max_slowdown * POLL_INTERVAL_S
        """Processor time between two measurements that exchanges keep under any limit."""
        self._trainer_pid = trainer_pid
        self._model_buffer = model_buffer
        self._due = DueChunks()
        """Chunks that may be averaged without a wait, so that the whole model is averaged often enough."""
        self._watched_pid = 0
        """Process whose threads `watch` measures; 0: none."""
        self._spent_s = 0.0
        """Processor time of all exchanges so far."""
        self._queue = asyncio.Lock()
        """Held by the piece of work that waits for its turn; the next ones queue behind it."""

    @property
    def processors(self) -> float:
        """Number of processors that exchanges may keep busy; infinite: no limit."""
        return self._share.processors

    @property
    def slowdown(self) -> float:
        """Part of the trainer's speed that exchanges cost, if it is more than allowed; else 0."""
        return self._share.excess

    @property
    def device_loss(self) -> float:
        """Part of the recent time for which the trainer's device has waited for copies from and to the host."""
        return self._share.device_loss

    def lost_s(self) -> float:
        """Return the time that the trainer has lost to exchanges so far; 0 without a limit, as nothing is measured."""
        return self._share.lost_s

    async def watch(self) -> None:
        """Measure the waits of the trainer's threads and device regularly, until cancelled."""
        times: ThreadTimes | None = None
        if not self._unlimited and not kernel_reports_times():
            EventLog("exchange").info(
                "this node cannot keep to --max-slowdown, because the kernel of this machine does not report how long "
                "threads wait for a processor. If averaging with other nodes slows the training down too much, start "
                "this node again with a smaller --exchanges-per-step, such as 0.5"
            )
        spent_s = 0.0
        while not self._unlimited:
            began = time.thread_time()
            pid = self._trainer_pid()
            if pid != self._watched_pid:
                self._share.forget()
                self._watched_pid, times = pid, ThreadTimes(pid) if pid else None
            if times is not None:
                times.read()  # if the kernel reports nothing, only the waits of the device count
                besides_s = time.process_time() - self._spent_s  # what this daemon used for anything but exchanges
                model_buffer = self._model_buffer()
                header = None if model_buffer is None else model_buffer.header
                hooks_s, device_s = (0.0, 0.0) if header is None else (header.hooks_s, header.device_wait_s)
                usage = Usage(self._spent_s, times.ran_s, times.waited_s, besides_s, hooks_s, device_s)
                self._share.update(usage, asyncio.get_running_loop().time())
            quiet = self._watched_pid and self._spent_s and self._spent_s - spent_s < self._harmless_s
            spent_s, pause_s = self._spent_s, QUIET_INTERVAL_S if quiet else POLL_INTERVAL_S
            await asyncio.sleep(max(pause_s, (time.thread_time() - began) / LARGEST_COST))

    async def wait(self) -> None:
        """Wait until the next piece of work may start: one chunk, or an exchange that this node starts."""
        loop = asyncio.get_running_loop()
        async with self._queue:  # first come, first served: an exchange that waits too long misses its deadline
            wait_s, until = self._share.wait_s(self._spent_s, loop.time()), loop.time() + LONGEST_WAIT_S
            if wait_s and self._must_wait():
                await asyncio.sleep(wait_s)  # makes up for the processor time used before
                while True:
                    wait_s = min(self._share.wait_s(self._spent_s, loop.time()), until - loop.time())
                    if wait_s < SHORTEST_S:
                        break
                    await asyncio.sleep(wait_s)  # makes up for the exchanges that this node has answered meanwhile

    async def wait_to_answer(self) -> None:
        """Wait until a peer's exchange may begin. That is usually at once, and this node's own next one waits more."""
        wait_s = self._share.wait_s(self._spent_s, asyncio.get_running_loop().time()) - ANSWER_CREDIT_S
        if wait_s > 0 and self._must_wait():
            await asyncio.sleep(wait_s)  # the peers ask more often than this node can afford

    def free(self) -> bool:
        """Return whether the next piece of work need not wait; after True, the caller must do it at once."""
        if self._queue.locked():
            return False
        waits = self._watched_pid and self._share.wait_s(self._spent_s, asyncio.get_running_loop().time())
        return not waits or self._take_due()

    def _must_wait(self) -> bool:
        """Return whether work beyond the share waits. It does while the trainer makes steps, unless a chunk is due."""
        return bool(self._watched_pid) and self._watched_pid == self._trainer_pid() and not self._take_due()

    def _take_due(self) -> bool:
        """Count one due chunk as exchanged, which happens regardless of its cost; return False if none is due."""
        model_buffer, now = self._model_buffer(), asyncio.get_running_loop().time()
        return model_buffer is not None and self._due.take(
            model_buffer.header.step, len(model_buffer.layout.chunks), now
        )

    def meter(self, work: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
        """Return `work` wrapped so that its processor time is counted."""
        return work if self._unlimited else MeteredCoroutine(work, self._spend)

    def _spend(self, seconds: float) -> None:
        self._spent_s += seconds


class MeteredCoroutine(Coroutine[Any, Any, T]):
    """A coroutine that passes the processor seconds of each of its steps to `spent`, without tasks that it starts."""

    def __init__(self, work: Coroutine[Any, Any, T], spent: Callable[[float], None]) -> None:
        self.__qualname__ = getattr(work, "__qualname__", type(self).__qualname__)  # shown by asyncio's debug output
        self._work = work
        self._spent = spent

    def send(self, value: Any) -> Any:
        return self._step(self._work.send, value)

    def throw(self, *error: Any) -> Any:
        return self._step(self._work.throw, *error)

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Generator[Any, Any, T]:
        return self

    def __iter__(self) -> MeteredCoroutine[T]:
        return self

    def __next__(self) -> Any:
        return self.send(None)

    def _step(self, go_on: Callable[..., Any], *args: Any) -> Any:
        """Run the coroutine until it waits again, by its method `go_on`, and report the processor time of that."""
        began = time.thread_time()
        try:
            return go_on(*args)
        finally:
            self._spent(time.thread_time() - began + LOOP_S)

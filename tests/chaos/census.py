"""Find tasks of an event loop that should have ended long ago.

Every wait of a node has a time limit, and those of exchanges, packets, joins and calls are at most a minute. Older
tasks are allowed only if they are listed here: tasks that live as long as their node or its trainer, and, during
faults, reconciling with a dead peer. All other old tasks hang.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Coroutine
from typing import Any
from weakref import WeakKeyDictionary

__all__ = ["OLD_S", "QUIET_S", "TaskAges"]

OLD_S = 75.0
"""Age in seconds from which a task that should end counts as hung: the longest time limit, plus the time for which the
suite stops a process, plus a margin for a busy machine."""

QUIET_S = 40.0
"""Seconds after the last fault, with all nodes training, within which every earlier task must have ended. The longest
limits that then apply, in seconds: an exchange with a peer of unknown rate 31 (30, and a second for the 230 KB of the
model; 10 once the rate is known, and twice that after each timeout), a connection whose other end is gone 30 (gRPC's
keepalive: 20 to ask, 10 to wait), fetched chunks 30, a settling 17 (one call of 12, and the longest pause, 5), a
look-up 5, a join 4, a packet 2. The rest is a margin."""

LASTING = re.compile(
    r"supervise|admin socket|curves|trainer link.*|trainer exit|loop lag|processors|bulk .*|disks|remind to join|pulse"
    r"|checkpoints|checkpoint now and then|share samples|port|late script|later trainings"
)
"""Names of tasks that may live as long as their node or its trainer: they run and watch the script, check the machine
and its port, listen, start exchanges, write checkpoints, or look after a script's later trainings. `remind to join`
sleeps for a minute after each start of a script."""

WAITING = re.compile(r"reconcile exchange .*")
"""Names of tasks that may wait while their peer is dead or cut off: they have no limit during faults."""

LASTING_CODE = re.compile(
    r"App\.main|_run|ScriptOutput\..*|_server_main_loop|Server\..*|AioServer\..*|RequestHandler\.start|_wait_for_shutdown.*"
    r"|server_coro_wrapper|_schedule_rpc_coro|SharedPort\._serve"
)
"""Functions of long-lived tasks: those of libraries, those that read a script's output, and those that carry a
connection of gRPC, which stays open as long as its peer lives."""


MAX_LATE = 100


class TaskAges:
    """The tasks of one loop, with start time and code. Counts those created after `install`."""

    def __init__(self, woke_s: Callable[[], float] = lambda: 0.0) -> None:
        """woke_s: when a long sleep of this process has ended, by the loop's clock; ages count from then on."""
        self._woke_s = woke_s
        self._born: WeakKeyDictionary[asyncio.Task[Any], tuple[float, str]] = WeakKeyDictionary()
        self._late: list[str] = []

    def install(self, loop: asyncio.AbstractEventLoop) -> None:
        for task in asyncio.all_tasks(loop):
            self._note(task)
        loop.set_task_factory(self._make)

    def _make(self, loop: asyncio.AbstractEventLoop, code: Coroutine[Any, Any, Any], **options: Any) -> Any:
        task = asyncio.Task(code, loop=loop, **options)
        self._note(task)
        task.add_done_callback(self._ended)
        return task

    def _note(self, task: asyncio.Task[Any]) -> None:
        code = task.get_coro()  # compiled code loses its name when it ends
        self._born[task] = task.get_loop().time(), getattr(code, "__qualname__", None) or repr(code)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        """Record a task that was too old when it ended, even if the end of the loop has cancelled it."""
        began_s, code = self._born[task]
        age_s, name = task.get_loop().time() - max(began_s, self._woke_s()), task.get_name()
        if age_s > OLD_S and not _lasts(name, code) and not WAITING.fullmatch(name) and len(self._late) < MAX_LATE:
            self._late.append(f"{name} ({code}), ended {age_s:.0f} s old")

    def begun_s(self, loop: asyncio.AbstractEventLoop) -> dict[str, float]:
        """Describe the tasks that must end at some time, each with its start by the loop's clock."""
        found: dict[str, float] = {}
        for task in asyncio.all_tasks(loop):
            began_s, code = self._born[task]
            if not _lasts(task.get_name(), code):
                text = f"{task.get_name()} ({code})"
                found[text] = max(self._woke_s(), min(began_s, found.get(text, began_s)))
        return found

    def hung(self, loop: asyncio.AbstractEventLoop, old_s: float = OLD_S) -> list[str]:
        """Describe the tasks older than `old_s` that should have ended, even during faults."""
        now = loop.time()
        tasks = self.begun_s(loop).items()
        old = [f"{text}, {now - s:.0f} s old" for text, s in tasks if now - s > old_s and not WAITING.match(text)]
        return sorted([*old, *self._late])

    def late(self) -> list[str]:
        """Describe the tasks that were too old when they ended."""
        return sorted(self._late)


def _lasts(name: str, code: str) -> bool:
    return bool(LASTING.fullmatch(name) or LASTING_CODE.fullmatch(code))

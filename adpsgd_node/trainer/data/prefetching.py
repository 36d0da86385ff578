"""Load the batches of a prefetching thread in the training thread, when the script needs them.

Such a thread, like that of `BackgroundGenerator`, reads the loader and fills a `queue.Queue`. How far it is ahead
changes from step to step, so the node could not tell which batches a step has had. And taking a batch may end the pass,
the epoch or the script, which must happen between two steps, and in the training thread.

So the thread's `next` waits until the script finds the queue empty, and then runs inside the script's `get`. To the
node, that is a plain loop. The loader's workers still read ahead.
"""

from __future__ import annotations

import functools
import sys
import threading
import time
from collections.abc import Callable
from concurrent import futures
from queue import Queue
from types import CodeType
from typing import Any

from adpsgd_node.errors import AdpsgdError
from adpsgd_node.source.frames import is_of_script, local_variables, script_frames
from adpsgd_node.system.patches import Patch

PATIENCE_S = 120.0
"""How long a thread waits for the script's first `get`, or for a script that stands still. The script may be
evaluating or saving, but it may also be waiting for another signal of that thread."""
MAX_LOOKS = 10
"""A script polls if it finds the queue empty more often than this for one batch. Fewer looks may only be for a log."""
POLL_S = 0.2
"""How often a waiting thread looks whether the script wants it to end."""

_is_served: dict[CodeType, bool] = {}
"""For each function that fills a queue, whether the script waits for that queue; no entry until that is known."""
_waiting_lines: set[tuple[CodeType, int]] = set()
"""Where the script has stood still for `PATIENCE_S`. A script that waits there in every epoch loses that time once."""
_trainers: dict[int, None] = {}
"""The ids of the threads that have called `note_training`, in the order of their first calls."""
_thread = threading.local()
"""Has the attribute `trains` in a thread that has called `note_training`, and `is_polled` if its queue is polled."""


def note_training() -> None:
    """Note that this thread trains. It then takes its own batches, although it may report its results to a queue."""
    _thread.trains = True
    _trainers[threading.get_ident()] = None


def on_demand(take: Callable[[], Any]) -> Any:
    """Return the batch that `take` returns. In a thread that fills a queue, the queue's reader makes that call."""
    if _trains() or hasattr(_thread, "is_polled") or (found := _filling()) is None:
        return take()
    code, queues = found
    request, deadline, script = _Request(take, code), time.monotonic() + PATIENCE_S, _ScriptWatch()
    try:
        while not request.batch.done():
            if request.looks > MAX_LOOKS:
                _thread.is_polled = True
            elif time.monotonic() > deadline:
                _is_served.setdefault(code, False)
            is_unserved = hasattr(_thread, "is_polled") or not _is_served.get(code, True)
            if not request.is_claimed and (is_unserved or _is_joined() or script.stands_still()) and request.claim():
                return take()
            if not threading.main_thread().is_alive() and request.claim():
                raise StopIteration
            for queue in queues:  # each time, as another thread may have posted to the same queue
                request.post(queue)
            futures.wait([request.batch], POLL_S)
    finally:
        for queue in queues:
            vars(queue).pop("_qsize", None)
    return request.batch.result()


def _trains() -> bool:
    return hasattr(_thread, "trains") or threading.current_thread() is threading.main_thread()


class _Request:
    """A thread's request for its next batch."""

    def __init__(self, take: Callable[[], Any], code: CodeType) -> None:
        self.batch: futures.Future[Any] = futures.Future()
        self.looks = 0
        self._take, self._code, self._claimed = take, code, threading.Lock()

    @property
    def is_claimed(self) -> bool:
        return self._claimed.locked()

    def claim(self) -> bool:
        """Return whether the caller is the first that wants to answer this request."""
        return self._claimed.acquire(blocking=False)

    def post(self, queue: Queue[Any]) -> None:
        """Make the thread that waits for this queue answer the request, even if that thread is waiting already."""
        with (condition := queue.not_empty):
            Patch.PREFETCHING.put(condition, "wait", functools.partial(self._wait, condition))
            Patch.PREFETCHING.put(queue, "_qsize", functools.partial(self._size, queue))
            condition.notify_all()

    def _size(self, queue: Queue[Any]) -> int:
        """Replace `Queue._qsize`, which `empty`, `full`, `qsize` and `get_nowait` all call."""
        size = type(queue)._qsize(queue)
        self.looks += not size and _trains() and not self.is_claimed
        return size

    def _wait(self, condition: threading.Condition, _timeout: float | None = None) -> bool:
        """Replace one call of `condition.wait`, which `Queue.get` repeats while the queue is empty."""
        del vars(condition)["wait"]
        _is_served.setdefault(self._code, True)
        if not self.claim():
            return True
        condition.release()
        try:
            self.batch.set_result(on_demand(self._take))  # this thread may only be a further stage of the prefetcher
        except BaseException as error:
            is_of_loader = isinstance(error, Exception) and not isinstance(error, AdpsgdError)
            self.batch.set_exception(error if is_of_loader else StopIteration())
            if not is_of_loader:
                raise
        finally:
            condition.acquire()
        return True


class _ScriptWatch:
    """Notices that the script waits for a prefetching thread outside `get`, as for a future, an event or a flag."""

    def __init__(self) -> None:
        self._function: CodeType | None = None
        self._deadline = 0.0

    def stands_still(self) -> bool:
        """Return whether all looks for `PATIENCE_S` have found the script in one function, or did so on this line."""
        line = _script_line()
        if (function := line[0] if line else None) is not self._function:
            self._function, self._deadline = function, time.monotonic() + PATIENCE_S
        elif line and time.monotonic() > self._deadline:
            _waiting_lines.add(line)
        return line in _waiting_lines


def _script_line() -> tuple[CodeType, int] | None:
    """Return the training thread's innermost line outside the standard library; None while torch or the node works."""
    stacks = sys._current_frames()
    del stacks[threading.get_ident()]  # this frame would form a cycle, which keeps the script's tensors alive
    threads = (threading.main_thread().ident or 0, *_trainers)
    frame = next(filter(None, map(stacks.get, reversed(threads))), None)
    while frame is not None and str(frame.f_globals.get("__name__")).partition(".")[0] in sys.stdlib_module_names:
        frame = frame.f_back
    return (frame.f_code, frame.f_lineno) if frame is not None and is_of_script(frame) else None


def _filling() -> tuple[CodeType, list[Queue[Any]]] | None:
    """Return the function on this thread's stack that fills a queue, and the queues that it has; else None."""
    for frame in script_frames():
        code = frame.f_code
        if "backward" in code.co_names:  # a thread that is about to train
            return None
        if "put" in code.co_names:
            values = [*local_variables(frame).values(), *map(frame.f_globals.get, code.co_names)]
            values += [getattr(value, "__dict__", {}).get(name) for value in values for name in code.co_names]
            if queues := [value for value in values if isinstance(value, Queue)]:
                return code, queues
    return None


def _is_joined() -> bool:
    """Return whether the main thread waits for the end of this thread, as a prefetcher's owner may after a `break`."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame is not None and frame.f_code is not threading.Thread.join.__code__:
        frame = frame.f_back
    return frame is not None and frame.f_locals.get("self") is threading.current_thread()

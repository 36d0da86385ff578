"""Keep a prefetching thread exactly one batch ahead of the script.

Such a thread, like that of `BackgroundGenerator`, reads the loader and fills a `queue.Queue`. Left alone, it is ahead
by a number of batches that changes from step to step, so the node could not tell which batches a step has had. And
taking a batch may end the pass, the epoch or the script, which must happen between two steps, in the training thread.

So the training thread takes all batches, inside the script's `get`, and hands them to the thread:

    training thread:     get() returns batch 1, and takes batch 2     step on batch 1
    prefetching thread:                                               prepares batch 2, and loads batch 3

To the node, that is a wrapper which reads one batch ahead, as Accelerate's loader does. *Loading* is the work of a
loader without workers. It counts nothing, so a batch that is loaded in vain is drawn again.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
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


class _ThreadFacts(threading.local):
    trains = False
    """Whether the thread has called `note_training`."""
    is_polled = False
    """Whether the script polls the thread's queue."""


_thread = _ThreadFacts()


def note_training() -> None:
    """Note that this thread trains. It then takes its own batches, although it may report its results to a queue."""
    _thread.trains = True
    _trainers[threading.get_ident()] = None


def trains() -> bool:
    """Return whether this thread takes its own batches."""
    return _thread.trains or threading.current_thread() is threading.main_thread()


class Loading:
    """The next item of an iterator, which is computed once, by the first thread that gets to it."""

    def __init__(self, batches: Iterator[Any]) -> None:
        self._batches = batches
        self._batch: futures.Future[Any] = futures.Future()
        self._lock = threading.Lock()

    def run(self) -> None:
        with self._lock:
            if not self._batch.done():
                try:
                    self._batch.set_result(next(self._batches))
                except Exception as error:  # it is raised when the batch is taken
                    self._batch.set_exception(error)

    def __next__(self) -> Any:
        """Return the item, or raise what the iterator has raised."""
        self.run()
        return self._batch.result()


Take = Callable[[], tuple[Any, Loading | None]]
"""Returns the next batch of a pass, and the loading of the batch after it, if another thread may do that."""


class Feed:
    """Hands the batches of one pass to other threads than the training thread."""

    def __init__(self, take: Take) -> None:
        """take: a method. Its object must be free to go when the script drops it, as that ends the pass."""
        self._take = weakref.WeakMethod(take)
        self._lock = threading.Lock()
        self._waiting: _Request | None = None
        """The latest request of a thread."""
        self._ahead: _Request | None = None
        """A request that the training thread has made for a thread which has not asked yet."""
        self._loading: Loading | None = None
        self._is_on_its_own = False
        """Whether the pass has ended, or a thread has had to take a batch itself."""

    def next(self) -> Any:
        """Return the next batch. In a thread that fills a queue, the queue's reader takes that batch."""
        found = None if _thread.is_polled else _filling()
        with self._lock:
            request, self._ahead = self._ahead or _Request(), None
            self._waiting = request
        try:
            if found is not None and not request.is_claimed:
                if (loading := self._loading) is not None:
                    loading.run()
                self._await_reader(request, *found)
            if request.claim():
                self._is_on_its_own = True
                return self._taken()
            return request.batch.result()
        finally:
            self._waiting = None  # it would keep the batch alive

    def _taken(self) -> Any:
        if (take := self._take()) is None:
            raise StopIteration
        self._loading = None
        batch, self._loading = take()
        return batch

    def _await_reader(self, request: _Request, code: CodeType, queues: list[Queue[Any]]) -> None:
        """Return when the request is claimed, or when the script does not seem to wait for any of these queues."""
        deadline, script = time.monotonic() + PATIENCE_S, _ScriptWatch()
        try:
            while not request.is_claimed:
                if request.looks > MAX_LOOKS:
                    _thread.is_polled = True
                elif time.monotonic() > deadline:
                    _is_served.setdefault(code, False)
                is_unserved = _thread.is_polled or not _is_served.get(code, True)
                if is_unserved or _is_joined() or script.stands_still():
                    return
                if not threading.main_thread().is_alive() and request.claim():
                    raise StopIteration
                for queue in queues:  # each time, as another thread may have posted to the same queue
                    request.post(queue, functools.partial(self._serve, request, queue, code))
                futures.wait([request.batch], POLL_S)
        finally:
            for queue in queues:
                vars(queue).pop("_qsize", None)

    def _serve(self, request: _Request, queue: Queue[Any], code: CodeType) -> None:
        """Answer a request, in the thread that has found this queue empty."""
        _is_served.setdefault(code, True)
        if not request.claim():
            return
        if trains():
            _QueueReader.of(queue).feeds[self] = None
            self._answer(request, self._taken)
        else:  # this thread is only a further stage of the prefetcher
            self._answer(request, self.next)

    def take_ahead(self) -> bool:
        """Take the next batch for the thread, unless one is waiting for it. Return whether further batches may come."""
        if self._is_on_its_own or self._take() is None:
            return False
        with self._lock:
            request = self._waiting
            if self._ahead is not None:
                return True
            if request is None or not request.claim():
                request = self._ahead = _Request()
                request.claim()
        self._answer(request, self._taken)
        return True

    def _answer(self, request: _Request, take: Callable[[], Any]) -> None:
        """Pass on a batch, or an error of the loader. What the node raises is for the training thread."""
        try:
            request.batch.set_result(take())
        except StopIteration:
            self._is_on_its_own = True
            request.batch.set_exception(StopIteration())
        except BaseException as error:
            is_of_loader = isinstance(error, Exception) and not isinstance(error, AdpsgdError)
            request.batch.set_exception(error if is_of_loader else StopIteration())
            if not is_of_loader:
                self._is_on_its_own = True
                raise


class _Request:
    """A thread's request for its next batch."""

    def __init__(self) -> None:
        self.batch: futures.Future[Any] = futures.Future()
        self.looks = 0
        self._claimed = threading.Lock()

    @property
    def is_claimed(self) -> bool:
        return self._claimed.locked()

    def claim(self) -> bool:
        """Return whether the caller is the first that wants to answer this request."""
        return self._claimed.acquire(blocking=False)

    def post(self, queue: Queue[Any], serve: Callable[[], None]) -> None:
        """Make the thread that waits for this queue call `serve`, even if that thread is waiting already."""
        with (condition := queue.not_empty):
            Patch.PREFETCHING.put(condition, "wait", functools.partial(_wait, condition, serve))
            Patch.PREFETCHING.put(queue, "_qsize", functools.partial(self._size, queue))
            condition.notify_all()

    def _size(self, queue: Queue[Any]) -> int:
        """Replace `Queue._qsize`, which `empty`, `full`, `qsize` and `get_nowait` all call."""
        size = type(queue)._qsize(queue)
        if not size and trains() and not self.is_claimed:
            self.looks += 1
        return size


def _wait(condition: threading.Condition, serve: Callable[[], None], _timeout: float | None = None) -> bool:
    """Replace one call of `condition.wait`, which `Queue.get` repeats while the queue is empty."""
    del vars(condition)["wait"]
    with _released(condition):
        serve()
    return True


class _QueueReader:
    """Replaces `Queue._get`, by which each `get` ends."""

    def __init__(self, queue: Queue[Any]) -> None:
        self.feeds: dict[Feed, None] = {}
        """The passes whose batches reach the training thread by this queue; several with `zip`."""
        self._queue = weakref.ref(queue)

    @classmethod
    def of(cls, queue: Queue[Any]) -> _QueueReader:
        if not isinstance(reader := vars(queue).get("_get"), cls):
            Patch.PREFETCHING.put(queue, "_get", reader := cls(queue))
        return reader

    def __call__(self) -> Any:
        queue = self._queue()
        assert queue is not None, "its `get` is running"
        item = type(queue)._get(queue)
        # A thread that makes several items of each batch is ahead already while any are left.
        if trains() and not type(queue)._qsize(queue):
            queue.not_full.notify()
            with _released(queue.not_empty):
                self.feeds = {feed: None for feed in self.feeds if feed.take_ahead()}
        return item


@contextlib.contextmanager
def _released(condition: threading.Condition) -> Iterator[None]:
    condition.release()
    try:
        yield
    finally:
        condition.acquire()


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

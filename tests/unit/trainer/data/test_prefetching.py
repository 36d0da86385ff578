"""A prefetching thread gets its batches from the training thread, is one batch ahead, and never hangs."""

from __future__ import annotations

import contextlib
import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from adpsgd_node.errors import ConfigError
from adpsgd_node.trainer.data import prefetching


@pytest.fixture(autouse=True)
def _without_earlier_threads(monkeypatch):
    monkeypatch.setattr(prefetching, "_is_served", {})
    monkeypatch.setattr(prefetching, "_waiting_lines", set())
    monkeypatch.setattr(prefetching, "_trainers", {})
    monkeypatch.setattr(prefetching, "PATIENCE_S", 1000)


class Source:
    """A pass whose batches are the results of `take`. load: returns the loading of the next one."""

    def __init__(self, take, load=lambda: None):
        self._take, self._load, self.feed = take, load, prefetching.Feed(self.take)

    def take(self):
        return self._take(), self._load()

    def next(self):
        return self._take() if prefetching.trains() else self.feed.next()


def prefetch(take, count=1, load=lambda: None):
    """Start a thread that puts its batches, or the type of its error, into a queue; return thread and queue."""
    ready, source = queue.Queue(), Source(take, load)

    def fill():
        try:
            for _ in range(count):
                ready.put(source.next())
        except (OSError, StopIteration) as error:
            ready.put(type(error))

    (thread := threading.Thread(target=fill, daemon=True)).start()
    return thread, ready


def failing(error):
    def take():
        raise error

    return take


def forwarded(first, count):
    second = queue.Queue(1)

    def forward():
        for _ in range(count):
            second.put(first.get())

    threading.Thread(target=forward, daemon=True).start()
    return second


@pytest.mark.parametrize("stages", [1, 2])
def test_each_batch_is_taken_by_the_training_thread_and_exactly_one_ahead(stages):
    takers = []
    _, ready = prefetch(lambda: takers.append(threading.get_ident()) or len(takers), 300)
    ready = ready if stages == 1 else forwarded(ready, 300)
    for count in range(1, 201):
        assert ready.get() == count
        assert takers == [threading.get_ident()] * (count + 1)


def test_the_thread_loads_a_further_batch_while_the_script_is_away():
    loaders = queue.Queue()
    loads = iter(lambda: loaders.put(threading.get_ident()), "never")
    thread, ready = prefetch(int, 9, lambda: prefetching.Loading(loads))
    ready.get()
    assert loaders.get(timeout=60) == thread.ident


def test_an_item_is_loaded_once_and_its_error_is_raised_when_it_is_taken():
    numbers = map(int, ["1", "x", "3"])
    (first := prefetching.Loading(numbers)).run()
    (second := prefetching.Loading(numbers)).run()
    assert (next(first), next(prefetching.Loading(numbers))) == (1, 3)
    with pytest.raises(ValueError, match="'x'"):
        next(second)


def test_an_error_of_the_loader_reaches_the_prefetching_thread():
    assert prefetch(failing(OSError()))[1].get() is OSError


@pytest.mark.parametrize("error", [SystemExit(0), ConfigError("refused")])
def test_the_node_ends_the_script_in_the_training_thread(error):
    _, ready = prefetch(failing(error))
    with pytest.raises(type(error)):
        ready.get()
    assert ready.get() is StopIteration


def test_a_thread_that_is_joined_takes_its_batches_itself():
    thread, ready = prefetch(threading.get_ident, 2)
    thread.join()
    assert [ready.get(), ready.get()] == [thread.ident] * 2


def by_size(ready):
    while ready.empty():
        time.sleep(0.01)  # the script polls
    return ready.get()


def without_waiting(ready):
    while True:
        with contextlib.suppress(queue.Empty):
            return ready.get_nowait()


@pytest.mark.parametrize("poll", [by_size, without_waiting])
@pytest.mark.parametrize("waits", [0, 1])
def test_a_script_that_polls_its_queue_gets_its_batches(poll, waits):
    thread, ready = prefetch(threading.get_ident, waits + 2)
    assert [ready.get() for _ in range(waits)] == [threading.get_ident()] * waits
    # Once the script has waited, each `get` takes the next batch.
    assert [poll(ready), poll(ready)] == [threading.get_ident() if waits else thread.ident] * 2
    assert prefetch(threading.get_ident)[1].get() == threading.get_ident()


def test_a_script_may_log_the_size_of_its_queue():
    _, ready = prefetch(threading.get_ident, 100)
    assert {(ready.qsize() <= 1, ready.get()) for _ in range(100)} == {(True, threading.get_ident())}


def test_a_thread_that_trains_takes_its_own_batches_although_it_fills_a_queue():
    results = queue.Queue()

    def train():
        prefetching.note_training()
        results.put(Source(threading.get_ident).next())

    (thread := threading.Thread(target=train)).start()
    assert results.get() == thread.ident


def test_a_script_that_waits_for_another_signal_is_waited_for_once(monkeypatch):
    for patience_s in (0.01, 1000):
        monkeypatch.setattr(prefetching, "PATIENCE_S", patience_s)
        prefetch((taken := threading.Event()).set)
        assert taken.wait(60)


def for_event(done):
    done.wait(60)


def for_flag(done):
    deadline = time.monotonic() + 60
    while not done.is_set() and time.monotonic() < deadline:
        time.sleep(0.01)  # the script polls


@pytest.mark.parametrize("wait", [for_event, for_flag])
@pytest.mark.parametrize("in_thread", [False, True])
def test_a_script_may_wait_for_another_signal_after_its_last_get(monkeypatch, wait, in_thread):
    def epoch(patience_s):
        prefetching.note_training()
        monkeypatch.setattr(prefetching, "PATIENCE_S", 1000)
        assert prefetch(threading.get_ident)[1].get() == threading.get_ident()
        monkeypatch.setattr(prefetching, "PATIENCE_S", patience_s)
        prefetch((done := threading.Event()).set)
        wait(done)
        return done.is_set()

    with ThreadPoolExecutor(1) as pool:
        assert list((pool.map if in_thread else map)(epoch, (0.3, 1000))) == [True, True]


def test_a_long_computation_is_no_wait_for_the_thread(monkeypatch):
    prefetch(threading.get_ident)[1].get()
    (model := torch.nn.Module()).forward = time.sleep
    monkeypatch.setattr(prefetching, "PATIENCE_S", 0.5)
    _, ready = prefetch(threading.get_ident)
    model(1.5)
    assert ready.get() == threading.get_ident()


def test_two_threads_may_fill_one_queue():
    ready = queue.Queue()
    for _ in range(2):
        threading.Thread(target=lambda: ready.put(Source(threading.get_ident).next()), daemon=True).start()
    assert [ready.get(), ready.get()] == [threading.get_ident()] * 2

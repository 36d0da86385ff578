"""A process is watched and signalled, whether or not its parent has reaped it."""

from __future__ import annotations

import errno
import os
import signal
import subprocess
import sys
import threading

import psutil
import pytest

from adpsgd_node.system import process_handle
from adpsgd_node.system.process_handle import ProcessHandle
from support.readable import readable

PATIENCE_S = 30


@pytest.fixture
def child():
    with subprocess.Popen(["/bin/sleep", "600"]) as process:
        yield process
        process.kill()


def test_signal_arrives_and_end_is_noticed_before_the_process_is_reaped(child) -> None:
    handle = ProcessHandle(child.pid)
    assert not readable(handle, 2 * process_handle.POLL_INTERVAL_S)
    assert not handle.has_ended()
    assert not os.get_inheritable(handle.fileno())
    handle.send_signal(signal.SIGTERM)
    assert readable(handle, PATIENCE_S)
    assert handle.has_ended()
    assert child.wait() == -signal.SIGTERM
    handle.send_signal(signal.SIGTERM)  # no error after its end
    assert handle.has_ended()
    handle.close()
    handle.close()
    with pytest.raises(ProcessLookupError):
        ProcessHandle(child.pid)


@pytest.mark.parametrize("pid", [0, -1])
def test_an_id_that_means_a_group_of_processes_is_refused(pid: int) -> None:
    with pytest.raises(ProcessLookupError):
        ProcessHandle(pid)


def test_a_process_has_not_ended_while_a_thread_outlives_its_main_thread() -> None:
    code = "import ctypes, os, threading; threading.Thread(target=os.read, args=(0, 1)).start(); "
    code += "print(flush=True); ctypes.CDLL(None).pthread_exit(None)"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        handle = ProcessHandle(process.pid)
        process.stdout.readline()
        assert not readable(handle, 4 * process_handle.POLL_INTERVAL_S)
        process.kill()
        assert readable(handle, PATIENCE_S)
        handle.close()


@pytest.mark.parametrize("error", [psutil.AccessDenied(), OSError(errno.EMFILE, "Too many open files")])
def test_a_process_that_cannot_be_inspected_does_not_count_as_ended(error, child, monkeypatch) -> None:
    def refused(_):
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(psutil.Process, "status", refused)
        handle = ProcessHandle(child.pid)
        assert not readable(handle, 2 * process_handle.POLL_INTERVAL_S)
    child.kill()
    assert readable(handle, PATIENCE_S)
    handle.close()


def test_closing_ends_the_thread(child) -> None:
    before = set(threading.enumerate())
    handle = ProcessHandle(child.pid)
    (thread,) = set(threading.enumerate()) - before
    handle.close()
    thread.join(PATIENCE_S)
    assert not thread.is_alive()

"""A process is watched and signalled in the same way with and without pidfd."""

from __future__ import annotations

import errno
import os
import signal
import subprocess
import threading

import pytest

from adpsgd_node.system import linux, process_handle
from adpsgd_node.system.process_handle import ProcessHandle
from support.readable import readable

PATIENCE_S = 30


def refuse(monkeypatch, call, code):
    def refused(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(linux, call, refused)


@pytest.fixture(params=["pidfd", "old kernel", "seccomp", "seccomp for signals"])
def kernel(request, monkeypatch):
    if request.param != "pidfd":
        code = errno.ENOSYS if request.param == "old kernel" else errno.EPERM
        refuse(monkeypatch, "pidfd_send_signal", code)
        if request.param != "seccomp for signals":
            refuse(monkeypatch, "pidfd_open", code)


@pytest.fixture
def child():
    with subprocess.Popen(["/bin/sleep", "600"]) as process:
        yield process
        process.kill()


@pytest.mark.usefixtures("kernel")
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


def test_without_pidfd_a_later_process_with_the_same_id_gets_no_signal(child, monkeypatch) -> None:
    refuse(monkeypatch, "pidfd_open", errno.ENOSYS)
    handle = ProcessHandle(child.pid)
    fields = process_handle._stat_fields(child.pid)
    fields[process_handle._START_TIME] += b"0"
    monkeypatch.setattr(process_handle, "_stat_fields", lambda _: fields)
    assert readable(handle, PATIENCE_S)
    handle.send_signal(signal.SIGKILL)
    child.terminate()
    assert child.wait() == -signal.SIGTERM
    handle.close()


def test_without_pidfd_a_process_that_proc_hides_is_watched_too(child, monkeypatch) -> None:
    refuse(monkeypatch, "pidfd_open", errno.ENOSYS)
    monkeypatch.setattr(process_handle, "_stat_fields", lambda _: [])
    handle = ProcessHandle(child.pid)
    assert not handle.has_ended()
    child.kill()
    child.wait()
    assert readable(handle, PATIENCE_S)
    handle.close()


def test_closing_ends_the_thread(child, monkeypatch) -> None:
    refuse(monkeypatch, "pidfd_open", errno.ENOSYS)
    before = set(threading.enumerate())
    handle = ProcessHandle(child.pid)
    (thread,) = set(threading.enumerate()) - before
    handle.close()
    thread.join(PATIENCE_S)
    assert not thread.is_alive()

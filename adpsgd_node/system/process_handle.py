"""Notice the end of a process, and send it signals."""

from __future__ import annotations

import contextlib
import errno
import os
import select
import socket
import threading

import psutil

POLL_INTERVAL_S = 0.1
"""How often a thread checks whether the process still runs. A check takes about 0.2 ms."""


class ProcessHandle:
    """Refers to one process, which need not be a child of this one. The owner must call `close`.

    `fileno()` becomes readable when the process has ended, so a handle can be given to `select.poll` or to an event
    loop. The descriptor is a socket to which a thread writes.
    """

    def __init__(self, pid: int, interval_s: float = POLL_INTERVAL_S) -> None:
        """Raises `OSError`: `ProcessLookupError` if no such process is visible here."""
        try:
            self._process = psutil.Process(pid)
        except (psutil.NoSuchProcess, ValueError):  # ValueError: a negative id
            raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH)) from None
        self._fd = _start_watching(self._process, interval_s)

    def fileno(self) -> int:
        """Return the descriptor that becomes readable when the process has ended; -1 after `close`."""
        return self._fd

    def has_ended(self) -> bool:
        """Return whether the thread has seen the process end, even if its parent has not reaped it yet. Never waits."""
        poll = select.poll()
        poll.register(self._fd, select.POLLIN)
        return bool(poll.poll(0))

    def send_signal(self, number: int) -> None:
        """Send the process a signal; do nothing if it has ended, or runs as another user."""
        with contextlib.suppress(psutil.Error):  # psutil also refuses a later process with the same id
            self._process.send_signal(number)

    def close(self) -> None:
        """Stop watching the process; may be repeated."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def _start_watching(process: psutil.Process, interval_s: float) -> int:
    """Start the thread; return a descriptor that becomes readable when the process ends. The caller closes it."""
    reading, writing = socket.socketpair()
    writing.settimeout(interval_s)
    threading.Thread(target=_watch, args=(process, writing), name=f"watch process {process.pid}", daemon=True).start()
    return reading.detach()


def _watch(process: psutil.Process, writing: socket.socket) -> None:
    """Write to the socket once the process has ended. Closing it is not enough: forked children have copies."""
    with writing, contextlib.suppress(ConnectionError):  # the handle has been closed
        while not _has_ended(process):
            with contextlib.suppress(TimeoutError):  # time for the next check
                writing.recv(1)  # returns only when the handle has been closed
                return
        writing.send(b"\0", socket.MSG_NOSIGNAL)


def _has_ended(process: psutil.Process) -> bool:
    """Return whether a process has ended.

    `is_running` would not do: it is true of a zombie, and older versions of psutil can take a process for another
    one after the clock was set.
    """
    try:
        # The status is that of the main thread: while other threads run, the process still holds its files and locks.
        return bool(process.status() == psutil.STATUS_ZOMBIE and process.num_threads() <= 1)
    except (psutil.NoSuchProcess, FileNotFoundError):  # psutil raises the second if the process ends during the call
        return True
    except (psutil.AccessDenied, OSError):  # another user's process, or this one has no descriptor left to read /proc
        return False

"""Notice the end of a process and send it signals, with or without the kernel's pidfd."""

from __future__ import annotations

import contextlib
import errno
import os
import select
import socket
import threading
import time
from pathlib import Path

from adpsgd_node.system import linux

POLL_INTERVAL_S = 0.05
"""Without pidfd: how often a thread checks whether the process still runs."""

_UNAVAILABLE = (errno.ENOSYS, errno.ENODEV, errno.EPERM, errno.EACCES)
"""How the pidfd calls fail before Linux 5.3 and in gVisor (ENOSYS), in a kernel without anonymous inodes (ENODEV), and
under a seccomp filter that does not know them, such as that of an old Docker (any of them)."""

# Indices into the fields of /proc/PID/stat that follow the name of the program; see proc_pid_stat(5).
_STATE, _THREADS, _START_TIME = 0, 17, 19


class ProcessHandle:
    """Refers to one process, which need not be a child of this one. The owner must call `close`.

    `fileno()` becomes readable when the process has ended, so a handle can be given to `select.poll` or to an event
    loop. The descriptor is a pidfd. Where the kernel offers none, it is a socket to which a thread writes.
    """

    def __init__(self, pid: int) -> None:
        """Raises `OSError`: `ProcessLookupError` if no such process is visible here."""
        self._pid = pid
        self._poller: _Poller | None = None
        try:
            self._fd = linux.pidfd_open(pid)
        except OSError as error:
            if error.errno not in _UNAVAILABLE:
                raise
            self._poller = _Poller(pid)
            self._fd = self._poller.start()

    def fileno(self) -> int:
        """Return the descriptor that becomes readable when the process has ended; -1 after `close`."""
        return self._fd

    def has_ended(self) -> bool:
        """Return whether the process has ended, even if its parent has not reaped it yet. Never waits."""
        if self._poller is not None:
            return self._poller.has_ended()
        poll = select.poll()
        poll.register(self._fd, select.POLLIN)
        return bool(poll.poll(0))

    def send_signal(self, number: int) -> None:
        """Send the process a signal; do nothing if it has ended."""
        with contextlib.suppress(ProcessLookupError):  # the process has ended
            if self._poller is None:
                try:
                    linux.pidfd_send_signal(self._fd, number)
                except OSError as error:
                    if error.errno not in _UNAVAILABLE:
                        raise
                else:
                    return
            if not self.has_ended():  # otherwise its id may belong to another process by now
                os.kill(self._pid, number)

    def close(self) -> None:
        """Stop watching the process; may be repeated."""
        if self._poller is not None:
            self._poller.stopped = True
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class _Poller:
    """Watches a process through /proc, in a thread."""

    def __init__(self, pid: int) -> None:
        """Raises `ProcessLookupError` if there is no such process."""
        if pid <= 0 or not _exists(pid):  # for kill(2), ids below 1 mean whole groups of processes
            raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))
        self.stopped = False
        """Set to end the thread. Not an `Event`: a forked child may set it, and could find the event's lock held."""
        self._pid = pid
        fields = _stat_fields(pid)
        self._start_time = fields[_START_TIME] if fields else None
        """Tells the process from a later one with the same id; None: /proc hides it, as it belongs to another user."""

    def start(self) -> int:
        """Start the thread; return a descriptor that becomes readable when the process ends. The caller closes it."""
        reading, writing = socket.socketpair()
        threading.Thread(target=self._watch, args=(writing,), name=f"watch process {self._pid}", daemon=True).start()
        return reading.detach()

    def has_ended(self) -> bool:
        """Return whether the process has ended."""
        fields = _stat_fields(self._pid)
        if not fields:  # also if this process has no descriptor left to read /proc
            return not _exists(self._pid)
        # The state is that of the main thread: while other threads run, the process still holds its files and locks.
        is_zombie = fields[_STATE] in (b"Z", b"X") and int(fields[_THREADS]) <= 1
        return is_zombie or self._start_time not in (None, fields[_START_TIME])

    def _watch(self, writing: socket.socket) -> None:
        """Write to the socket once the process has ended. Closing it is not enough: forked children have copies."""
        with writing:
            while not self.stopped and not self.has_ended():
                time.sleep(POLL_INTERVAL_S)  # poll: /proc does not report the end of a process
            with contextlib.suppress(OSError):  # the handle has been closed
                writing.send(b"\0", socket.MSG_NOSIGNAL)


def _exists(pid: int) -> bool:
    """Return whether a process has this id; one that has ended keeps it until it is reaped."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:  # it belongs to another user
        return True
    return True


def _stat_fields(pid: int) -> list[bytes]:
    """Return the fields of /proc/PID/stat after the program's name, which may hold spaces; none if it is unreadable."""
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return []

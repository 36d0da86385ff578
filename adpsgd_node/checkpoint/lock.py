"""Lock a folder or a node name for one process: by flock(2), or by a lease on file systems without locks.

Lustre mounted without `-o flock` is such a file system. All hosts that share a folder must mount it in the same way. A
lease is a file that only one process can create:

    .lock-000003    the lease; it contains who holds it, and its modification time is that of the last renewal

The lease with the largest number is the valid one. To take over a lease, a process creates the file with the next
number, which the file system allows to one process only, and then removes those with smaller numbers. The largest is
never removed, so no number is used twice. A process that was suspended between any two of these calls then finds a
larger number than its own, and so knows that it has lost the lease.

On the same machine, a holder is gone when its process has ended; on another one, when it has not renewed its lease for
`EXPIRES_S`. The clocks of different machines may disagree. So the age of a lease is measured by the file system's
clock, and even a lease that seems old is watched for longer than a live holder waits between renewals.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import math
import os
import socket
import tempfile
import threading
import time
import uuid
from dataclasses import asdict, dataclass
from pathlib import Path

from adpsgd_node.system.file_sync import UNSUPPORTED, sync_file

NO_LOCKS = UNSUPPORTED | {errno.ENOLCK}
TAKEN = frozenset({errno.EWOULDBLOCK, errno.EACCES})
"""Errors of flock(2) when another process holds the lock; SMB gives the latter."""

RENEW_S = 5.0
"""Time between two renewals of a lease."""
EXPIRES_S = 30.0
"""A lease of another machine expires when it has not been renewed for this long."""
CONFIRM_S = 2 * RENEW_S
"""Shortest time for which another machine's lease is watched before it is taken over."""
POLL_INTERVAL_S = 0.5
"""Time between two reads of a watched lease."""
RELEASE_TIMEOUT_S = 2.0
"""Longest wait for the release of a lease, so that a disk that does not answer cannot keep the process from ending."""
MAX_ATTEMPTS = 16
"""How often another process may be faster to create the next lease before this one gives up."""
MAX_HOLDER_BYTES = 4096
NUMBER_DIGITS = 6

FREE = b"free"
"""Written over the beginning of a lease when it is released."""


class Lock:
    """A lock that this process holds until it calls `close` or ends."""

    def __init__(self, fd: int, held: Lease | None) -> None:
        self.fd = fd
        """Descriptor of the lock file; the holder may write into the file who it is."""
        self._lease = held

    @property
    def by_lease(self) -> bool:
        """Whether this is a lease, because the file system has no locks."""
        return self._lease is not None

    def holds(self) -> bool:
        """Return whether the lock is still held: a lease expires when its holder is suspended for too long."""
        return self._lease is None or self._lease.holds()

    def close(self) -> None:
        """Release the lock. May be called again."""
        if self._lease is not None:
            self._lease.close()
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1


def lock_file(path: Path) -> Lock | None:
    """Lock a file, which is created if necessary. Returns None if another process holds the lock. Raises `OSError`.

    Returns at once, unless another host has a lease that may have expired: then it takes up to `EXPIRES_S`.
    """
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        if _flock(fd, fcntl.LOCK_EX):
            return Lock(fd, None)
        held = acquire(path)
        if held is not None:
            return Lock(fd, held)
    except BlockingIOError:
        pass  # another process holds the lock
    except BaseException:
        os.close(fd)
        raise
    os.close(fd)
    return None


def is_locked(path: Path) -> bool:
    """Return whether a process holds the lock. To find out, this takes the lock for a moment."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        return not _flock(fd, fcntl.LOCK_SH) and is_held(path)
    except BlockingIOError:
        return True
    finally:
        os.close(fd)


def has_locks(folder: Path) -> bool:
    """Return whether files in a folder can be locked. Leaves no file behind. Raises `OSError`."""
    with tempfile.NamedTemporaryFile(dir=folder, prefix=".lock-test-") as file:
        return _flock(file.fileno(), fcntl.LOCK_EX)


def _flock(fd: int, kind: int) -> bool:
    """Lock an open file. Returns False if its file system has no locks. Raises `BlockingIOError` if it is locked."""
    try:
        fcntl.flock(fd, kind | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno in TAKEN:
            raise BlockingIOError(error.errno, error.strerror) from None
        if error.errno not in NO_LOCKS:
            raise
        return False
    return True


@dataclass(frozen=True, slots=True, kw_only=True)
class Holder:
    """The process that holds a lease."""

    host: str
    machine_boot: str
    """The kernel's boot id: differs between machines, and after each start of the same machine."""
    processes: str
    """The PID namespace of `process`."""
    process: int
    started: str
    """Start time of the process in kernel ticks, because process ids are used again."""
    token: str
    """A random text that no other lease has."""

    @classmethod
    def here(cls) -> Holder:
        """Return the description of this process."""
        machine_boot, processes = _machine()
        pid = os.getpid()
        return cls(
            host=socket.gethostname(),
            machine_boot=machine_boot,
            processes=processes,
            process=pid,
            started=_started(pid),
            token=uuid.uuid4().hex,
        )

    def is_running(self) -> bool | None:
        """Return whether the process is running; None if that cannot be seen from this machine."""
        if (self.host, self.machine_boot, self.processes) != (socket.gethostname(), *_machine()) or not self.processes:
            return None
        with contextlib.suppress(PermissionError):  # it runs, as another user
            try:
                os.kill(self.process, 0)
            except ProcessLookupError:
                return False
        return _started(self.process) in (self.started, "")  # else another process has got its id since


@dataclass(frozen=True, slots=True)
class _LeaseRead:
    """A lease file as read at one moment."""

    content: bytes
    changed_ns: int
    """Modification time, by the file system's clock."""

    @property
    def free(self) -> bool:
        return self.content.startswith(FREE)

    def is_running(self) -> bool | None:
        """Return whether the holder is running; None if that cannot be seen from here, or no holder is written yet."""
        try:
            return Holder(**json.loads(self.content)).is_running()
        except (ValueError, TypeError, OverflowError, RecursionError):
            return None


class Lease:
    """A lease that this process holds; a background thread renews it."""

    def __init__(self, path: Path, number: int, fd: int, content: bytes) -> None:
        self._path = path
        self._number = number
        self._fd = fd
        self._content = content
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._renew, name=f"lease {path.name}", daemon=True)
        self._thread.start()

    def holds(self) -> bool:
        """Return whether this process still holds the lease. Raises `OSError` when the folder cannot be read."""
        if self._closed.is_set() or max(_numbers(self._path), default=0) != self._number:
            return False
        found = _read_lease(_file(self._path, self._number))
        return found is not None and found.content == self._content

    def close(self) -> None:
        """Release the lease. May be called again."""
        self._closed.set()
        self._thread.join(RELEASE_TIMEOUT_S)

    def _renew(self) -> None:
        """Renew the lease until `close` is called, then release it."""
        while not self._closed.wait(RENEW_S):
            with contextlib.suppress(OSError):  # tried again at the next renewal; if none succeeds, the lease expires
                os.utime(self._fd)
        with contextlib.suppress(OSError):  # the lease expires instead
            os.pwrite(self._fd, FREE, 0)
            sync_file(self._fd)
        os.close(self._fd)


def acquire(path: Path) -> Lease | None:
    """Acquire the lease beside a lock file; None if another process holds it. Raises `OSError`.

    Also returns None if other processes were faster `MAX_ATTEMPTS` times.

    May wait for up to `EXPIRES_S` to find out whether a holder on another machine is gone.
    """
    for _ in range(MAX_ATTEMPTS):
        largest = max(_numbers(path), default=0)
        if largest and not _is_abandoned(_file(path, largest)):
            return None
        number = largest + 1
        own = _file(path, number)
        try:
            fd = os.open(own, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        except FileExistsError:
            continue  # another process was faster: check whether it still runs
        try:
            content = _sign(fd)
            numbers = _numbers(path)
        except BaseException:
            os.close(fd)
            raise
        if max(numbers, default=0) > number:  # this process was suspended, and others took the lease over
            os.close(fd)
            own.unlink(missing_ok=True)
            continue
        for lower in numbers:
            if lower < number:
                with contextlib.suppress(OSError):  # only the largest number is valid: smaller ones may stay
                    _file(path, lower).unlink()
        return Lease(path, number, fd, content)
    return None


def is_held(path: Path) -> bool:
    """Return whether the lease is held, without waiting. Another machine's lease counts as held until it expires."""
    try:
        largest = max(_numbers(path), default=0)
        found = _read_lease(_file(path, largest)) if largest else None
        if found is None or found.free:
            return False
        lives = found.is_running()
        return _age_s(path, found) < EXPIRES_S if lives is None else lives
    except OSError:  # the age of a lease cannot be measured without writing to its folder
        return True


def _is_abandoned(path: Path) -> bool:
    """Return whether a lease has no holder any more. Watches another machine's lease until it is renewed or expires.

    Reads are counted instead of seconds: while this process is suspended, the holder may be suspended too.
    """
    first, looks = None, 0
    while True:
        found = _read_lease(path)
        if found is None or found.free:  # None: it was removed, as there is a larger number
            return True
        lives = found.is_running()
        if lives is not None:
            return not lives
        if first is None:
            first, age_s = found, 0.0
            with contextlib.suppress(OSError):  # of unknown age: watch it for the whole time
                age_s = _age_s(path, found)
            looks = math.ceil(max(CONFIRM_S, EXPIRES_S - age_s) / POLL_INTERVAL_S)
        elif found != first:
            return False
        elif not looks:
            return True
        looks -= 1
        time.sleep(POLL_INTERVAL_S)  # poll: not all file systems report changes


def _sign(fd: int) -> bytes:
    """Write this process into a lease as its holder, and return that text; on a full disk the lease stays empty."""
    content = json.dumps(asdict(Holder.here())).encode()
    try:
        os.pwrite(fd, content, 0)
        sync_file(fd)
    except OSError:
        os.ftruncate(fd, 0)
        return b""
    return content


def _read_lease(path: Path) -> _LeaseRead | None:
    """Read a lease; None if there is none. A network file system returns current data only to a newly opened file."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return None
    try:
        return _LeaseRead(os.pread(fd, MAX_HOLDER_BYTES, 0), os.fstat(fd).st_mtime_ns)
    finally:
        os.close(fd)


def _age_s(path: Path, found: _LeaseRead) -> float:
    """Return the seconds since a lease was renewed, by the file system's clock, read from a new file in the folder."""
    with tempfile.NamedTemporaryFile(dir=path.parent, prefix=".time-") as file:
        os.utime(file.fileno())
        return max(0.0, (os.fstat(file.fileno()).st_mtime_ns - found.changed_ns) / 1e9)


def _file(path: Path, number: int) -> Path:
    """Return the path of the lease with this number."""
    return path.with_name(f"{path.name}-{number:0{NUMBER_DIGITS}}")


def _numbers(path: Path) -> list[int]:
    """Return the numbers of the leases that belong to a lock file."""
    prefix = f"{path.name}-"
    with os.scandir(path.parent) as entries:
        ends = [entry.name.removeprefix(prefix) for entry in entries if entry.name.startswith(prefix)]
    return [int(end) for end in ends if end.isascii() and end.isdecimal()]


def _machine() -> tuple[str, str]:
    """Return the kernel's boot id and this process's PID namespace; empty texts if they cannot be read."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip(), os.readlink("/proc/self/ns/pid")
    except OSError:
        return "", ""


def _started(process: int) -> str:
    """Return the start time of a process in kernel ticks, "ended" for a zombie, or an empty text if it cannot be seen.

    In `/proc/PID/stat`, the first field after the name in brackets is the state, and the twentieth the start time.
    """
    try:
        fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return ""
    return "ended" if fields[0] in "ZX" else fields[19]

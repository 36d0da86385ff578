"""Keep a folder for one process by a lease, which needs no file locks, hard links or synchronized clocks.

    .lease-000003   says who holds the lease; its modification time is that of the last renewal

The file with the largest number is the valid one. To take the folder, a process creates the file with the next number,
which the file system allows to one process only, and then removes the others. A released lease stays, so a holder that
was suspended always finds out that another process has had the folder. Only that ends a lease: a holder that could not
renew it goes on, and a holder whose file was damaged or removed writes the file again.

A lease may be taken when it was released, when its holder is known to have ended (`lease_holder.py`), or when it has
expired. The age of a lease is measured by the file system's clock. In a bucket that is the clock of each writer, so
another host's lease is also watched for several renewals, however old it seems.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import tempfile
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from adpsgd_node.checkpoint.folders.lease_holder import LeaseHolder, is_locked_as_proof, lock_as_proof

PREFIX = ".lease-"
NUMBER_DIGITS = 6
RELEASED = b"released"
"""The content of a lease that its holder has given back."""

RENEW_S = 2.0
"""Time between two renewals. A bucket allows one change of a file per second."""
EXPIRES_S = 30.0
"""A lease expires when it has not been renewed for this long."""
WATCH_S = 10.0
"""Shortest time for which such a lease is watched; longer than a mounted bucket should cache what it has read."""
RESTART_S = 5.0
"""A lease of this host's name, or of no known holder, expires after this time, which a restart takes anyway. It does
not expire at once, as two running machines may have the same name."""
POLL_INTERVAL_S = 0.25
RELEASE_TIMEOUT_S = 2.0
"""Longest wait for the release of a lease, so that a disk that does not answer cannot keep the process from ending."""
MAX_ATTEMPTS = 16
"""How often another process may be faster to create the next lease before this one gives up."""
MAX_LEASE_BYTES = 4096


@dataclass(frozen=True, slots=True)
class _Reading:
    """A folder's valid lease as read at one moment."""

    number: int = 0
    """0 if the folder has no lease."""
    content: bytes = b""
    renewed_ns: int = 0
    """Modification time, by the file system's clock."""

    @property
    def holder(self) -> LeaseHolder | None:
        return LeaseHolder.decode(self.content)

    @property
    def is_released(self) -> bool:
        return self.content.startswith(RELEASED)


class Lease:
    """A lease that this process holds; a background thread renews it. `Claim.acquire` returns one."""

    def __init__(self, folder: Path, number: int, *, is_reservation: bool, on_lost: Callable[[], object]) -> None:
        self._folder = folder
        self._number = number
        self._on_lost = on_lost
        self._proof = lock_as_proof(folder)
        self._holder = LeaseHolder.here(self._proof, is_reservation=is_reservation)
        self._is_lost = False
        self._checking = threading.Lock()
        self._closed = threading.Event()
        self._write(self._holder.encode())
        self._thread = threading.Thread(target=self._renew, name="lease", daemon=True)
        self._thread.start()

    def holds(self) -> bool:
        """Return whether this process still has the folder. Raises `OSError` if the folder cannot be read."""
        if self._closed.is_set():
            return False
        if self._check():
            return True
        self._on_lost()
        return False

    def close(self) -> None:
        """Release the lease. May be called again."""
        self._closed.set()
        self._thread.join(RELEASE_TIMEOUT_S)

    def _check(self) -> bool:
        """Return whether no other process has taken the folder, and repair the lease's file. Raises `OSError`."""
        with self._checking:
            self._is_lost = self._is_lost or not self._is_valid(_read(self._folder))
            return not self._is_lost

    def _is_valid(self, found: _Reading) -> bool:
        """Return whether the folder's lease is this one; write it again if it is missing or damaged."""
        if not found.number:
            if not _create(self._folder, self._number, replaced=0):
                return False
        elif found.number != self._number or found.is_released or found.holder not in (None, self._holder):
            return False
        if found.holder is None:
            self._write(self._holder.encode())
        return True

    def _write(self, content: bytes) -> None:
        """Write the lease's file in place. On a full disk, the lease holds without this text."""
        with contextlib.suppress(OSError), _file(self._folder, self._number).open("r+b") as file:
            file.write(content)
            file.truncate()

    def _renew(self) -> None:
        """Renew the lease until it is lost, or until `close` is called, and then release it."""
        while not self._closed.wait(RENEW_S):
            with contextlib.suppress(OSError):  # tried again at the next renewal
                if not self.holds():
                    break
                os.utime(_file(self._folder, self._number))
        with contextlib.suppress(OSError):  # the lease expires instead
            if self._check():
                self._write(RELEASED)
        if self._proof is not None:
            os.close(self._proof)


class Claim:
    """An attempt to get a folder. It watches the folder's lease from its creation on, so several can wait at once."""

    def __init__(self, folder: Path) -> None:
        """Read the lease of a folder, which is created if necessary. Raises `OSError`."""
        self._folder = folder.absolute()
        self._folder.mkdir(parents=True, exist_ok=True)
        self._begin_watching()

    @property
    def wait_s(self) -> float:
        """The longest time for which `acquire` will wait."""
        return max(0.0, self._expires_at - time.monotonic())

    def acquire(self, on_lost: Callable[[], object] = lambda: None) -> Lease | None:
        """Take the lease once it is free; return None if another process turns out to hold it. Raises `OSError`.

        on_lost: is called, from any thread, when the lease is found to have been taken by another process.
        """
        return self._take(is_reservation=False, on_lost=on_lost)

    def reserve(self) -> Lease | None:
        """Take the lease as `acquire` does, until this process or a child of it claims the folder again, or ends."""
        lease = self._take(is_reservation=True, on_lost=lambda: None)
        if lease is not None:
            atexit.register(lease.close)
        return lease

    def _take(self, *, is_reservation: bool, on_lost: Callable[[], object]) -> Lease | None:
        for _ in range(MAX_ATTEMPTS):
            free = self._wait_until_free()
            if free is None:
                return None
            if _create(self._folder, free.number + 1, replaced=free.number):
                return Lease(self._folder, free.number + 1, is_reservation=is_reservation, on_lost=on_lost)
            self._begin_watching()  # another process was faster: see whether it keeps the folder
        return None

    def _begin_watching(self) -> None:
        self._first = _read(self._folder)
        self._expires_at = time.monotonic()
        if _is_free(self._folder, self._first):
            return
        try:
            age_s = _age_s(self._folder, self._first)
        except OSError:  # on a full disk
            age_s = 0.0
        if _may_be_a_restart(self._folder, self._first):
            self._expires_at += RESTART_S - age_s
        else:
            self._expires_at += max(WATCH_S, EXPIRES_S - age_s)

    def _wait_until_free(self) -> _Reading | None:
        """Return the lease once it may be taken; None as soon as it has been renewed."""
        while True:
            has_expired = not self.wait_s  # before reading, as this process may be suspended between the two
            found = _read(self._folder)
            if _is_free(self._folder, found):
                return found
            if found != self._first:
                return None
            if has_expired:
                return found
            time.sleep(POLL_INTERVAL_S)  # poll: not all file systems report changes


def is_held(folder: Path) -> bool:
    """Return whether a node seems to use a folder, without waiting. Only a `Claim` can tell for sure."""
    try:
        found = _read(folder)
    except OSError:
        return False
    if _is_free(folder, found):
        return False
    if found.holder is not None and found.holder.is_running(folder):
        return True
    try:
        age_s = _age_s(folder, found)
    except OSError:  # this user may only read the folder
        age_s = time.time() - found.renewed_ns / 1e9
    return bool(found.number) and age_s < (RESTART_S if _may_be_a_restart(folder, found) else EXPIRES_S)


def is_reserved(folder: Path) -> bool:
    """Return whether a folder is reserved for this process. Raises `OSError`."""
    holder = _read(folder).holder
    return holder is not None and holder.reserves_for_this_process


def _is_free(folder: Path, found: _Reading) -> bool:
    """Return whether this process may take a lease without waiting for it to expire."""
    if not found.number:  # a running holder writes a removed lease again
        return not is_locked_as_proof(folder)
    holder = found.holder
    if holder is None:
        return found.is_released
    return holder.reserves_for_this_process or holder.is_running(folder) is False


def _may_be_a_restart(folder: Path, found: _Reading) -> bool:
    """Return whether a lease may be that of this host's last start."""
    holder = found.holder
    return holder is None or (holder.has_this_host_name and not holder.is_running(folder))


def _create(folder: Path, number: int, *, replaced: int) -> bool:
    """Create an empty lease in place of those up to number `replaced`. Returns False if another process was faster."""
    own = _file(folder, number)
    try:
        own.touch(exist_ok=False)
    except FileExistsError:
        return False
    others = [other for other in _numbers(folder) if other != number]
    if max(others, default=0) > replaced:  # this process was suspended, and its number has been used and removed
        own.unlink(missing_ok=True)
        return False
    for other in others:
        with contextlib.suppress(OSError):  # only the largest number is valid, so smaller ones may stay
            _file(folder, other).unlink()
    return True


def _read(folder: Path) -> _Reading:
    """Read the valid lease. A network file system returns current data only to a newly opened file."""
    for _ in range(MAX_ATTEMPTS):
        if not (number := max(_numbers(folder), default=0)):
            break
        # If it is gone, a larger number has just replaced it.
        with contextlib.suppress(FileNotFoundError), _file(folder, number).open("rb") as file:
            return _Reading(number, file.read(MAX_LEASE_BYTES), os.fstat(file.fileno()).st_mtime_ns)
    return _Reading()


def _age_s(folder: Path, found: _Reading) -> float:
    """Return the seconds since a lease was renewed, by the file system's clock, read from a new file in the folder."""
    if not found.number:
        return 0.0
    with tempfile.NamedTemporaryFile(dir=folder, prefix=".time-") as file:
        return max(0.0, (os.fstat(file.fileno()).st_mtime_ns - found.renewed_ns) / 1e9)


def _file(folder: Path, number: int) -> Path:
    return folder / f"{PREFIX}{number:0{NUMBER_DIGITS}}"


def _numbers(folder: Path) -> list[int]:
    """Return the numbers of a folder's lease files."""
    ends = [name.removeprefix(PREFIX) for name in os.listdir(folder) if name.startswith(PREFIX)]
    return [int(end) for end in ends if end.isascii() and end.isdecimal() and len(end) >= NUMBER_DIGITS]

"""Describe the process that holds a lease, and find out whether that process has ended.

Only a process under the same kernel can know this. Every other one has to wait until the lease expires. There are two
proofs, because containers do not see each other's processes, and some file systems have no locks:

- The holder's process is gone from the PID namespace that both share.
- The kernel has dropped the holder's flock(2) on the file `.lock`. This counts only on the same mounted file system,
  as two mounts of one bucket do not see each other's locks.

A lock that is held keeps nobody out: on NFSv3, a machine that has vanished never frees its locks.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import socket
import uuid
from dataclasses import asdict, dataclass
from pathlib import Path

PROOF_FILE = ".lock"


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseHolder:
    """The process that holds a lease."""

    host: str
    kernel: str
    """The kernel's boot id: differs between machines, and after each start of the same machine. Empty if unknown."""
    processes: str
    """The PID namespace of `process`."""
    process: int
    lock_device: int | None
    """The device number of the file that the process has locked; None if it could not lock the file."""
    is_reservation: bool
    """Whether the process only keeps the folder for a node that is starting, in this process or in a child of it."""
    token: str
    """A random text that no other lease has."""

    @classmethod
    def here(cls, lock: int | None, *, is_reservation: bool) -> LeaseHolder:
        """Return the description of this process. lock: the result of `lock_as_proof`."""
        kernel, processes = _machine()
        return cls(
            host=socket.gethostname(),
            kernel=kernel,
            processes=processes,
            process=os.getpid(),
            lock_device=None if lock is None else os.fstat(lock).st_dev,
            is_reservation=is_reservation,
            token=uuid.uuid4().hex,
        )

    @classmethod
    def decode(cls, content: bytes) -> LeaseHolder | None:
        """Return the holder that a lease names; None if the lease is released, empty or damaged."""
        try:
            holder = cls(**json.loads(content))
        except (ValueError, TypeError, RecursionError):
            return None
        return holder if type(holder.process) is int and 0 < holder.process < 1 << 31 else None

    def encode(self) -> bytes:
        return json.dumps(asdict(self)).encode()

    @property
    def has_this_host_name(self) -> bool:
        return self.host == socket.gethostname()

    @property
    def reserves_for_this_process(self) -> bool:
        is_here = self.has_this_host_name and (self.kernel, self.processes) == _machine()
        return self.is_reservation and is_here and self.process in (os.getpid(), os.getppid())

    def is_running(self, folder: Path) -> bool | None:
        """Return whether the holder of this folder's lease is running; None if that cannot be seen from here."""
        kernel, processes = _machine()
        if not kernel or self.kernel != kernel:
            return None
        if self.processes == processes and not _exists(self.process):
            return False
        try:
            device = (folder / PROOF_FILE).stat().st_dev
        except OSError:
            return None
        return is_locked_as_proof(folder) if device == self.lock_device else None


def lock_as_proof(folder: Path) -> int | None:
    """Lock the folder's proof file until the returned descriptor is closed. Returns None if that is not possible.

    The lock is a shared one, as a process that has lost the lease may still have its own.
    """
    try:
        fd = os.open(folder / PROOF_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError:
        return None
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:
        os.close(fd)
        return None
    return fd


def is_locked_as_proof(folder: Path) -> bool | None:
    """Return whether a process has locked the folder's proof file; None if there is no such file or no answer."""
    try:
        with (folder / PROOF_FILE).open("r+b") as file:  # NFS gives an exclusive lock only to a writer
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return None
    return False


def _exists(process: int) -> bool:
    """Return whether a process of this PID namespace has this id."""
    try:
        with contextlib.suppress(PermissionError):  # it runs, as another user
            os.kill(process, 0)
    except ProcessLookupError:
        return False
    return True


def _machine() -> tuple[str, str]:
    """Return the kernel's boot id and this process's PID namespace; empty texts if they cannot be read."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip(), os.readlink("/proc/self/ns/pid")
    except OSError:
        return "", ""

"""Find out whether a file lock in a folder also keeps out the processes of other machines.

flock(2) succeeds on most file systems, but on a mounted bucket, or on NFS with `nolock`, only this machine sees it.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

MOUNTS = Path("/proc/self/mountinfo")
LOCAL_TYPES = frozenset({"bcachefs", "btrfs", "ext2", "ext3", "ext4", "f2fs", "overlay", "tmpfs", "xfs", "zfs"})
"""File systems that only one machine mounts at a time."""
NFS_TYPES = frozenset({"nfs", "nfs4"})
LOCAL_NFS_LOCKS = frozenset({"nolock", "local_lock=all", "local_lock=flock"})
"""Options with which an NFS client keeps flock(2) to itself; see nfs(5)."""


def are_locks_shared(folder: Path) -> bool:
    """Return whether all machines that can write to a folder are known to see each other's locks."""
    try:
        kind, options = _file_system(folder.resolve(), os.fsdecode(MOUNTS.read_bytes()))
    except OSError:
        return False
    if kind in NFS_TYPES:
        return LOCAL_NFS_LOCKS.isdisjoint(options)
    return kind in LOCAL_TYPES


def _file_system(path: Path, mounts: str) -> tuple[str, list[str]]:
    """Return the type and the options of the file system that holds a path. mounts: see proc_pid_mountinfo(5)."""
    found: tuple[str, list[str]] = ("", [])
    depth = 0
    for line in mounts.splitlines():
        mount, _, file_system = line.partition(" - ")
        point = Path(re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), mount.split(" ")[4]))
        if path.is_relative_to(point) and len(point.parts) >= depth:  # a later mount hides one at the same point
            fields = file_system.split(" ")
            found, depth = (fields[0], fields[-1].split(",")), len(point.parts)
    return found

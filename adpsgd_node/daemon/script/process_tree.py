"""Find the processes that a script has started, and those of them that train."""

from __future__ import annotations

import contextlib
import os
from collections import defaultdict
from pathlib import Path

_LOCAL_RANK = b"LOCAL_RANK="


def descendants(ancestor: int) -> dict[int, int]:
    """Return the id of each process below `ancestor`, with that of its parent. Parents come before their children."""
    children = defaultdict(list)
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError, IndexError):  # the process has ended
            children[int(stat.read_bytes().rpartition(b")")[2].split()[1])].append(int(stat.parent.name))
    found: dict[int, int] = {}
    waiting = [ancestor]
    while waiting:
        parent = waiting.pop()
        for child in children.pop(parent, ()):
            found[child] = parent
            waiting.append(child)
    return found


def training_processes(script: int, *, launched: bool) -> set[int]:
    """Return the ids of the script's process and of its other ranks, but not those of DataLoader workers.

    launched: whether the script is a launcher such as torchrun, whose children train instead of it.
    """
    parents = descendants(script)
    found = {pid for pid, parent in parents.items() if parent == script} if launched else {script}
    # A script may also start the other ranks itself, as Lightning does. A worker has the rank of its parent.
    return found | {pid for pid, parent in parents.items() if _local_rank(pid) not in (b"0", _local_rank(parent))}


def handles_signal(pid: int, number: int) -> bool:
    """Return whether a process has a handler for a signal, or ignores it; False if there is no such process."""
    try:
        lines = Path(f"/proc/{pid}/status").read_bytes().splitlines()
    except OSError:
        return False
    masks = (int(line.split()[1], 16) for line in lines if line.startswith((b"SigCgt:", b"SigIgn:")))
    return any(mask >> (number - 1) & 1 for mask in masks)  # one bit for each signal


def signal_if_handled(pid: int, number: int) -> bool:
    """Send a process a signal unless the signal would kill it. Returns whether the signal was sent."""
    if not handles_signal(pid, number):
        return False
    try:
        os.kill(pid, number)
    except (ProcessLookupError, PermissionError):  # the process has ended, or runs as another user
        return False
    return True


def _local_rank(pid: int) -> bytes:
    """Return the LOCAL_RANK with which a process was started; 0 if it had none."""
    with contextlib.suppress(OSError):  # the process has ended, or runs as another user
        for variable in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
            if variable.startswith(_LOCAL_RANK):
                return variable.removeprefix(_LOCAL_RANK)
    return b"0"

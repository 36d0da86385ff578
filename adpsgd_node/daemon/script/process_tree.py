"""Inspect the processes that a script has started.

This module lists these processes, and finds those of them that train. For a process that makes no progress, it finds
out from the kernel why, and asks the process to print its stack.
"""

from __future__ import annotations

import contextlib
import os
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

import psutil

from adpsgd_node.model_buffer.header import STACK_SIGNAL


def descendants(ancestor: int) -> dict[int, int]:
    """Return the id of each process below `ancestor`, with that of its parent. Parents come before their children."""
    children = defaultdict(list)
    # `Process.children` would not do: it fails if any process of the machine is unreadable, as with `hidepid=1`.
    for pid in psutil.pids():
        with contextlib.suppress(psutil.Error, OSError):  # the process has ended, or runs as another user
            children[psutil.Process(pid).ppid()].append(pid)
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
    return found | {pid for pid, parent in parents.items() if _local_rank(pid) not in ("0", _local_rank(parent))}


def handles_signal(pid: int, number: int) -> bool:
    """Return whether a process has a handler for a signal, or ignores it; False if there is no such process."""
    status = _status(pid)
    masks = (int(status.get(name, "0"), 16) for name in ("SigCgt", "SigIgn"))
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


def _local_rank(pid: int) -> str:
    """Return the LOCAL_RANK with which a process was started; 0 if it had none."""
    try:
        return str(psutil.Process(pid).environ().get("LOCAL_RANK", "0"))
    except (psutil.Error, OSError):  # the process has ended, or runs as another user
        return "0"


def explain_hang(pid: int, send_signal: Callable[[int], None] | None = None) -> str:
    """Return why a process makes no progress, and what to do. `send_signal` sends it the signal that prints its stack.

    That signal would kill a process without a handler for it, so it is sent only to one with a handler.
    """
    status = _status(pid)
    state = status.get("State", "")[:1]
    if state == "T":
        return f"the process is stopped; `kill -CONT {pid}` resumes it"
    if state == "t":
        return (
            f"a debugger (process {status.get('TracerPid', '?')}) has stopped the process: let it continue in "
            "the debugger"
        )
    if state == "D":
        function = _kernel_function(pid)
        return (
            f"the process is stuck in the kernel ({function}): check the disks, network folders and GPUs of "
            "this machine"
        )
    # SigCgt has one bit for each signal that the process handles.
    if send_signal is not None and int(status.get("SigCgt", "0"), 16) >> (STACK_SIGNAL - 1) & 1:
        send_signal(STACK_SIGNAL)
        return "the script's stderr shows the stack of each thread"
    return f"`py-spy dump --pid {pid}` shows where the script is stuck"


def _status(pid: int) -> dict[str, str]:
    """Read /proc/PID/status; empty when the process is gone.

    psutil does not show which signals a process handles, and a signal without a handler would kill the script.
    """
    with contextlib.suppress(OSError):  # the process has ended
        lines = Path(f"/proc/{pid}/status").read_text(errors="replace").splitlines()
        return {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}
    return {}


def _kernel_function(pid: int) -> str:
    """Return the name of the kernel function in which a process waits, or "unknown"."""
    with contextlib.suppress(OSError):  # the process has ended, or this user may not read the file
        function = Path(f"/proc/{pid}/wchan").read_text()
        return "unknown" if function in ("", "0") else function
    return "unknown"

"""Find out from the kernel why a process makes no progress, and ask the process to print its stack."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

from adpsgd_node.model_buffer.header import STACK_SIGNAL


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
    """Read /proc/PID/status; empty when the process is gone."""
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

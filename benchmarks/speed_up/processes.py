"""Wait for the processes of a measurement, and kill them."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path


def wait(holds: Callable[[], bool], limit_s: float, processes: list[subprocess.Popen[bytes]], folder: Path) -> bool:
    """Wait until something holds; return False after `limit_s`. Raises `RuntimeError` if a process ends before."""
    until = time.monotonic() + limit_s
    while time.monotonic() < until:
        ended = any(process.poll() is not None for process in processes)
        if holds():
            return True
        if ended:
            raise RuntimeError(f"a process has ended too soon; its log is in {folder}")
        time.sleep(0.2)  # poll, as the conditions are files and metrics of other processes
    return False


def kill(process: subprocess.Popen[bytes]) -> None:
    """Kill a node with its script, as a power cut would."""
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()

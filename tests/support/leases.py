"""Let a test wait for leases in no time, and claim them as several machines."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from adpsgd_node.checkpoint.folders import lease, lease_holder


class Clock:
    """Time that passes only while somebody waits for a lease, and what happens meanwhile."""

    def __init__(self) -> None:
        self.now = 0.0
        self.renewed: list[Path] = []
        """The folders whose holders renew their leases."""
        self.meanwhile: Callable[[], object] = lambda: None

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        self.meanwhile()
        for file in map(lease_file, self.renewed):
            renewed_ns = file.stat().st_mtime_ns + 1_000_000
            os.utime(file, ns=(renewed_ns, renewed_ns))


def virtual_clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """Make claims wait by the returned clock. Holders then stand still, unless their folders are in its `renewed`."""
    clock = Clock()
    times = SimpleNamespace(sleep=clock.sleep, monotonic=lambda: clock.now, time=lease.time.time)
    monkeypatch.setattr(lease, "time", times)
    monkeypatch.setattr(lease, "RENEW_S", 3600.0)
    return clock


def as_machine(monkeypatch: pytest.MonkeyPatch, host: str) -> None:
    """Have what follows run on a machine with this name and a kernel of its own."""
    monkeypatch.setattr(lease_holder, "_machine", lambda: (f"the kernel of {host}", "pid:[1]"))
    monkeypatch.setattr(lease_holder, "socket", SimpleNamespace(gethostname=lambda: host))


def lease_file(folder: Path) -> Path:
    return max(folder.glob(f"{lease.PREFIX}*"))

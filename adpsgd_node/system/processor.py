"""Count the processors that this process may use, which are often fewer than the machine has.

psutil knows no quotas of cgroups. With its count, a script in a container would start more threads than may run.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from pathlib import Path

MEMBERSHIP = Path("/proc/self/cgroup")
HIERARCHIES = Path("/sys/fs/cgroup")

_SLURM = ("SLURM_CPUS_PER_TASK", "SLURM_CPUS_ON_NODE")
"""Processors granted by Slurm, the narrower limit first. Unless configured to, Slurm does not bind tasks to them."""


def usable_processors(
    environ: Mapping[str, str], membership: Path = MEMBERSHIP, hierarchies: Path = HIERARCHIES
) -> int:
    """Return the smallest of the limits set by CPU affinity, cgroup quotas and Slurm; at least 1.

    membership: the file that lists the cgroups of this process. hierarchies: the folder of all cgroups.
    """
    limits = [float(len(os.sched_getaffinity(0))), *_quotas(membership, hierarchies)]
    given = next((environ[name] for name in _SLURM if name in environ), "")
    if given.isascii() and given.isdecimal():
        limits.append(float(given))
    return max(1, int(min(limits)))  # rounded down: a thread too many makes all others wait


def _quotas(membership: Path, hierarchies: Path) -> Iterator[float]:
    """Yield the quota, in processors, of each cgroup around this process: an outer one limits all inside it."""
    try:
        groups = membership.read_text().splitlines()
    except OSError:  # no /proc, or a kernel without control groups
        return
    for group in groups:
        _, controllers, path = group.split(":", 2)
        if controllers and "cpu" not in controllers.split(","):
            continue
        top = hierarchies / "cpu" if controllers else hierarchies
        parts = Path(path).parts[1:]
        folder = top if ".." in parts else top.joinpath(*parts)  # "..": not visible here
        for place in (folder, *folder.parents):
            with contextlib.suppress(OSError, ValueError, ZeroDivisionError):  # no such file, or "max": no quota
                yield _quota(place) if controllers else _unified_quota(place)
            if place == top:
                break


def _unified_quota(folder: Path) -> float:
    """Read the quota of cgroup v2. Raises `ValueError` if there is none, `OSError` if there is no such group here."""
    quota, period = (folder / "cpu.max").read_text().split()
    return int(quota) / int(period)


def _quota(folder: Path) -> float:
    """Read the quota of cgroup v1. Raises `ValueError` if there is none, `OSError` if there is no such group here."""
    quota = int((folder / "cpu.cfs_quota_us").read_text())
    if quota <= 0:
        raise ValueError("no quota")
    return quota / int((folder / "cpu.cfs_period_us").read_text())

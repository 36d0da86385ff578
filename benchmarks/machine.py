"""Describe the commit and machine of a measurement, and measure the load of other processes."""

from __future__ import annotations

import os
import platform
import re
import resource
import subprocess
import time
import tomllib
from pathlib import Path

__all__ = ["Occupation", "commit", "describe", "version", "version_of"]

ROOT = Path(__file__).parents[1]
CODE = (".", ":!docs", ":!*.md")


class Occupation:
    """How many cores the rest of the machine used since this was made; a benchmark wants it near 0."""

    def __init__(self) -> None:
        self._started = time.monotonic()
        self.busy_s = busy_s()
        self._own_s = _own_s()

    def by_others(self) -> float:
        """Return the number of cores. Call this after all child processes have ended, or they count as others."""
        others_s = (busy_s() - self.busy_s) - (_own_s() - self._own_s)
        return max(0.0, others_s / (time.monotonic() - self._started))


def commit() -> str:
    """Return the last commit that changed more than documents; `unknown` outside a repository.

    A `+` follows if more than documents differ from it. So writing figures down does not outdate them.
    """
    try:
        last = _git("log", "-1", "--format=%h", "--", *CODE)
        return last + ("+" if _git("status", "--porcelain", "--untracked-files=no", "--", *CODE) else "")
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


def version() -> str:
    """Return the version of this checkout."""
    return str(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"])


def version_of(commits: str) -> str:
    """Return the oldest version among results of `commit`, which are separated by commas; `unknown` without history.

    A `+` follows for a commit between two releases. Such a commit still has the version number of the earlier release,
    so only its changelog tells.
    """
    versions = []
    for one in commits.split(","):
        try:
            changelog = _git("show", f"{one.strip(' +')}:CHANGELOG.md")
        except (OSError, subprocess.CalledProcessError):
            return "unknown"
        first, *earlier = re.findall(r"^## (\S+)", changelog, re.MULTILINE)
        versions.append(f"{earlier[0]}+" if first == "Unreleased" else first)
    return min(versions, key=lambda text: ([int(number) for number in re.findall(r"\d+", text)], text))


def describe() -> str:
    """Return the processor, its usable cores and the Python."""
    model = platform.processor() or platform.machine()
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        lines = []
    model = next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), model)
    return f"{model}, {len(os.sched_getaffinity(0))} cores, Python {platform.python_version()}"


def busy_s() -> float:
    """Return the seconds that all cores together have worked since the machine started."""
    user, nice, system, _idle, _waiting, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


def _own_s() -> float:
    usages = (resource.getrusage(resource.RUSAGE_SELF), resource.getrusage(resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def _git(*arguments: str) -> str:
    done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=True)
    return done.stdout.strip()

"""Keep the results of one size as JSON files in a folder, each with its commit and machine."""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

import machine

from time_to_loss.plan import ONE, SHARED, Job, Size, reference_of
from time_to_loss.run import run

CONGESTION_CONTROL = Path("/proc/sys/net/ipv4/tcp_congestion_control")
"""The hosts inherit it, and it matters where packets are lost."""


class Cell(NamedTuple):
    """One system in one scenario, with one seed."""

    system: str
    scenario: str
    seed: int

    @classmethod
    def of(cls, system: str, scenario: str, seed: int) -> Cell:
        """Return the cell with these figures. One machine is host 0, whose speed changes only if it is shared."""
        return cls(system, reference_of(scenario) if system == ONE and scenario != SHARED else scenario, seed)

    def __str__(self) -> str:
        return f"{self.system}-{self.scenario}-{self.seed}"


class Results:
    """The stored cells, and the stored runs from which settings and lengths are found."""

    def __init__(self, folder: Path, size: Size) -> None:
        self.folder, self.size = folder, size
        described = f"{machine.describe()}, TCP with {CONGESTION_CONTROL.read_text().strip()}"
        self.origin = {"commit": machine.commit(), "machine": described, "size": asdict(size)}

    def read(self, name: Cell | str) -> dict[str, Any]:
        """Return a stored result; empty if there is none of this commit, machine and size."""
        file = self.folder / f"{name}.json"
        if not file.exists():
            return {}
        stored: dict[str, Any] = json.loads(file.read_text())
        return stored if self.origin.items() <= stored.items() else {}

    def write(self, name: Cell | str, **fields: object) -> None:
        file = self.folder / f"{name}.json"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.with_suffix(".part").write_text(json.dumps(self.origin | fields))
        file.with_suffix(".part").rename(file)

    def run_once(self, job: Job) -> dict[str, Any]:
        """Return the figures of a job, which is trained only if they are not stored."""
        name = f"runs/{job.system}-{hashlib.sha256(repr(job).encode()).hexdigest()[:16]}"
        if not self.read(name):
            self.write(name, job=asdict(job), figures=run(job))
        return dict(self.read(name)["figures"])

"""Keep the results of one size as JSON files in a folder, each with its commit and machine."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

import machine

from time_to_loss.plan import DDP, DILOCO, EQUAL, SLOW, Size, Tuning

CONGESTION_CONTROL = Path("/proc/sys/net/ipv4/tcp_congestion_control")
"""The hosts inherit it, and it matters where packets are lost."""
FIRST_INTERVAL = 10
"""Where the bracketing of DiLoCo's interval begins."""


class Cell(NamedTuple):
    system: str
    scenario: str
    seed: int

    def __str__(self) -> str:
        return f"{self.system}-{self.scenario}-{self.seed}"

    @property
    def reference(self) -> Cell:
        """The cell whose loss is to be reached."""
        return Cell(DDP, EQUAL, self.seed)


class Results:
    def __init__(self, folder: Path, size: Size) -> None:
        self.folder, self.size = folder, size
        described = f"{machine.describe()}, TCP with {CONGESTION_CONTROL.read_text().strip()}"
        self._origin = {"commit": machine.commit(), "machine": described, "size": asdict(size)}

    def read(self, name: Cell | str) -> dict[str, Any]:
        """Return a stored result; empty if there is none."""
        file = self.folder / f"{name}.json"
        if not file.exists():
            return {}
        stored: dict[str, Any] = json.loads(file.read_text())
        if stored["size"] != asdict(self.size):
            sys.exit(f"{file} was measured with {stored['size']}: give these options, or other --results")
        return stored

    def write(self, name: Cell | str, **fields: object) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        draft = self.folder / f"{name}.part"
        draft.write_text(json.dumps(self._origin | fields))
        draft.rename(self.folder / f"{name}.json")

    def tuning(self, system: str, scenario: str) -> Tuning:
        """Return the bracketed settings; without any, those with which the bracketing begins."""
        stored = self.read(tuning_name(system, scenario)) or self.read(tuning_name(system, EQUAL))
        return Tuning(**stored["tuning"]) if stored else Tuning(interval=FIRST_INTERVAL if system == DILOCO else 1)


def tuned_in(system: str, scenario: str) -> str:
    """Return the scenario whose settings a cell has. Only DiLoCo has others on the slow network, for its interval."""
    return SLOW if (system, scenario) == (DILOCO, SLOW) else EQUAL


def tuning_name(system: str, scenario: str) -> str:
    return f"tuning-{system}-{tuned_in(system, scenario)}"

"""Keep the results of one size as JSON files in a folder, each with its commit and machine."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

import machine

from time_to_loss.plan import DDP, EQUAL, Size

CONGESTION_CONTROL = Path("/proc/sys/net/ipv4/tcp_congestion_control")
"""The hosts inherit it, and it matters where packets are lost."""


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
        self.origin = {"commit": machine.commit(), "machine": described, "size": asdict(size)}

    def read(self, cell: Cell) -> dict[str, Any]:
        """Return a stored result; empty if there is none of this commit, machine and size."""
        file = self.folder / f"{cell}.json"
        if not file.exists():
            return {}
        stored: dict[str, Any] = json.loads(file.read_text())
        return stored if self.origin.items() <= stored.items() else {}

    def write(self, cell: Cell, **fields: object) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        draft = self.folder / f"{cell}.part"
        draft.write_text(json.dumps(self.origin | fields))
        draft.rename(self.folder / f"{cell}.json")

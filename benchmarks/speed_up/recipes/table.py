"""Run the recipes under plain Python, on nodes with default options and under DDP, and collect the stored results."""

from __future__ import annotations

import functools
import json
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import machine

from speed_up.computing.cells import Kind
from speed_up.computing.run import run_scripts
from speed_up.store import Store

RECIPES = {
    "lora": ("distilgpt2 with LoRA, 80 steps of 8 micro-batches", "fine_tune.py", "lora"),
    "sft": ("pythia-14m with TRL's SFT, 80 steps of 8", "fine_tune.py", "sft"),
    "scratch": ("a language model from scratch, 600 steps of 4", "from_scratch.py"),
}
"""The title of each recipe, and its script with arguments."""
CELLS = (
    *("lora-pair-2", "lora-nodes-2", "lora-nodes-4", "lora-ddp-2"),
    *("sft-pair-2", "sft-nodes-4"),
    *("scratch-pair-2", "scratch-nodes-2", "scratch-ddp-2"),
)
"""Recipe, kind and processes. The two plain scripts of a pair are also one machine's two seeds."""
SMALL_STEPS = 60


@dataclass(frozen=True, slots=True)
class Table(Store):
    """The results of the recipes."""

    def measure(self, cells: Iterable[str]) -> list[str]:
        """Run the cells that lack a result. Return the names of those that have failed."""
        failed = []
        for cell in cells:
            commit = machine.commit() if Kind.NODES in cell else ""
            if self.lacks(cell, commit) and not self.fill(cell, functools.partial(self._run, cell), commit):
                failed.append(cell)
        return failed

    def results(self) -> dict[str, Any]:
        """Return the stored results by the recipe's title and by the rest of the cell's name."""
        found: dict[str, dict[str, Any]] = {}
        for cell in CELLS:
            recipe, _, machines = cell.partition("-")
            if stored := self.stored(cell):
                found.setdefault(RECIPES[recipe][0], {})[machines] = stored
        commits = dict.fromkeys(run["commit"] for runs in found.values() for run in runs.values() if "commit" in run)
        return {"recipes": found, "commit": ", ".join(commits) or machine.commit()}

    def _run(self, cell: str, folder: Path) -> dict[str, Any]:
        recipe, kind, count = cell.split("-")
        _, file, *arguments = RECIPES[recipe]
        script = [str(Path(__file__).with_name(file)), *arguments, *[f"--steps={SMALL_STEPS}"] * self.small]
        scripts = [[*script, f"--seed={number if kind == Kind.PAIR else 0}"] for number in range(int(count))]
        homes = run_scripts(scripts, Kind(kind), cell, folder, Path(sys.executable).parent)
        results = [json.loads((home / "result.json").read_text()) for home in homes]
        return {
            "losses": [one["loss"] for one in results],
            "samples": [one["samples"] for one in results],
            "own_seconds": [one["ended"] - one["began"] for one in results],
            "seconds": max(one["ended"] for one in results) - min(one["began"] for one in results),
        }

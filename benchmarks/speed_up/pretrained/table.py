"""Measure the cells that lack a result, and collect the stored results of all cells."""

from __future__ import annotations

import functools
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import machine

from speed_up.pretrained.cells import CELLS, Cell, check_installed
from speed_up.pretrained.run import run
from speed_up.store import Store


@dataclass(frozen=True, slots=True)
class Table(Store):
    """The results of the pretrained models."""

    def lacking(self, names: Iterable[str]) -> list[Cell]:
        """Return those of the named cells that need a run; exit if their scripts lack data or libraries."""
        commit = machine.commit()
        cells = [CELLS[name] for name in dict.fromkeys(names) if self.lacks(name, commit)]
        check_installed(cells)
        return cells

    def measure(self, cells: Iterable[Cell]) -> list[str]:
        """Run the cells one after another, and store their results. Return the names of those that have failed."""
        failed = []
        for cell in cells:
            commit = machine.commit() if cell.nodes else ""
            if not self.fill(cell.name, functools.partial(run, cell, small=self.small), commit):
                failed.append(cell.name)
        return failed

    def results(self) -> dict[str, Any]:
        """Return the stored results by script, and the commits that those of nodes are from."""
        scripts: dict[str, dict[str, list[dict[str, Any]]]] = {}
        for name, cell in CELLS.items():
            if (stored := self.stored(name)) is not None:
                script = scripts.setdefault(cell.recipe.title, {"alone": [], "nodes": []})
                script["nodes" if cell.nodes else "alone"].append(stored | {"options": list(cell.node_options)})
        commits = dict.fromkeys(run["commit"] for script in scripts.values() for run in script["nodes"])
        return {"scripts": scripts, "commit": ", ".join(commits) or machine.commit()}

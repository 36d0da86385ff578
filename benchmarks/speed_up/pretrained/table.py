"""Measure the cells that lack a result, and collect the stored results of all cells."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import machine

from speed_up.pretrained.cells import CELLS, Cell, check_installed
from speed_up.pretrained.run import run


@dataclass(frozen=True, slots=True)
class Table:
    """The results in one folder, with a file for each cell."""

    folder: Path
    small: bool = False
    """Whether the runs are tiny, which only shows that everything works."""

    def lacking(self, names: Iterable[str]) -> list[Cell]:
        """Return those of the named cells that need a run; exit if their scripts lack data or libraries.

        A result of nodes holds only for its commit. Plain Python runs none of our code, so its results always hold.
        """
        commit = machine.commit()
        cells = [
            CELLS[name]
            for name in dict.fromkeys(names)
            if (stored := self._stored(name)) is None or stored.get("commit", commit) != commit
        ]
        check_installed(cells)
        return cells

    def measure(self, cells: Iterable[Cell]) -> list[str]:
        """Run the cells one after another, and store their results. Return the names of those that have failed."""
        failed = []
        for cell in cells:
            origin = {"commit": machine.commit()} if cell.nodes else {}
            file = self._file(cell.name)
            try:
                result = run(cell, file.with_suffix(""), small=self.small) | origin
            except (RuntimeError, OSError, subprocess.TimeoutExpired) as error:  # nobody watches so long a run
                print(f"{cell.name}: {error}", file=sys.stderr, flush=True)
                failed.append(cell.name)
                continue
            file.with_suffix(".part").write_text(json.dumps(result))
            file.with_suffix(".part").rename(file)
            print(cell.name, result, file=sys.stderr, flush=True)
        return failed

    def results(self) -> dict[str, Any]:
        """Return the stored results by script, and the commits that those of nodes are from."""
        scripts: dict[str, dict[str, list[dict[str, Any]]]] = {}
        for name, cell in CELLS.items():
            if (stored := self._stored(name)) is not None:
                script = scripts.setdefault(cell.recipe.title, {"alone": [], "nodes": []})
                script["nodes" if cell.nodes else "alone"].append(stored | {"options": list(cell.node_options)})
        commits = dict.fromkeys(run["commit"] for script in scripts.values() for run in script["nodes"])
        return {"scripts": scripts, "commit": ", ".join(commits) or machine.commit()}

    def _file(self, name: str) -> Path:
        return self.folder / f"{name}{'-small' if self.small else ''}.json"

    def _stored(self, name: str) -> dict[str, Any] | None:
        file = self._file(name)
        return json.loads(file.read_text()) if file.exists() else None

"""Measure the cells that lack a result, search DDP's rate and length, and collect the stored results."""

from __future__ import annotations

import functools
import sys
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import machine

from speed_up.computing.cells import README, RECIPES, Cell, Kind, Recipe
from speed_up.computing.run import run
from speed_up.store import Store

SAME_LOSS = 1.01
"""A loss counts as one machine's up to this multiple, for DDP as for the nodes."""
DDP_RATES = (100, 141, 200)
"""In percent of one machine's rate. For twice the batch, the usual rules give the second and the third."""
DDP_EPOCHS = (100, 125, 150, 200)
"""In percent of one machine's epochs. With the last, DDP makes as many steps as one machine."""
RATES = "rates"
"""Stands for plain runs at half and twice the rate, which are no part of the table."""


@dataclass(frozen=True, slots=True)
class Table(Store):
    """The results of the scripts that compute."""

    repeats: int = 3
    """Runs of each cell, each with another seed."""
    other_bin: Path | None = None
    """The `bin` folder of the installation for `Kind.OTHER`; None: these cells are left out."""

    def measure(self, recipes: Iterable[Recipe], kinds: Collection[str]) -> list[str]:
        """Run the cells that lack a result. Return the names of those that have failed."""
        failed: list[str] = []
        for cell in self._cells(list(recipes), kinds):
            bin_folder, commit = Path(sys.executable).parent, machine.commit() if cell.kind is Kind.NODES else ""
            if cell.kind is Kind.OTHER and self.other_bin:
                bin_folder, commit = self.other_bin, str(self.other_bin)
            measure = functools.partial(run, cell, small=self.small, bin_folder=bin_folder)
            if cell.name not in failed and self.lacks(cell.name, commit) and not self.fill(cell.name, measure, commit):
                failed.append(cell.name)
        return failed

    def results(self) -> dict[str, Any]:
        """Return the stored results by script, kind and seed, and the commits that those of nodes are from."""
        scripts: dict[str, dict[str, dict[int, Any]]] = {}
        for recipe in RECIPES.values():
            cells = [Cell(recipe, kind) for kind in self._kinds()]
            if ddp := self._best_ddp(recipe):
                cells.append(ddp)
            for cell in (replace(cell, seed=seed) for cell in cells for seed in range(self.repeats)):
                if stored := self.stored(cell.name):
                    tuning = {"rate_percent": cell.rate_percent, "epochs_percent": cell.epochs_percent}
                    scripts.setdefault(recipe.title, {}).setdefault(cell.kind, {})[cell.seed] = (
                        stored | tuning | {"divided": cell.divided}
                    )
        commits = dict.fromkeys(one["commit"] for runs in scripts.values() for one in runs.get(Kind.NODES, {}).values())
        return {"scripts": scripts, "commit": ", ".join(commits) or machine.commit()}

    def _kinds(self) -> list[Kind]:
        """Return the kinds of cells that need no search."""
        return [Kind.PLAIN, Kind.PAIR, Kind.ALONE, Kind.NODES, *[Kind.OTHER] * bool(self.other_bin)]

    def _cells(self, recipes: list[Recipe], kinds: Collection[str]) -> Iterator[Cell]:
        """Yield each cell once those before it have run. Kinds alternate, as the machine's speed drifts."""
        for recipe in (one for one in recipes if one.name != README):
            if RATES in kinds:
                yield from (Cell(recipe, Kind.PLAIN, rate_percent=rate) for rate in (50, 100, 200))
            if Kind.DDP in kinds:
                yield from self._ddp_search(recipe)
                yield Cell(recipe, Kind.DDP, divided=True)
        for seed in range(self.repeats):
            for recipe in recipes:
                yield from (Cell(recipe, kind, seed) for kind in self._kinds() if kind in kinds)
                if Kind.DDP in kinds and (ddp := self._best_ddp(recipe)):
                    yield replace(ddp, seed=seed)

    def _ddp_search(self, recipe: Recipe) -> Iterator[Cell]:
        """Yield the cells that find DDP's best rate, and then the fewest epochs that reach one machine's loss.

        The last cell is the one found, or the longest. The search ends early at a cell without a result.
        """
        plain, rates = Cell(recipe, Kind.PLAIN), [Cell(recipe, Kind.DDP, rate_percent=rate) for rate in DDP_RATES]
        yield from (plain, *rates)
        losses = {cell: stored["loss"] for cell in (plain, *rates) if (stored := self.stored(cell.name))}
        if len(losses) <= len(rates):
            return
        for epochs in DDP_EPOCHS:
            yield (cell := replace(min(rates, key=losses.__getitem__), epochs_percent=epochs))
            if not (stored := self.stored(cell.name)) or stored["loss"] <= SAME_LOSS * losses[plain]:
                return

    def _best_ddp(self, recipe: Recipe) -> Cell | None:
        """Return the faster of what the search has found and the divided batch; None if either lacks a result.

        With the divided batch, DDP computes one machine's steps, so it needs no search.
        """
        cells = [*self._ddp_search(recipe), Cell(recipe, Kind.DDP, divided=True)]
        seconds = {cell: stored["seconds"] for cell in cells if (stored := self.stored(cell.name))}
        return min(cells[-2:], key=seconds.__getitem__) if seconds.keys() == set(cells) else None

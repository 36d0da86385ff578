"""Train the everyday script until it stops early, alone and on four real nodes with simulated compute."""

from __future__ import annotations

import functools
import json
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import machine

from speed_up.store import Store
from speed_up.tasks import CONVOLUTIONAL, ONE, ROWS, Machines, prepare
from speed_up.trial import Trial

TASK = replace(CONVOLUTIONAL, batches=312, epochs=200, rate=0.01, script="early_stopping.py")
SMALL_TASK = replace(TASK, batches=20)
NODES = ROWS["4"]
STEP_S = 0.06


@dataclass(frozen=True, slots=True)
class Table(Store):
    """The results of one machine and of the nodes, by seed."""

    def measure(self) -> list[str]:
        """Run the cells that lack a result. Return the names of those that have failed."""
        failed = []
        for machines in (ONE, NODES):
            for name, seed in self._cells(machines).items():
                commit = "" if machines is ONE else machine.commit()
                run = functools.partial(self._run, machines, seed)
                if self.lacks(name, commit) and not self.fill(name, run, commit):
                    failed.append(name)
        return failed

    def results(self) -> dict[str, Any]:
        alone, nodes = ([run for name in self._cells(row) if (run := self.stored(name))] for row in (ONE, NODES))
        commits = dict.fromkeys(run["commit"] for run in nodes)
        return {"alone": alone, "nodes": nodes, "commit": ", ".join(commits) or machine.commit()}

    def _cells(self, machines: Machines) -> dict[str, int]:
        return {f"machines{machines.name}-seed{seed}": seed for seed in range(1 if self.small else machines.seeds)}

    def _run(self, machines: Machines, seed: int, _: Path) -> dict[str, Any]:
        """Return the worst loss and the most epochs of the scripts, and the time until all have their best model.

        One machine's time is the sum of its sleeps, so its steps need not sleep.
        """
        task = SMALL_TASK if self.small else TASK
        trial = Trial(task, machines, seed, 0.0 if machines is ONE else STEP_S, self.folder)
        prepare(trial.data, [task])
        trial.run()
        folder = self.folder / trial.name
        homes = [folder / f"n{number}" for number in range(len(machines.speeds))]
        ends = [json.loads((home / "result.json").read_text()) for home in homes]
        loss, epochs, ended = (max(end[key] for end in ends) for key in ("loss", "epochs", "ended"))
        if machines is ONE:
            return {"loss": loss, "epochs": epochs, "seconds": epochs * ends[0]["epoch_steps"] * STEP_S}
        return {"loss": loss, "epochs": epochs, "seconds": ended - (folder / "start").stat().st_mtime}

"""Fine-tune with gradient accumulation on up to 32 real nodes, whose micro-batches sleep, beside one machine."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import machine
import torch
from torch.nn import functional

from speed_up.script import Transformer
from speed_up.store import Store
from speed_up.tasks import ONE, PRETRAINING, Machines, Task, prepare
from speed_up.trial import Trial

TASK = Task("accumulating", "", 9600, 1, 1, 3e-3, pretrained=PRETRAINING, script="accumulating.py")
SMALL_TASK = replace(TASK, batches=960, pretrained=replace(PRETRAINING, batches=64))
NODES = (2, 4, 32)
SLEEP_S_PER_NODE = 0.0125
"""A micro-batch lasts this long for each node, so any number of nodes leaves a part of two cores idle."""
OTHER_RATES = (0.5, 2, 4)
"""Multiples of the script's rate at which one machine trains, too, to show how near the best one that rate is."""
CURVE_POINTS = 30


@dataclass(frozen=True, slots=True)
class Table(Store):
    """The results of one machine and of the nodes. Times are parts of one machine's, which is the sum of its sleeps."""

    def measure(self, counts: Sequence[int]) -> list[str]:
        """Run the cells that lack a result. Return the names of those that have failed."""
        task, failed = SMALL_TASK if self.small else TASK, []
        prepare(self.folder / "data", [task])
        cells = {f"seed{seed}": (task, ONE, seed) for seed in range(ONE.seeds)}
        cells |= {f"rate{times}": (replace(task, rate=times * task.rate), ONE, 0) for times in OTHER_RATES}
        cells |= {f"nodes{count}": (task, Machines(f"{count}-nodes", "", (1,) * count), 0) for count in counts}
        for name, cell in cells.items():
            commit = "" if cell[1] is ONE else machine.commit()
            if self.lacks(name, commit) and not self.fill(name, functools.partial(self._run, *cell), commit):
                failed.append(name)
        return failed

    def results(self) -> dict[str, Any]:
        nodes = {count: run for count in NODES if (run := self.stored(f"nodes{count}"))}
        return {
            "rate": TASK.rate,
            "seeds": [run for seed in range(ONE.seeds) if (run := self.stored(f"seed{seed}"))],
            "rates": {f"{times * TASK.rate:g}": run for times in OTHER_RATES if (run := self.stored(f"rate{times}"))},
            "nodes": nodes,
            "commit": ", ".join(dict.fromkeys(run["commit"] for run in nodes.values())) or machine.commit(),
        }

    def _run(self, task: Task, machines: Machines, seed: int, _: Path) -> dict[str, Any]:
        """Return the final loss and time, and the first machine's held-out loss over time."""
        sleep_s = 0.0 if machines is ONE else SLEEP_S_PER_NODE * len(machines.speeds)
        trial = Trial(task, machines, seed, sleep_s, self.folder)
        found, folder, alone_s = trial.run(), self.folder / trial.name, task.batches * task.epochs * sleep_s
        files, began = sorted(folder.glob("n0/step-*.pt")), (folder / "start").stat().st_mtime
        model, (*_, inputs, labels) = Transformer(task.width), torch.load(trial.data / f"{task.name}.pt")
        curve, time = [], found["seconds"] / alone_s if sleep_s else 1.0
        for step in range(0, len(files), max(1, len(files) // CURVE_POINTS)):
            model.load_state_dict(torch.load(files[step]))
            at = (files[step].stat().st_mtime - began) / alone_s if sleep_s else (step + 1) / len(files)
            with torch.no_grad():
                curve.append((at, functional.cross_entropy(model(inputs), labels).item()))
        return {"loss": found["loss"], "time": time, "alone_s": alone_s, "curve": [*curve, (time, found["loss"])]}

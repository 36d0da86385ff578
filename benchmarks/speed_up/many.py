"""Fine-tune with gradient accumulation on 32 real nodes, whose micro-batches sleep, beside one machine."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

from speed_up.tasks import ONE, PRETRAINING, Machines, Task, prepare
from speed_up.trial import Trial

TASK = Task(
    "accumulating", "300 steps of 32 micro-batches", 9600, 1, 1, 3e-3, pretrained=PRETRAINING, script="accumulating.py"
)
MICRO_BATCH_S = 0.6
"""With so long a sleep, 32 nodes leave a part of two cores idle."""
OTHER_RATES = (0.5, 2, 4)
"""Multiples of the script's rate at which one machine trains, too, to show how near the best one that rate is."""


def measure(folder: Path, nodes: int, *, small: bool) -> dict[str, Any]:
    """Return the figures. One machine's time is the sum of its sleeps, so its runs need not sleep, and are stored."""
    task, step_s = (replace(TASK, batches=960), 0.02) if small else (TASK, MICRO_BATCH_S)
    prepare(folder / "data", [task])

    def alone(seed: int, multiple: float = 1) -> float:
        trial = Trial(replace(task, rate=multiple * task.rate), ONE, seed, 0.0, folder)
        if not (file := folder / f"alone-rate{trial.task.rate:g}-seed{seed}.json").exists():
            file.write_text(json.dumps(trial.run()))
        return float(json.loads(file.read_text())["loss"])

    found = {
        "title": task.title,
        "rate": task.rate,
        "losses": [alone(seed) for seed in range(ONE.seeds)],
        "other_rates": {f"{multiple * task.rate:g}": alone(0, multiple) for multiple in OTHER_RATES},
        "alone_s": task.batches * task.epochs * step_s,
    }
    return found | {"nodes": nodes} | Trial(task, Machines(f"{nodes}-nodes", "", (1,) * nodes), 0, step_s, folder).run()

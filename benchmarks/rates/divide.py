"""Train replicas in one process that divide steps of eight micro-batches, beside one machine and whole steps.

The daemon's own rule chooses part, gain and interval. Each training is stored when it ends, so a second call with the
same folder goes on from there; empty the folder after a change of the rule. The speed-up counts the samples of the
fastest replica. A cell has one seed, or the mean of three if the first ends more than 0.5 % above one machine.
"""

from __future__ import annotations

import itertools
import json
import re
import statistics
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from safetensors.torch import load_file, save_file
from torch import Tensor

from rates.model import Model
from rates.rare import Case, train

BEST_RATES = {"AdamW": (0.008, 0.012), "SGD": (0.32, 0.32), "Muon": (0.064, 0.032)}
"""One machine's best rates, from scratch and in fine-tuning: a higher and a lower rate were worse."""
STEPS = (800, 300)
"""One machine's steps, in the same order."""
ONE_MACHINE = Case(speeds=(1,), cost=0.0, accumulation=8, batches=STEPS[0], rate=BEST_RATES["AdamW"][0])
DOUBTFUL = 1.005
SEEDS = 3


def cells() -> Iterator[tuple[str, Case]]:
    """Yield the title and the first training of each cell."""
    for count, best, optimizer, tunes in itertools.product((8, 4, 2), (True, False), BEST_RATES, (True, False)):
        title = f"{optimizer} {'fine-tuning' if tunes else 'scratch'} {'best' if best else 'quarter'} {count}"
        rate = BEST_RATES[optimizer][tunes] / (1 if best else 4)
        case = replace(ONE_MACHINE, optimizer=optimizer, fine_tuning=tunes, batches=STEPS[tunes], rate=rate)
        case = replace(case, speeds=(1,) * count, divide=True)
        yield f"{title} equal", case
        if count == 4 and (best or optimizer == "AdamW"):
            yield f"{title} unequal", replace(case, speeds=(1, 1, 0.5, 0.25))
            yield f"{title} link-50", replace(case, cost=None, exchange_steps=50)


class Store:
    """The results of the trainings so far, in a folder."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._file, self._pretrained = folder / "results.jsonl", folder / "pretrained.safetensors"
        lines = self._file.read_text().splitlines() if self._file.exists() else []
        self._results: dict[str, dict[str, float]] = dict(map(json.loads, lines))

    def result(self, case: Case) -> dict[str, float]:
        """Return the figures of a training, which is run unless it is stored."""
        if (key := repr(case)) not in self._results:
            self._results[key] = train(case, self._first(case))[1]
            with self._file.open("a") as file:
                print(json.dumps([key, self._results[key]]), file=file)
        return self._results[key]

    def _first(self, case: Case) -> Tensor:
        if not case.fine_tuning:
            return Model(case.width).first_parameters([case.seed])[0]
        if not self._pretrained.exists():
            save_file({"weights": train(ONE_MACHINE, self._first(ONE_MACHINE))[0]}, self._pretrained)
        return load_file(self._pretrained)["weights"]


def divisions(folder: Path, pattern: str, *, whole: bool, most_steps: int) -> Iterator[dict[str, object]]:
    """Yield the results of the cells whose titles match. whole: also train each cell without dividing."""
    store = Store(folder)

    def loss_ratio(case: Case) -> float:
        alone = replace(case, speeds=(1,), cost=0.0, exchange_steps=Case.exchange_steps, interval=None, divide=False)
        return store.result(case)["loss"] / store.result(alone)["loss"]

    def figures(cases: list[Case]) -> dict[str, float]:
        speed_up = statistics.mean(store.result(case)["speed_up"] for case in cases)
        percent = 100 * (statistics.mean(map(loss_ratio, cases)) - 1)
        return {"loss_percent": round(percent, 2), "speed_up": round(speed_up, 2), "seeds": len(cases)}

    for title, cell in cells():
        if re.search(pattern, title):
            case = replace(cell, batches=min(cell.batches, most_steps))
            seeds = [replace(case, seed=seed) for seed in range(SEEDS if loss_ratio(case) > DOUBTFUL else 1)]
            row: dict[str, object] = {"title": title, **figures(seeds), "divisor": store.result(case)["divisor"]}
            if whole:
                row["whole"] = figures([replace(case, divide=False)])
            print(row, file=sys.stderr, flush=True)
            yield row

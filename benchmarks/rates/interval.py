"""Train replicas in one process at the intervals that the daemon chooses on a fast link, beside one machine.

The speed-up counts steps, so it leaves out the cost from which the interval is chosen.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace

from rates.model import Model
from rates.rare import Case, side_by_side, training

OPTIMIZERS = ("AdamW", "SGD")
SEEDS = 3


def intervals(
    widths: Sequence[int], replicas: Sequence[int], costs: Sequence[float], batches: int
) -> Iterator[dict[str, object]]:
    """Yield the results by seed: of one machine, and of so many replicas whose exchanges cost so many steps."""
    for width, optimizer in itertools.product(widths, OPTIMIZERS):
        model = Model(width)
        for count, cost in ((1, 0.0), *itertools.product(replicas, costs)):
            case = Case(optimizer=optimizer, width=width, batches=batches, speeds=(1,) * count, cost=cost)
            firsts = model.first_parameters(range(SEEDS))
            trainings = [training(replace(case, seed=seed), first) for seed, first in enumerate(firsts)]
            seeds = [result for _, result in side_by_side(model, trainings)]
            print(case, seeds, file=sys.stderr, flush=True)
            yield {"width": width, "optimizer": optimizer, "replicas": count, "cost": cost, "seeds": seeds}

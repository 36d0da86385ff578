"""Measure what eight replicas with AdamW lose beside all-reduce: as loss, and as samples."""

from __future__ import annotations

import math
import statistics
from dataclasses import replace
from typing import Any

from adpsgd_node.core.gain import rate_scale
from rates.model import CONTEXT, Model
from rates.training import Training, bracketed, loss, losses

REPLICAS, BATCH_SIZE = 8, 4
SEEDS = (0, 1, 2)
"""The first one also chooses the rates."""
RUNG = 2**0.5
FEWER = 0.75
"""All-reduce also trains with this part of the samples."""


def gap(width: int, tokens_per_parameter: float) -> dict[str, Any]:
    """Return the losses of both algorithms at their best rates, with a fixed factor and with one that grows."""
    parameters = Model(width).first_parameters([0]).numel()
    steps = math.ceil(tokens_per_parameter * parameters / (REPLICAS * BATCH_SIZE * CONTEXT))
    run = Training(width=width, batches=steps * REPLICAS, batch_size=BATCH_SIZE, replicas=REPLICAS, rate=8e-3)
    factor = rate_scale(REPLICAS, adaptive=True)
    growing = replace(run, rate=run.rate / 2, factor=factor)
    arms = {
        "all-reduce": _tuned(run.all_reduce()),
        "all-reduce, with the growing factor of `scale_lr`": _tuned(growing.all_reduce()),
        "AD-PSGD": _tuned(run),
        "AD-PSGD with `scale_lr`": _tuned(growing),
    }
    best = min((arm for arm in arms.values() if arm.replicas == 1), key=_mean)
    arms[f"the better all-reduce, {FEWER:.0%} of the samples"] = fewer = replace(best, batches=round(FEWER * steps))
    slope = (_mean(fewer) - _mean(best)) / math.log(FEWER)
    rows = {
        name: {
            "rate": arm.rate,
            "losses": _of_seeds(arm),
            "gap": _mean(arm) / _mean(best) - 1,
            "samples": math.exp((_mean(arm) - _mean(best)) / slope),  # that all-reduce needs for this loss
        }
        for name, arm in arms.items()
    }
    return {"parameters": parameters, "steps": steps, "rows": rows}


def _tuned(run: Training) -> Training:
    return replace(run, rate=bracketed(run.rate, RUNG, lambda rate: loss(replace(run, rate=rate, seeds=SEEDS[:1]))))


def _of_seeds(run: Training) -> list[float]:
    return [losses(replace(run, seeds=(seed,)))[0] for seed in SEEDS]


def _mean(run: Training) -> float:
    return statistics.fmean(_of_seeds(run))

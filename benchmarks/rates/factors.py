"""Measure by which factor replicas should raise a rate that is the best for one machine, and what `scale_lr` gives."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from adpsgd_node.core.gain import rate_scale
from rates.training import Training, bracketed, loss

FIRST_RATES = {("AdamW", False): 2e-3, ("AdamW", True): 2e-3, ("SGD", False): 0.08, ("SGD", True): 0.01}
"""Where the bracketing begins, by optimizer and fine-tuning."""
FINE_TUNING_PART = 4
"""Fine-tuning has this many times fewer batches."""


def factors(width: int, batches: int, replicas: Sequence[int]) -> Iterator[dict[str, Any]]:
    """Yield the losses after equally many batches, for each optimizer from scratch and in fine-tuning."""
    for (optimizer, fine_tuning), rate in FIRST_RATES.items():
        length = batches // FINE_TUNING_PART if fine_tuning else batches
        script = _tuned(Training(width=width, batches=length, rate=rate, optimizer=optimizer, fine_tuning=fine_tuning))
        yield {
            "optimizer": optimizer,
            "fine_tuning": fine_tuning,
            "rate": script.rate,
            "one_machine": loss(script),
            "replicas": {count: _on_replicas(replace(script, replicas=count)) for count in replicas},
        }


def _tuned(script: Training) -> Training:
    return replace(script, rate=bracketed(script.rate, 2.0, lambda rate: loss(replace(script, rate=rate))))


def _on_replicas(run: Training) -> dict[str, float]:
    def loss_at(factor: float) -> float:
        return loss(replace(run, factor=max(1.0, factor)))

    scaled = rate_scale(run.replicas, adaptive=run.optimizer == "AdamW")
    best = max(1.0, bracketed(min(run.replicas, 4.0), 2.0, loss_at))
    return {"off": loss_at(1.0), "scale_lr": loss_at(scaled), "best_factor": best, "best": loss_at(best)}

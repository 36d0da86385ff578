"""Decide whether a trial has kept its best model, and has finished its run."""

from __future__ import annotations

import contextlib
import signal
import zipfile
from pathlib import Path

import numpy as np
import safetensors.numpy

from preemption.plan import Plan
from preemption.script import FEATURES
from preemption.trial import Outcome

UNFINISHED = 75
"""The exit code of a node that was stopped before the run's end."""


def judge(outcome: Outcome) -> list[str]:
    """Return what is wrong; nothing if the trial has passed."""
    if outcome.unfinished:
        return [f"the trial has waited in vain for {outcome.unfinished}"]
    wrong = []
    for start in outcome.starts:
        code, has_model = start.process.poll(), has_final_model(start.machine.volume)
        if start in outcome.last_starts and not (code == 0 and has_model):
            wrong.append(f"{start.name} has ended with {code}, {'with' if has_model else 'without'} a final model")
        elif start.ending is signal.SIGTERM and code != UNFINISHED:
            wrong.append(f"{start.name} was stopped before the run's end, and has ended with {code}")
    best = min(outcome.saved, key=lambda saved: saved.loss, default=None)
    if best is None:
        return [*wrong, "no script has saved a model"]
    files = [path for volume in outcome.volumes for path in volume.rglob("*") if path.is_file()]
    kept = [saved.loss for saved in outcome.saved if any(holds(path, saved.weights) for path in files)]
    if best.loss not in kept:
        wrong.append(
            f"no file has the best model, which {best.start} saved with loss {best.loss:.4f} in its epoch "
            f"{best.epoch}; the best one that is left has {min(kept, default=float('inf')):.4f}"
        )
    return wrong


def holds(path: Path, weights: bytes) -> bool:
    """Return whether a file is a whole one of `torch.save` with these weights. Reading it so needs no torch."""
    with contextlib.suppress(zipfile.BadZipFile), zipfile.ZipFile(path) as archive:
        return archive.testzip() is None and any(weights in archive.read(name) for name in archive.namelist())
    return False


def has_final_model(volume: Path) -> bool:
    """Return whether a volume has a final model, and all its final models can be loaded."""
    try:
        models = [safetensors.numpy.load_file(path) for path in volume.glob("runs/*/*/model.safetensors")]
    except safetensors.SafetensorError:
        return False
    are_sound = all(model["weight"].shape == (1, FEATURES) and np.isfinite(model["weight"]).all() for model in models)
    return bool(models) and are_sound


def report(plan: Plan, outcome: Outcome, wrong: list[str]) -> str:
    """Return the seed with its events, what has happened, and what is wrong."""
    return "\n  ".join([str(plan), *(f"- {line}" for line in outcome.history), *(f"WRONG: {why}" for why in wrong)])

"""Draw a script with several trainings, and what happens to its two nodes in one of them, from a seed."""

from __future__ import annotations

import random
from dataclasses import dataclass

from oracle.exact.plan import EVENTS, ExactPlan

FOLDS = ("folds in a loop", "folds by a function", "folds by calls", "unfinished folds")
WITHOUT_LENGTH = ("within the loop", "an added group")
"""The forms in which only the last stage has a length that the source shows."""
STAGES = ("stages", "a new head", "early optimizers", *WITHOUT_LENGTH)


@dataclass(frozen=True, kw_only=True)
class TrainingsPlan(ExactPlan):
    """Of the fields of `ExactPlan`, the script has `loop` (epochs or range), `keeps`, its size and its event."""

    form: str = FOLDS[0]
    """One of `FOLDS` or `STAGES`. Each fold has a model and rows of its own, and stages train more and more layers."""
    trainings: int = 2
    splits: bool = False
    """Whether each fold draws its rows at random, with the global generator."""
    one_file: bool = False
    """Whether all trainings keep their best model under the same name."""

    @property
    def has_folds(self) -> bool:
        return self.form in FOLDS


def draw_trainings(seed: int) -> TrainingsPlan:
    rng = random.Random(f"trainings {seed}")
    form, trainings = rng.choice(FOLDS + STAGES), rng.choice((2, 2, 3))
    has_own_loops = form not in ("within the loop", "an added group")
    event_at = (rng.randrange(trainings) + rng.choice((0.1, 0.3, 0.5))) / trainings
    return TrainingsPlan(
        form=form,
        trainings=trainings,
        loop=rng.choice(("epochs", "epochs", "range")) if has_own_loops else "epochs",
        epochs=3,
        batches=rng.choice((10, 12)),
        splits=form in FOLDS[:3] and rng.random() < 0.5,
        keeps=rng.choice(("", "file")) if has_own_loops else "",
        one_file=rng.random() < 0.5,
        workers=int(rng.random() < 0.1),
        gain=rng.random() < 0.6,
        event=EVENTS[seed % len(EVENTS)],
        event_at=event_at,
        missed=min(rng.choice((0, 0.1, 0.4)), max(0.0, 0.85 - event_at)),
    )

"""Remember the last real step of an optimizer, so that a script that starts again can be brought back to it."""

from __future__ import annotations

import weakref
from typing import Any, NamedTuple

from torch.optim import Optimizer


class LastStep(NamedTuple):
    """What a checkpoint keeps of the script's last step that changed the model."""

    epoch: int
    rates: list[float]
    """The learning rate of each group; empty if one of them is a tensor."""
    pause_s: float
    """The script's latest time between two training passes; 0: it has had none."""


_steps: weakref.WeakKeyDictionary[Optimizer, LastStep] = weakref.WeakKeyDictionary()


def note_last_step(optimizer: Optimizer, step: LastStep) -> None:
    """Keep a step for the optimizer's next checkpoint."""
    _steps[optimizer] = step


def last_step_of(optimizer: Optimizer) -> LastStep | None:
    """Return the step that was noted or restored last; None if there is none."""
    return _steps.get(optimizer)


def stored_last_step(optimizer: Optimizer) -> dict[str, Any]:
    """Return the last step as plain values; empty if there is none."""
    step = _steps.get(optimizer)
    return {} if step is None else step._replace(rates=[float(rate) for rate in step.rates])._asdict()


def restore_last_step(optimizer: Optimizer, stored: Any, *, with_rates: bool) -> None:
    """Restore a result of `stored_last_step`. Anything else is ignored, as checkpoints of 0.3.0 have no such step.

    with_rates: false if the script has been given another learning rate, which then holds.
    """
    match stored:
        case {"epoch": int(epoch), "rates": list(rates), "pause_s": float(pause_s)} if 0 <= pause_s < 1e9:
            fits = with_rates and all(isinstance(rate, float) for rate in rates)
            _steps[optimizer] = LastStep(epoch, rates if fits else [], pause_s)

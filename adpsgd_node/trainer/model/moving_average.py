"""Keep the horizon of a script's moving average of the weights, although this node makes fewer steps than one machine.

With a speed-up s, the decay d of an EMA must become d^s (Busbridge et al. 2023, arXiv 2307.13813). The decay is often
hidden in a closure, so the update is instead repeated s times on average, which is the same. That also advances the
counters by which libraries warm up their decay. The average stays on each node, and is not exchanged.
"""

from __future__ import annotations

import functools
import sys
import weakref
from collections.abc import Callable
from typing import Any

from adpsgd_node.core.loop.passes import Run
from adpsgd_node.core.loop.steps import Steps

UPDATES = (
    ("torch.optim.swa_utils", "AveragedModel", "update_parameters"),
    ("timm.utils.model_ema", "ModelEma", "update"),
    ("timm.utils.model_ema", "ModelEmaV2", "update"),
    ("timm.utils.model_ema", "ModelEmaV3", "update"),
    ("diffusers.training_utils", "EMAModel", "step"),
)
"""Module, class and method of the moving averages that are followed."""
MAX_REPEATS = 16
"""Most updates for one call, as each reads the whole model. A node that is slower still has a longer horizon."""


class MovingAverages:
    """Repeats the updates of all moving averages in this process, until `close`."""

    def __init__(self, steps: Steps, run: Callable[[], Run]) -> None:
        self._steps, self._run = steps, run
        self._replaced: dict[tuple[type, str], Any] = {}
        """The original methods, by class and name."""
        self._last: weakref.WeakKeyDictionary[Any, tuple[int, int, float]] = weakref.WeakKeyDictionary()
        """For each average: the script's samples and the run's progress at its last call, and the updates owed."""

    def follow_imported(self) -> None:
        """Follow those of `UPDATES` whose modules the script has imported so far."""
        for module, name, method in UPDATES:
            kind = getattr(sys.modules.get(module), name, None)
            if isinstance(kind, type) and method in vars(kind) and (kind, method) not in self._replaced:
                self._replaced[kind, method] = vars(kind)[method]
                setattr(kind, method, self._repeating(vars(kind)[method]))

    def close(self) -> None:
        """Restore the original methods."""
        for (kind, method), update in self._replaced.items():
            setattr(kind, method, update)
        self._replaced.clear()

    def _repeating(self, update: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(update)
        def repeat(average: Any, *args: Any, **kwargs: Any) -> Any:
            for _ in range(self._updates_due(average) - 1):
                update(average, *args, **kwargs)
            return update(average, *args, **kwargs)

        return repeat

    def _updates_due(self, average: Any) -> int:
        """Return how many updates one machine would have made in the place of this call."""
        steps, progress = self._steps, self._run().progress
        samples, earlier, owed = self._last.get(average, (steps.samples, progress, 0.0))
        # A call between two passes counts epochs, and this node has as many of those as one machine.
        counts_steps = steps.passes.in_pass or not any(steps.passes.sizes)
        if counts_steps and steps.samples > samples:
            owed += min(MAX_REPEATS, (progress - earlier) / (steps.samples - samples)) - 1
        due = 1 + max(0, int(owed))
        self._last[average] = steps.samples, progress, owed - (due - 1)
        return due

"""Ease in the new optimizer of a node that joins a run in its middle, so that it makes steps like those of its peers.

An adaptive optimizer without state makes larger steps than one that has trained the model from the start:

- Its first steps move every weight by the whole rate, which is four times Adam's usual step. On one machine, they
  come at the start, where the script's warm-up protects the model. So a late node has a short warm-up of its own.
- Adam's second moments remember about a thousand steps, and early gradients are often large. A late node lacks these,
  and so its rate is in effect higher, by 40 % in the residual net of `benchmarks/speed_up`. So the daemon fetches the
  second moments of a peer (`daemon/joining/moments.py`), while the script trains.

From the moment at which it has the model, the node dilutes the steps of its peers, also during its no-op steps and its
warm-up. Extra samples usually make up for that. But with a gain near 1, the run has no room for them, as it never
advances more slowly than one machine. In a short run, these few steps show in the loss, so `MakeUp` raises the rate.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from pathlib import Path

from torch.optim import Optimizer

from adpsgd_node.checkpoint.extra_files import PEER_MOMENTS_FILE
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.trainer.hooks.hook import with_inner
from adpsgd_node.trainer.late_join.moments import has_moments, load_moments
from adpsgd_node.trainer.rate.scaled_rate import ScaledRate, is_adaptive

WARM_UP_STEPS = 20
"""After so many steps, Adam's steps have nearly their usual size. A node that is less late warms up for less long, and
asks for no moments."""
MAKE_UP_PART = 0.4
"""The part of the run over which a node makes up for what it has missed."""
MAKE_UP_RANGE = (0.01, 0.15)
"""The least part by which that is worth raising the rate, and the most by which it does."""


class MakeUp:
    """Raises the rate of a node that has joined, until the node has made up for its share of the steps since then."""

    def __init__(self, view: Header) -> None:
        self.is_over = False
        self._view = view
        self._progress = view.weighted_samples
        """The run's progress at the last step, or at the join."""
        self._part = self._missed = self._made_up = 0.0
        """The last step's part of the rate, the samples of the run that the node has missed, and those made up for."""
        self._need = 1.0
        """Falls to 0 as the gain grows to 2."""

    def factor(self, part: float) -> float:
        """Return the factor on the rate of the next step, which has that `part` of its rate by the warm-up."""
        view, (least, most) = self._view, MAKE_UP_RANGE
        advanced, self._progress = max(0, view.weighted_samples - self._progress), view.weighted_samples
        self._missed += max(0.0, 1 - self._part) * advanced
        self._made_up += max(0.0, self._part - 1) * advanced
        self._need = min(self._need, 2 - view.rate_factor)
        more = self._need * min(most, self._missed / MAKE_UP_PART / (view.weighted_target or math.inf))
        self.is_over = more < least or self._made_up >= self._missed
        # A daemon that stalls publishes no progress, so the raised rate would last as long as the stall.
        factor = 1.0 if self.is_over or view.exchange_is_overdue else 1 + more
        self._part = part * factor
        return factor


class LateStart:
    """Leads the optimizers of one script through their first steps."""

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        rate: ScaledRate,
        header: Header,
        run_step: Callable[[], int],
        folder: Path | None,
        view: Header | None = None,
    ) -> None:
        """Prepare for the first step.

        optimizers: all of the script's, if the node has copied the model of a run with the gain; else none.
        run_step: returns the steps that one machine would have made by now.
        folder: where the daemon puts a peer's moments; None if this node cannot load any.
        view: where this rank reads the run's progress, if not in `header`.
        """
        self.is_under_way = bool(optimizers)
        """Whether `before_step` has work."""
        self._optimizers, self._rate, self._header, self._run_step = optimizers, rate, header, run_step
        self.part = 1.0
        """The part of its learning rate that the present step has. Its samples count only as much."""
        self._folder = folder
        self._make_up = MakeUp(header if view is None else view)
        self._new: list[Optimizer] = []
        """The adaptive optimizers that had no state at the first step."""
        self._steps = self._length = 0
        """The steps that have begun, and those of the warm-up."""
        self._awaits_moments = False

    def before_step(self) -> None:
        """Set the warm-up for the next step, and load the moments if they have arrived. Not for a no-op step."""
        header, folder = self._header, self._folder
        self._steps += 1
        if self._steps == 1:
            adaptive = filter(is_adaptive, self._optimizers)
            self._new = [one for one in adaptive if not any(part.state for part in with_inner(one))]
            self._length = min(WARM_UP_STEPS, self._run_step())
        elif self._steps == 2:  # the first step has created the state that the moments are loaded into
            if folder is not None and self._length == WARM_UP_STEPS and any(map(has_moments, self._new)):
                header.fetch_moments, self._awaits_moments = header.fetch_moments + 1, True
        elif folder is not None and self._awaits_moments and header.moments_fetched == header.fetch_moments:
            self._awaits_moments = False
            load_moments(folder / PEER_MOMENTS_FILE, self._optimizers, header.own_step_size.batch)
        self.part = self._steps / max(self._steps, self._length) if self._new else 1.0
        self._rate.warm_up(self._new, self.part, self._make_up.factor(self.part))
        self.is_under_way = self.part < 1 or self._awaits_moments or not self._make_up.is_over

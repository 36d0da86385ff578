"""Feed the gain's controller (`core/gain`) with one node's members, exchanges and gradients."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from adpsgd_node.core.gain.controller import Controller
from adpsgd_node.core.gain.rule import Gain
from adpsgd_node.core.gain.signal import GainSignal, Mode
from adpsgd_node.core.membership.member import HOLDING
from adpsgd_node.core.membership.swim import Swim
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.daemon.gain.own_change import OwnChange
from adpsgd_node.daemon.gain.publishing import least_weight
from adpsgd_node.ids import NodeId


class GainMeter:
    """Drives one node's controller, if the run uses the gain."""

    def __init__(self, run: Run, swim: Swim, own_change: Callable[[], OwnChange | None]) -> None:
        """`own_change` returns the model's `OwnChange`, or None before the node has a model."""
        self.controller = Controller(swim.self_member.id, swim.progress)
        self._run, self._swim, self._own_change = run, swim, own_change
        self._gain: Gain | None = None

    @property
    def in_use(self) -> bool:
        """Whether the run uses the gain."""
        return self._run.state.adascale is Mode.ON

    @property
    def divides(self) -> bool:
        """Whether the run divides the steps of scripts that offer it."""
        return self.in_use and self._run.state.divide is Mode.ON

    def activity(self, chunks: int | None) -> int:
        """Return `Controller.activity`, which stands still in a run without the gain."""
        return self.controller.activity(chunks if self.in_use else None)

    def count(self) -> None:
        """Pass the live members to the controller, if its next count is due."""
        controller, now = self.controller, asyncio.get_running_loop().time()
        if self.in_use and controller.count_is_due(now):
            holders = [member for member in self._swim.live() if member.phase in HOLDING]
            controller.target_samples = self._run.target_samples
            reference_batch = self._run.state.reference_batch
            controller.count(now, [member.id for member in holders], reference_batch, divides=self.divides)
            self._gain = None

    def gain(self, *, recompute: bool = False) -> Gain:
        """Return the gain; 1 in a run that does not use it.

        Many parts of the daemon read it, so it is computed once for each count or exchange.

        recompute: ignore the cached gain, as the script's part, its optimizers or the run's progress may have changed.
        """
        if not self.in_use:
            return Gain()
        self.count()
        if recompute or self._gain is None:
            totals = self._swim.progress.totals()
            self.controller.done = self._run.state.toward_target(totals) / (self._run.target_samples or math.inf)
            self.controller.epoch_samples = self._run.state.dataset_size
            self.controller.least_weight = least_weight(self._run, totals)
            self._gain = self.controller.gain()
        return self._gain

    def signal(self, chunks: range) -> GainSignal:
        """Return what to send with an exchange of these chunks."""
        if not self.in_use or (own_change := self._own_change()) is None:
            return GainSignal()
        return own_change.signal(chunks, self.controller)

    def note(self, peer: NodeId, sent: GainSignal | None, received: GainSignal | None, steps_during: int) -> None:
        """Learn from the signals of an exchange that has moved the model, and has lasted `steps_during` own steps."""
        if (own_change := self._own_change()) is None:
            return
        self._gain = None
        if received is not None and received.size_limit:
            own_change.hear(received.size_limit)
        self.controller.exchanged(
            peer,
            sent or GainSignal(),
            received or GainSignal(),
            steps_during=steps_during,
            interval_steps=own_change.interval_steps,
        )

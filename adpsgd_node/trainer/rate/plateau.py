"""Make the `ReduceLROnPlateau` schedulers of all nodes act as one.

That scheduler cuts the rate by a history of metrics, so its state cannot be computed from the run's progress. Nodes
that each kept their own history would cut at different epochs, and a node that starts late would miss cuts. So the
state is a part of the run's state (`core.run_state.Plateau`). The node whose script first makes a call of `step`
decides by its own metric, and the other nodes take over the result instead of making that call.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, NamedTuple

from torch.optim.lr_scheduler import ReduceLROnPlateau

from adpsgd_node.core.run_state import Plateau
from adpsgd_node.trainer.rate.override import override, plain_type
from adpsgd_node.trainer.rate.schedule import write_rates


class Channel(NamedTuple):
    """The way from a scheduler to the run's state and back."""

    heard: Callable[[], Plateau | None]
    """Returns the run's state of the scheduler; None before the first call on any node."""
    propose: Callable[[Plateau], None]


UNSHARED = Channel(lambda: None, lambda _: None)


class SharedPlateau:
    """Replaces `step` of one scheduler. The scheduler's `last_epoch` counts the calls that this script has reached."""

    def __init__(self, scheduler: ReduceLROnPlateau, channel: Channel, *, rate_is_edited: bool = False) -> None:
        """rate_is_edited: whether the user has changed the script's rate, which then replaces that of earlier cuts."""
        self.scheduler, self.channel = scheduler, channel
        self._state = Plateau()
        self._skipping, self._is_behind = False, True
        self._obsolete = channel.heard() if rate_is_edited else None
        plain_step = plain_type(scheduler).step

        def step(_: ReduceLROnPlateau, *args: Any, **kwargs: Any) -> None:
            self._on_call(lambda: plain_step(scheduler, *args, **kwargs))

        override(scheduler, step=step)

    def before_step(self, *, skipping: bool) -> None:
        """Adopt the run's state. skipping: whether the step is in an epoch that the run has trained already."""
        # At the start and in skipped epochs, a checkpoint or another scheduler may have set a rate without the cuts.
        if self._take() or self._is_behind:
            self._lower_rates()
        if self._is_behind:
            self.scheduler.last_epoch = max(self.scheduler.last_epoch, self._state.calls)
        self._skipping = self._is_behind = skipping

    def _on_call(self, step: Callable[[], None]) -> None:
        """Make the script's call of `step`, unless another node has made that call."""
        if self._skipping:  # the model is the same after each skipped epoch, which would look like a plateau
            return
        scheduler = self.scheduler
        if self._take():
            self._lower_rates()
        if self._state.calls > scheduler.last_epoch:
            scheduler.last_epoch = self._state.calls
            return
        before = self._rates()
        step()
        rates, best = self._rates(), float(scheduler.best)
        if math.isfinite(best) and math.isfinite(rates[0]):
            cuts = self._state.cuts + (rates != before)
            self._state = Plateau(
                cuts, int(scheduler.last_epoch), scheduler.num_bad_epochs, scheduler.cooldown_counter, best, rates[0]
            )
            self.channel.propose(self._state)

    def _take(self) -> bool:
        """Give the scheduler the run's history if that is ahead of its own, and return whether it was."""
        heard, scheduler = self.channel.heard(), self.scheduler
        if heard is None or heard <= self._state:
            return False
        self._state = heard
        scheduler.best, scheduler.num_bad_epochs, scheduler.cooldown_counter = heard.best, heard.bad, heard.cooldown
        return True

    def _lower_rates(self) -> None:
        """Lower the first group to the rate of the run's cuts, and the other groups in proportion."""
        state, own = self._state, self._rates()
        if state.cuts and state != self._obsolete and 0 < state.rate < own[0]:
            floors = [*self.scheduler.min_lrs, *[0.0] * len(own)]  # groups may have been added
            rates = [min(one, max(state.rate * (one / own[0]), floors[at])) for at, one in enumerate(own)]
            write_rates(self.scheduler.optimizer, rates)
            self.scheduler._last_lr = [*rates]

    def _rates(self) -> list[float]:
        return [float(group["lr"]) for group in self.scheduler.optimizer.param_groups]

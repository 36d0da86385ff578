"""Make the `ReduceLROnPlateau` schedulers of all nodes act as one.

That scheduler cuts the rate by a history of metrics, so its state cannot be computed from the run's progress. Nodes
that each kept their own history would cut at different epochs, and a node that starts late would miss cuts. So the
state is a part of the run's state (`core.run.run_state.Plateau`). The node whose script first makes a call of `step`
decides by its own metric, and the other nodes take over the result instead of making that call.

Calls in skipped epochs are left out, as the same model after each of them would look like a plateau. But if all nodes
have stopped between an epoch's last step and its call, nobody has made that call. It is then *made up* with the metric
of the last skipped epoch.

After a kill of all nodes, the model goes back to a checkpoint, but the state does not. So a script with one call in
each epoch takes over each cut only when it reaches the call that has made that cut.
"""

from __future__ import annotations

import functools
import math
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

from torch.optim.lr_scheduler import ReduceLROnPlateau

from adpsgd_node.core.run.run_state import Plateau
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.rate.override import override, plain_type
from adpsgd_node.trainer.rate.schedule import write_rates


class Channel(NamedTuple):
    """The way from a scheduler to the run's state and back."""

    heard: Callable[[], Plateau | None]
    """Returns the run's state of the scheduler; None before the first call on any node."""
    propose: Callable[[Plateau], None]


UNSHARED = Channel(lambda: None, lambda _: None)


class _Call(NamedTuple):
    """One of the script's calls of `step`."""

    metric: float
    make: Callable[[], None]


class SharedPlateau:
    """Replaces `step` of one scheduler. The scheduler's `last_epoch` counts the calls that this script has reached."""

    def __init__(
        self,
        scheduler: ReduceLROnPlateau,
        channel: Channel,
        *,
        rate_is_edited: bool = False,
        is_restored: bool = False,
        saved_epochs: int = 0,
    ) -> None:
        """Take over the scheduler's `step`.

        rate_is_edited: whether the user has changed the script's rate, which then replaces that of earlier cuts.
        is_restored: whether the node's checkpoint has restored the scheduler, while the script begins at epoch 0.
        saved_epochs: the completed epochs of the checkpoint that the script has loaded; 0 if not known.
        """
        self.scheduler, self.channel = scheduler, channel
        self._state = Plateau()
        self._skipping, self._is_behind = False, True
        self._saved_epochs = saved_epochs
        self._repeats_epoch = False
        """Whether the scheduler that the script has restored has had the call of the present epoch already."""
        self._obsolete = channel.heard() if rate_is_edited else None
        self._calls_each_epoch = True
        """Whether the script has made one call for each epoch so far. Only then is `reached` one machine's count."""
        plain_step = functools.partial(plain_type(scheduler).step, scheduler)
        self.reached = 0 if is_restored else int(scheduler.last_epoch)
        """The script's calls, with those in skipped epochs."""
        self._skipped: deque[_Call] = deque(maxlen=2)
        """The latest calls in skipped epochs."""
        self._sure_best: float | None = None
        """The best metric without that of a made-up call; None if the scheduler's own `best` is sure."""

        def step(_: ReduceLROnPlateau, *args: Any, **kwargs: Any) -> None:
            given: Any = next(iter(args), kwargs.get("metrics"))
            metric = float(given) if hasattr(given, "__float__") else math.nan
            self._on_call(_Call(metric, lambda: plain_step(*args, **kwargs)))

        override(scheduler, Patch.SCHEDULER, step=step)
        if self.reached > (heard := channel.heard() or Plateau()).calls:
            # The script has restored a later history than the run's from its own checkpoint, perhaps with a cut.
            self._state, (first, *others) = heard, self._rates()
            self._propose([heard.rate or float(scheduler.optimizer.defaults.get("lr") or first), *others])

    def before_step(self, *, skipping: bool, epoch: int | None = -1) -> None:
        """Adopt the run's state. skipping: whether the step is in an epoch that the run has trained already.

        epoch: None if the script makes all its iterations, and so as many calls as one machine.
        """
        # With `first = count // len(loader)`, the script begins too early, as `count` has only this node's steps.
        self._repeats_epoch = skipping and epoch is not None and 0 <= epoch < min(self.reached, self._saved_epochs)
        if not skipping and epoch not in (None, self.reached):
            self._calls_each_epoch = False
        # At the start and in skipped epochs, a checkpoint or another scheduler may have set a rate without the cuts.
        # The state's rate includes the changes by hand before its call, which a replay has yet to repeat.
        if (self._take() or self._is_behind) and not (skipping and self.reached < self._state.calls):
            self._lower_rates()
        if self._is_behind:
            self.scheduler.last_epoch = max(self.scheduler.last_epoch, self._state.calls)
        if self._skipped and not skipping:
            self._make_up()
        self._skipping = self._is_behind = skipping

    def _on_call(self, call: _Call) -> None:
        """Make the script's call of `step`, unless another node has made that call."""
        if self._repeats_epoch:
            return
        self.reached += 1
        if self._skipping:
            self._skipped.append(call)
            if self.reached == self._state.calls:
                self._lower_rates()
            return
        scheduler = self.scheduler
        if self._take():
            self._lower_rates()
        if self._calls_each_epoch and self.reached <= self._state.calls:
            scheduler.last_epoch = self._state.calls
            self._lower_rates()
            return
        if self._state.calls > scheduler.last_epoch:
            scheduler.last_epoch = self._state.calls
            return
        before, best = self._rates(), scheduler.best
        call.make()
        if self._sure_best is not None and scheduler.best == best:
            scheduler.best = (min if scheduler.mode == "min" else max)(self._sure_best, call.metric)
        self._sure_best = None
        self._propose(before)

    def _make_up(self) -> None:
        """Make the call of the last skipped epoch, unless a node has made it.

        A metric that was the same after two skipped epochs depends only on the model. Any other may be the training
        loss of a single batch, which no later epoch could beat. So only the next call is compared with such a metric.
        """
        scheduler, (*earlier, call) = self.scheduler, self._skipped
        self._skipped.clear()
        if self.reached <= scheduler.last_epoch or self.channel is UNSHARED or not math.isfinite(call.metric):
            return
        before, best = self._rates(), scheduler.best
        call.make()
        scheduler.last_epoch = self.reached
        is_sure = any(math.isclose(one.metric, call.metric, rel_tol=1e-6) for one in earlier)
        if not is_sure and scheduler.best != best and self._sure_best is None:
            self._sure_best = best
        if self._rates() != before:  # else the call of a node that is still validating may replace this one
            self._propose(before)

    def _propose(self, before: list[float]) -> None:
        """Offer the scheduler's state to the run. before: the rates before its latest call."""
        scheduler = self.scheduler
        rates, best = self._rates(), float(scheduler.best if self._sure_best is None else self._sure_best)
        if math.isfinite(best) and math.isfinite(rates[0]):
            self._state = replace(
                self._state.with_call(int(scheduler.last_epoch), has_cut=rates != before),
                bad=scheduler.num_bad_epochs,
                cooldown=scheduler.cooldown_counter,
                best=best,
                rate=rates[0],
            )
            self.channel.propose(self._state)

    def _take(self) -> bool:
        """Give the scheduler the run's history if that is ahead of its own, and return whether it was."""
        heard, scheduler = self.channel.heard(), self.scheduler
        if heard is None or heard <= self._state:
            return False
        self._state, self._sure_best = heard, None
        scheduler.best, scheduler.num_bad_epochs, scheduler.cooldown_counter = heard.best, heard.bad, heard.cooldown
        return True

    def _lower_rates(self) -> None:
        """Lower the first group to the rate of the run's cuts, and the other groups in proportion."""
        state, own = self._state, self._rates()
        later_cuts = state.cuts_after(self.reached) if self._calls_each_epoch else 0
        share_left = self.scheduler.factor**later_cuts
        rate = state.rate / share_left if share_left else math.inf
        if state.cuts > later_cuts and state != self._obsolete and 0 < rate < own[0]:
            floors = [*self.scheduler.min_lrs, *[0.0] * len(own)]  # groups may have been added
            rates = [min(one, max(rate * (one / own[0]), floors[at])) for at, one in enumerate(own)]
            write_rates(self.scheduler.optimizer, rates)
            self.scheduler._last_lr = [*rates]

    def _rates(self) -> list[float]:
        return [float(group["lr"]) for group in self.scheduler.optimizer.param_groups]

"""Give a script's optimizers the learning rates of one machine at the run's progress, or warn that they have others.

A script that makes all its iterations has these rates by itself, and only a `ReduceLROnPlateau` is shared. A script
that calls `join` makes only its own steps. `SchedulerCalls` turns its calls of a scheduler into a *position*: the
number of steps that the scheduler would have made on one machine. A `Follower` then moves the scheduler there.

Whether a scheduler counts steps or epochs shows in when it is called: within a *pass*, which is one iteration of the
script over its loader, or between two passes. A script goes through an epoch that the run has trained already with a
*no-op step*, which changes nothing.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from adpsgd_node.core.loop.passes import Run
from adpsgd_node.core.loop.scheduler_calls import SchedulerCalls
from adpsgd_node.core.loop.steps import Steps
from adpsgd_node.trainer.checkpoint.optimizer_state import LastStep, last_step_of, note_last_step
from adpsgd_node.trainer.rate import schedule
from adpsgd_node.trainer.rate.foreign import ForeignSchedulers, may_be_scheduler
from adpsgd_node.trainer.rate.hand_set import HandSetRate
from adpsgd_node.trainer.rate.loaded_schedules import LoadedSchedules
from adpsgd_node.trainer.rate.plateau import UNSHARED, Channel, SharedPlateau
from adpsgd_node.trainer.rate.reference import span_of
from adpsgd_node.trainer.rate.replayed_settings import ReplayedSettings
from adpsgd_node.trainer.rate.schedule import Follower, ProgressLR, follower_of, parts_of, plain_scheduler, position
from adpsgd_node.trainer.search import instances_of, instances_where
from adpsgd_node.trainer.step_check import StepCheck
from adpsgd_node.trainer.training import Restored, Training

MAX_SEARCHES = 3
"""Most searches for schedulers, after which a change of the rate counts as made by hand.

A search after the first counts only if it finds no new scheduler.
"""
STEPS_AT_ZERO = 20
"""Steps in a row with a learning rate of 0 that cause a warning. A schedule may begin or end with a few such steps."""

SAME_LENGTH = 0.75
"""Smallest ratio between the lengths of a schedule and of the run that causes no warning.

A smaller difference in length may be due to a warm-up.
"""
MAX_EPOCHS_FACTOR = 4
"""Most times that a schedule may be longer than the run's epochs, and still be taken to count epochs.

This applies to a scheduler that the script has not called within a pass so far.
"""


class Rates:
    """The schedulers and learning rates of one script's optimizers."""

    def __init__(
        self,
        training: Training,
        restored: Restored,
        steps: Steps,
        run: Callable[[], Run],
        check: StepCheck,
        plateau: Channel,
        nodes: Callable[[], int],
    ) -> None:
        """Note the present rates. The schedulers are found later, by `begin`, as a script may create them after `join`.

        run: returns how far the run is.
        plateau: connects a `ReduceLROnPlateau` of the script with those of the other nodes.
        nodes: returns the number of nodes that train.
        """
        self.by_progress = False
        """Whether the script has named a scheduler of another class, so that rates set by hand cause no warning."""
        self.has_all_iterations = False
        """Whether the script calls its schedulers in the steps of other nodes, too, so that none needs to be moved."""
        self.has_plateau = False
        self._unmoved: dict[Any, int] = {}
        """The schedulers of such a script, each with its position when it was found."""
        self._loaded: LoadedSchedules | None = None
        self._at_pass_start: list[list[Any]] = []
        self._stays_in_pass = False
        """Whether the script was seen to keep its rates from step to step, while it has caught up with the run."""
        self.hand_set = HandSetRate()
        self._optimizers, self._named = training.optimizers, training.schedulers
        self._restored, self._steps, self._run, self._warn = restored, steps, run, check.warn
        self._check = check
        self._calls: dict[Follower, SchedulerCalls] = {}
        """The follower of each scheduler that is followed by its calls, with the record of those calls."""
        self._others: list[Any] = []
        """Schedulers that are not followed by their calls: they follow the run by other means, or react to a metric."""
        self._foreign = ForeignSchedulers(self._optimizers, restored, steps, run, self._calls.values())
        self.last = self._rates()
        """The rates after the last step, or after `join`."""
        self._before_stop = [last_step_of(optimizer) if restored.rates else None for optimizer in self._optimizers]
        """Each optimizer's last step before the node stopped, as the node's checkpoint has kept it; None if unknown."""
        self._noted: list[LastStep] = []
        """The records of each optimizer's last step that checkpoints read; each step updates them in place."""
        self._settings = ReplayedSettings(self._optimizers if restored.rates else ())
        self._searches = self._steps_at_zero = 0
        self._length_is_checked = False
        self._channel, self._nodes = plateau, nodes
        self._plateaus: list[SharedPlateau] = []
        self._skipping = False
        """Whether the present pass is for an epoch that the run has trained already."""

    @property
    def unproven(self) -> bool:
        """Whether the next step may have another rate than the run's, as a scheduler has yet to show what it counts.

        This concerns at most the first two steps, and a scheduler that the script has restored itself only if the run
        has gone on from there.
        """
        new = [calls for one, calls in self._calls.items() if isinstance(one.scheduler, LRScheduler)]
        # Before its first call, only the record of the script's saves shows that the run has gone on.
        is_old = not (self._steps.tried or self._restored.saved_epochs is None or self._restored.is_at_save)
        new = [calls for calls in new if calls.is_behind or not calls.own_position or is_old]
        if not self._steps.tried:
            return bool(new)
        is_unmeasured = any(calls.within_passes and not calls.measured for calls in new)
        return self._steps.tried == 1 and (is_unmeasured or self._foreign.unproven)

    def follow(self, scheduler: Any) -> None:
        """Follow a scheduler that the script has given to `node.follow`.

        A scheduler of torch is taken to count steps until its calls show otherwise.
        """
        plain = plain_scheduler(scheduler)
        self._calls.pop(follower_of(plain), None)  # type: ignore[arg-type]
        if callable(getattr(plain, "step", None)):
            self._add(plain, named=True)

    def begin(self, *, replays: bool) -> None:
        """Find the schedulers before the first step. Further calls do nothing.

        replays: whether the loop has a pass for each epoch, even for those that the run has trained already.
        """
        if self._searches:
            return
        unchanged, replays = self._rates() == self.last, replays or self.has_all_iterations
        if replays:
            self._settings.rewind()
        self._search()
        # A script without a scheduler may change its rates by hand, and will do so again in the epochs that it replays.
        # So it must start from its own initial rates, not from those of the node's checkpoint.
        # The same holds with a plateau scheduler whose cuts are in the run's state.
        shared = sum(plateau.channel.heard() is not None for plateau in self._plateaus)
        if self._restored.rates and replays and unchanged and not self._calls and len(self._others) == shared:
            for optimizer, rates in zip(self._optimizers, self._restored.rates, strict=True):
                schedule.write_rates(optimizer, rates)

    def run_began(self) -> None:
        """Note that the run has begun at the position of the script's checkpoint, which its schedulers may have."""
        for calls in self._calls.values():
            calls.run_began(self._run())

    def resumed_at(self) -> int:
        """Return the largest position to which the script itself has put a scheduler, as from its own checkpoint."""
        reacting = [one for one in self._others if isinstance(one, ReduceLROnPlateau) and not self._is_restored(one)]
        followed = (calls.own_position or 0 for calls in self._calls.values())
        return max([0, *followed, *self._unmoved.values(), *map(position, reacting)])

    def resumed_at_step(self) -> float:
        """Return the position of `resumed_at` in optimizer steps; 0 if no such scheduler was called within a pass."""
        counting = [calls for calls in self._calls.values() if calls.calls_per_step]
        steps = [(calls.own_position or 0) / calls.calls_per_step for calls in counting]
        for scheduler, first in self._unmoved.items():
            if calls := position(scheduler) - first:
                steps.append(first / max(1, calls // self._steps.tried))
        return max(steps, default=0.0)

    def schedulers(self) -> list[Any]:
        """Return the schedulers whose calls the node counts."""
        return [*self._unmoved, *(plateau.scheduler for plateau in self._plateaus)]

    def plateau_calls(self) -> int:
        return sum(plateau.reached for plateau in self._plateaus)

    def state_of(self, scheduler: Any) -> Any:
        """Return what the node has counted for one of `schedulers`, as plain values."""
        return self._plateau_of(scheduler).reached if isinstance(scheduler, ReduceLROnPlateau) else None

    def resume(self, scheduler: Any, state: Any) -> None:
        """Set a result of `state_of`, as the script has left that epoch. The caller restores the scheduler itself."""
        if scheduler not in self._known():
            self._add(scheduler)
        if isinstance(scheduler, ReduceLROnPlateau):
            self._plateau_of(scheduler).reached = state

    def _plateau_of(self, scheduler: Any) -> SharedPlateau:
        return next(plateau for plateau in self._plateaus if plateau.scheduler is scheduler)

    def before_step(self, *, first_of_pass: bool) -> None:
        """Move schedulers that count epochs to the epoch of this pass, and warn of rates that do not follow the run.

        first_of_pass: whether the step is the first of its pass.
        """
        steps = self._steps
        # A scheduler that was taken to count steps goes back here if a whole step has passed without a call.
        for follower, calls in self._calls.items() if first_of_pass or steps.tried == 1 else ():
            # A script that only calls `step(epoch)` chooses the position itself.
            if not calls.within_passes and (calls.between_passes or calls.guessing or not follower.was_moved):
                follower.catch_up()
        if self._settings.rewound:
            self._settings.before_step(trains=not steps.no_op)
        if self._foreign.called:
            self._follow_foreign()
        # A pass that begins with a no-op step may go on to train, as the first pass of a joining script does.
        self._skipping = (first_of_pass or self._skipping) and steps.skipping(self._run())
        if first_of_pass:
            self._at_pass()
        for plateau in self._plateaus:
            plateau.before_step(skipping=self._skipping, epoch=steps.passes.epoch)
        rates = self._rates()
        self._check_zero(rates)
        if steps.tried and not self._length_is_checked:
            self._check_length()
        # An unexplained change of a rate may come from a scheduler that the script has created after the last search.
        by_hand = steps.tried and rates != self.last and self._by_hand(rates) is not None
        if by_hand and self._searches < MAX_SEARCHES:
            by_hand = not self._search()
        has_warned = bool(self._plateaus) and self._warn_of_own_plateau()
        if by_hand and not (has_warned or first_of_pass or self.by_progress) and self._nodes() > 1:
            self._check_by_hand()

    def before_own_step(self, *, first_of_pass: bool, skipping: bool) -> None:
        """Take the place of `before_step` if the script makes all iterations. Only what depends on a metric is moved.

        skipping: whether the script catches up with the run, and so sees the same model again and again.
        """
        steps = self._steps
        if self._settings.rewound:
            self._settings.before_step(trains=not steps.no_op)
        if not steps.made and self._restored.saved_progress:
            self._keep_loaded_schedules(self._restored.saved_progress[0])
        if first_of_pass:
            self._at_pass_start = self._rates()
            # A script may create a plateau scheduler for a later stage.
            if steps.made and self._searches < MAX_SEARCHES and steps.passes.trained.bit_count() == 1:
                self._search()
        elif not steps.made:
            self._stays_in_pass = self._rates() == self._at_pass_start
        # A rate that stays through an epoch may have been set by a metric, which a replay does not see again.
        if self._stays_in_pass and not (steps.made or steps.no_op or self._unmoved):
            self._at_pass()
        for plateau in self._plateaus:
            plateau.before_step(skipping=skipping, epoch=None)
        if not steps.no_op:
            self._check_zero(self._rates())
            if self._plateaus:
                self._warn_of_own_plateau()

    def _keep_loaded_schedules(self, saved_at: int) -> None:
        steps, driver = self._steps, self._check.driver
        if steps.passes.shape is None or driver.by_framework or driver.counts_steps:  # its count of steps places it
            return
        at = driver.position()
        if self._loaded is None:
            # A script that begins at about the checkpoint has nothing to go through twice.
            counts = [count for count in [steps.steps_at(saved_at)] if count > steps.steps_at(at) + 1]
            counts += [count for count in [self._restored.saved_rounds] if count > steps.passes.epoch + 1]
            schedulers = (one for one in self._unmoved if isinstance(one, LRScheduler))
            self._loaded = LoadedSchedules(schedulers, saved_at, counts)
        self._loaded.before_step(at, steps.samples_at(1))

    def _check_zero(self, rates: list[list[Any]]) -> None:
        steps = self._steps
        at_zero = not steps.no_op and 0 in rates[0] and all(own and not any(own) for own in rates)
        self._steps_at_zero = self._steps_at_zero + 1 if at_zero else 0
        if self._steps_at_zero == STEPS_AT_ZERO:
            self._warn(
                f"the learning rate has been 0 for {STEPS_AT_ZERO} steps, so this node learns nothing. Make the "
                "schedule as long as the run, or end the run with the schedule: --steps N"
            )

    def _warn_of_own_plateau(self) -> bool:
        if is_own := self._nodes() > 1 and any(one.channel is UNSHARED for one in self._plateaus):
            self._warn(
                "ReduceLROnPlateau lowers the learning rate by this node's own metric, as the nodes share only one "
                "such scheduler, and none with allreduce. To avoid that, use a schedule by steps or epochs"
            )
        return is_own

    def _follow_foreign(self) -> None:
        """Follow the objects that have proven to be schedulers, and warn of one that may prove so too late."""
        for thing in self._foreign.before_step():
            if self._nodes() > 1 and not self.by_progress:
                self._warn(
                    f"{type(thing).__name__}.step() can set the learning rate, but has not done so yet. Until it does, "
                    f"it counts only this node's steps, so its first change comes late or never: pass it to "
                    "join(..., scheduler=...)"
                )

    def _check_by_hand(self) -> None:
        """Warn if the script has changed a rate by its own count of steps."""
        if (optimizer := self._by_own_steps()) is None or self._check.driver.explains_rate():
            return
        self._warn(
            f"the learning rate of {type(optimizer).__name__} is set by hand, or by a scheduler that adpsgd-node "
            f"cannot follow, so it counts this node's steps, and the schedule ends half-way: compute the learning rate "
            "from `for step in node.steps(N)` or from node.progress.fraction"
        )

    def after_step(self, pause_s: float) -> None:
        """Note the rates, which an optimizer's own step may have changed, and keep them for the next checkpoint.

        pause_s: the script's latest time between two training passes, which the checkpoint keeps too; see `LastStep`.
        """
        self.last, epoch = self._rates(), self._steps.passes.epoch
        if self._steps.no_op:
            return
        if not self._noted:
            self._noted = [LastStep(epoch, rates, pause_s) for rates in self.last]
            for optimizer, step in zip(self._optimizers, self._noted, strict=True):
                note_last_step(optimizer, step)
        for step, rates in zip(self._noted, self.last, strict=True):
            step.epoch, step.rates, step.pause_s = epoch, rates, pause_s

    def _at_pass(self) -> None:
        """Undo the effects of skipped epochs on the rates, at the first step of a pass."""
        # Rates that the script sets by hand, or that a plateau scheduler does not set alone, were changed
        # again in the skipped epochs. In the epoch in which the node had stopped, use the checkpoint's rates instead.
        set_by_hand = not (self._calls or self._others or self._foreign.followed)
        shared_with_plateau = self._plateaus and len(self._others) == len(self._plateaus)
        if (set_by_hand or shared_with_plateau) and not self._restored.by_script:
            for optimizer, step in zip(self._optimizers, self._before_stop, strict=True):
                if step is not None and step.epoch == self._steps.passes.epoch:
                    schedule.write_rates(optimizer, step.rates)

    def _check_length(self) -> None:
        """Warn if the script's only scheduler was written for another length than the run has, once both are known."""
        run, followed = self._run(), list(self._calls.items())
        if not run.target or any(calls.within_passes and not calls.measured for _, calls in followed):
            return
        self._length_is_checked = True
        if len(followed) != 1 or self._steps.passes.origin or run.target == self._check.driver.inferred_target:
            return
        (follower, calls), epochs = followed[0], self._steps.passes.epochs_at(run.target)
        planned, where = schedule.planned_steps(follower.scheduler), calls.where(run)
        if planned is None or where is None or follower.fit is not None or calls.has_offset:
            return
        length, unit = (where.length, "steps") if calls.within_passes else (epochs, "epochs")
        if not calls.within_passes and planned > MAX_EPOCHS_FACTOR * epochs:
            return  # it may count every tenth step, and has not been called yet
        if length and not SAME_LENGTH <= planned / length <= 1 / SAME_LENGTH:
            effect = "ends before the schedule does" if planned > length else "goes on after the schedule's end"
            each = calls.calls_per_step
            options = ("--steps", str(round(planned / each))) if each else ("--epochs", str(planned))
            self._warn(
                f"the script's {type(follower.scheduler).__name__} is written for {planned} {unit}, but the run's "
                f"target is {length} {unit}, so the run {effect}. The target is wrong if the schedule is as long as "
                "the script's loop",
                options=options,
            )

    def _known(self) -> list[Any]:
        return [*(follower.scheduler for follower in self._calls), *self._others, *self._unmoved]

    def _by_hand(self, rates: list[list[Any]]) -> Optimizer | None:
        """Return an optimizer whose rates have changed since the last step, but not by a known scheduler; else None."""
        if self._foreign.followed and self._foreign.has_set_rates():
            return None
        for optimizer, own, last in zip(self._optimizers, rates, self.last, strict=True):
            for follower in self._calls:
                if getattr(follower.scheduler, "_last_lr", None) == own:  # the usual case, without a search of parts
                    break
            else:
                if (now := own[: len(last)]) != last:
                    parts = (part for scheduler in self._known() for part in parts_of(scheduler))
                    if not any(getattr(part, "_last_lr", now)[: len(last)] == now for part in parts):
                        return optimizer
        return None

    def _by_own_steps(self) -> Optimizer | None:
        """Return an optimizer whose rates the script has changed by hand, and not by the run's progress; else None."""
        if (optimizer := self._by_hand(self._rates())) is None:
            return None
        rates = sum(group["lr"] for group in optimizer.param_groups)
        return optimizer if self.hand_set.counts_own_steps(rates) else None

    def _rates(self) -> list[list[Any]]:
        """Return the learning rates of each optimizer.

        The list is empty for an optimizer with a rate that is not a plain number, as reading a tensor could wait for a
        GPU.
        """
        rates: list[list[Any]] = []
        for optimizer in self._optimizers:
            own: list[Any] = []
            for group in optimizer.param_groups:
                if type(rate := group.get("lr")) is not float and not isinstance(rate, float | int):
                    own = []
                    break
                own += [rate]
            rates += [own]
        return rates

    def _search(self) -> bool:
        """Follow the schedulers that are not known yet: those given to `join`, or else those found on the heap.

        A scheduler inside another one, such as a part of a `SequentialLR`, is left to the outer scheduler.

        Returns whether an object of another class was found, whose next call may show that it is a scheduler.
        """
        if self._named is not None:
            self._searches = MAX_SEARCHES
            for scheduler in map(plain_scheduler, self._named):
                if scheduler not in self._known():
                    self._add(scheduler)
            return False
        things = instances_of(LRScheduler) if self.has_all_iterations else instances_where(may_be_scheduler)
        groups = [id(optimizer.param_groups) for optimizer in self._optimizers]
        found = [
            one
            for one in things
            if isinstance(one, LRScheduler) and id(getattr(vars(one).get("optimizer"), "param_groups", None)) in groups
        ]
        known = [*self._known(), *(inner for one in (*found, *self._known()) for inner in parts_of(one)[1:])]
        new = [one for one in found if one not in known]
        is_first_search = not self._searches
        if is_first_search or not new:
            self._searches += 1
        # The order of the heap differs between nodes, but all must choose the same `ReduceLROnPlateau` to share.
        new.sort(key=lambda one: groups.index(id(one.optimizer.param_groups)))
        for scheduler in new:
            self._add(scheduler)
        if self.has_all_iterations:
            return False
        return self._foreign.watch([one for one in things if not isinstance(one, LRScheduler)])

    def _add(self, scheduler: Any, *, named: bool = False) -> None:
        """Follow a scheduler by its calls, unless it follows the run or a metric by other means.

        named: whether the script has given the scheduler to `node.follow`.
        """
        earlier = follower_of(scheduler)
        by_framework = earlier is not None and earlier.called is None and not named
        if by_framework or isinstance(scheduler, ProgressLR | ReduceLROnPlateau):
            self._others.append(scheduler)
            if isinstance(scheduler, ReduceLROnPlateau):
                self._add_plateau(scheduler)
            return
        if self.has_all_iterations:
            self._unmoved[scheduler] = position(scheduler)
            return
        is_torch = isinstance(scheduler, LRScheduler)
        self.by_progress |= not is_torch  # nothing shows which rates such a scheduler sets
        own_position = None if is_torch and self._is_restored(scheduler) else position(scheduler)
        calls = SchedulerCalls(
            self._steps,
            self._run(),
            own_position=own_position,
            guess_steps=named and is_torch,
            span=span_of(scheduler),
            saved_epochs=self._restored.saved_rounds,
        )
        planned = functools.partial(schedule.planned_steps, scheduler)
        follower = Follower(
            scheduler,
            where=lambda: calls.where(self._run(), planned, with_length=named),
            fit=schedule.fit_length if named else None,
            called=lambda: calls.called(self._run()),
        )
        self._calls[follower] = calls
        is_overwritten = self._restored.rates and not self._steps.tried
        if named or is_overwritten:
            follower.rewind()  # a checkpoint may have changed the rates
        else:
            follower.catch_up()

    def _add_plateau(self, scheduler: ReduceLROnPlateau) -> None:
        """Pause a scheduler in skipped epochs. The first such scheduler is also shared with the other nodes."""
        if any(one.scheduler is scheduler for one in self._plateaus):
            return
        edited = any(step is not None and not step.rates for step in self._before_stop)
        edited &= not self._restored.by_script  # the learning rate of the script's own checkpoint is no edit
        # After an earlier `join` of the script, the run's state is that of an earlier stage's scheduler.
        channel = UNSHARED if self._plateaus or self._steps.passes.earlier_epochs else self._channel
        self.has_plateau = True
        self._plateaus.append(
            SharedPlateau(
                scheduler,
                channel,
                rate_is_edited=edited,
                is_restored=self._is_restored(scheduler),
                saved_epochs=self._restored.saved_rounds,
            )
        )

    def _is_restored(self, scheduler: Any) -> bool:
        """Return whether the node's checkpoint has restored a scheduler, as one of the objects in `join(state=...)`."""
        return any(scheduler is plain_scheduler(one) for one in self._restored.objects)

"""Find the iterations of a script with a loader, and plan each step before its first batch is fetched.

Usually a script works on the batch that it has just fetched, and a step begins with the first batch after the step
before. But Accelerate's loader and a prefetching thread are one batch ahead, which is their *lag*. And some scripts
fetch a whole step at once, or their next batch in the middle of an iteration. So each batch waits in a queue with its
weight, until the script *enters* its iteration: at a fetch or a call that follows a backward pass. An iteration may
have further backward passes, so a script that *fetches early* enters the first batch of a step only after the step
before.

A pass may only be an evaluation. So it is *unproven* until its first backward pass, and has only real batches so far.
At a place where no pass has trained, it may only collect gradients, and so is unproven until its first step.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from adpsgd_node.auto.pace.plain_scheduler import PlainScheduler
from adpsgd_node.core.loop.pace import StepKind
from adpsgd_node.core.loop.passes import USUAL_READ_AHEAD, Pass
from adpsgd_node.trainer.dry.calls import Site
from adpsgd_node.trainer.dry.drawn_generators import DrawnGenerators
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.iteration_scheduler import DRY_STEP, Plan
from adpsgd_node.trainer.loop import Loop

LONG_PASS_STEPS = 4
"""A pass of more steps with accumulation can do without its last one."""


@dataclass(eq=False, slots=True)
class ScriptPass:
    """A pass as the script sees it, with the copies among its batches."""

    inner: Pass
    length: int | None
    """The batches that the pass has on one machine; None if that is not known."""
    left_out: int = 0
    """The samples of its epoch that lie before the pass, as the script has resumed in that epoch."""
    handed: int = 0
    samples: int = 0
    copies: set[int] = field(default_factory=set)
    """The indices of the copies that the pass has yielded while it was unproven, as no samples were left."""
    first_plan: Plan = DRY_STEP
    lead: int = 0
    """The batches before its first backward pass, if the pass has stayed unproven after that one; else 0."""
    has_ended: bool = False


class PassPlace(NamedTuple):
    """Where a script is in its passes at the end of a step."""

    batches: int
    """The batches of all its steps so far."""
    epoch: int
    pass_began: float
    """The script's position at the start of the present pass."""
    in_pass: int
    """The samples of the steps in that pass."""
    batches_left: int | None
    """The further batches of that pass; None if they are not known."""


class _Batch(NamedTuple):
    number: int
    """Counts the batches of all training passes."""
    plan: Plan
    weight: float


class BatchCadence:
    """Begins the iterations of one such script; see `Listener` in `trainer/dry/iterations.py`."""

    def __init__(self, loop: Loop, scheduler: PlainScheduler, step_was_skipped: Callable[[], None]) -> None:
        self.current: ScriptPass | None = None
        """The latest training pass."""
        self.handed = 0
        """The batches of all training passes."""
        self.gave_copy = False
        """Whether the latest batch was a copy."""
        self.stepped_samples = 0
        """The samples in the steps of the training pass so far, without its last step."""
        self.carries_steps = False
        """Whether a step has gone on from one pass into the next."""
        self.batches_to_leave = 0
        """The batches that belong to rounds which the script leaves; see `leave_to`."""
        self._leaving: tuple[ScriptPass, PassPlace] | None = None
        """The pass in which the script leaves rounds, and the place that it is to have after them."""
        self.step_was_skipped = step_was_skipped
        self.on_lead: Callable[[int], None] = lambda _: None
        """Gets the batches before the first backward pass of a pass, for `joined` after a restart."""
        self._loop, self._scheduler = loop, scheduler
        self._position, self._accumulation = scheduler.position, scheduler.accumulation
        self._generators = DrawnGenerators(are_needed=not loop.way.is_backward_only)
        self._unproven: ScriptPass | None = None
        self._collecting: ScriptPass | None = None
        """The unproven pass, if that needs a step to be proven, and has yielded the script's latest batch."""
        self._waiting = deque[_Batch]()
        self._entered: _Batch | None = None
        """The batch of the present iteration, until its backward pass."""
        self._plan, self._planned_at = Plan(StepKind.REAL), 0
        """The plan of the latest batch, and the number of that plan's first batch."""
        self._pass_began = self._step_began = 0
        """The numbers of the first batches of the present pass and step."""
        self._has_stepped = False
        """Whether a step has ended, and no iteration was entered since."""
        self._step_is_usual = False
        """Whether the present step shows how many batches a step has."""
        self._step_batches = self._last_step_batches = 0
        self._steps_on_batch = self._most_steps_on_batch = 0
        self._lag = 0
        self._knows_lag = self._reads_ahead = False
        self._fetches_early = False
        """Whether the script fetches the first batch of a step while it still works on the step before."""
        self._lead = 0
        """The batches that the present pass has yielded before its first backward pass."""
        self._may_have_skipped = False
        """Whether the script has resumed in the present pass, and so may have read past many batches."""
        self._fetches = self._usual_fetches = 0
        """The batches since the last backward pass, and those that usually come before one."""
        self._step_fetches = 0
        """The batches since the last step."""
        self._fetches_singly = False
        """Whether each iteration is known to begin with the fetch of one batch."""
        self._fetches_late = False
        """Whether a call has come between the last step and the first fetch after it."""

    @property
    def ahead(self) -> int:
        """The samples that the script has fetched beyond its last step, as far as is known."""
        this = self.current
        return len(self._waiting) * this.samples // this.handed if this and this.handed and self._reads_ahead else 0

    @property
    def real_steps_ahead(self) -> int:
        """The real steps that are planned to follow that of the latest batch."""
        return self._plan.rest if self._plan.kind is StepKind.REAL else 0

    @property
    def _held_ahead(self) -> int:
        """The batches that the script holds at a step, beyond those of that step."""
        return self._lag + self._fetches_early or int(self._reads_ahead)

    @property
    def _fetches_within_step(self) -> bool:
        """Whether the script may still work on its present batch after a fetch."""
        return self._fetches_early and not self._has_stepped

    @property
    def reads_on(self) -> bool:
        """Whether the training pass has ended under a script that has yet to train on its last batches."""
        holds_batches = self._entered is not None or bool(self._waiting) or self._fetches_within_step
        has_ended = self.current is not None and self.current.has_ended
        return has_ended and holds_batches and (self._reads_ahead or self._usual_fetches > 1)

    # Unproven passes

    def before_unproven_batch(self) -> None:
        if not self._is_within_step():
            ITERATIONS.pause()

    def after_unproven_batch(self, this: ScriptPass, *, is_copy: bool) -> None:
        """Let the iterations of a new pass be computed, and plan its first step in case the pass trains."""
        self._unproven, self.gave_copy = this, is_copy
        is_between_steps = not (self._is_within_step() or self._accumulation.backwards)
        self._collecting = this if this.inner.is_elsewhere and is_between_steps else None
        if is_copy:
            this.copies.add(this.handed - 1)
        if self._is_within_step():
            return
        if this.handed == 1:
            this.first_plan = self._plan_first_step(this)
            if this.first_plan.kind is StepKind.NO_OP:  # the buffers must be kept before the forward pass
                self._scheduler.begin_step(this.first_plan)
        self._entered = None
        self._scheduler.begin_iteration(this.first_plan, this.first_plan.weight(0))

    def _is_within_step(self) -> bool:
        """Return whether the script only looks at another pass, in the middle of a step of its training pass."""
        return self.current is not None and not self.current.inner.closed and not self._has_stepped

    def _plan_first_step(self, this: ScriptPass) -> Plan:
        if self._accumulation.backwards:  # the step has begun in the pass before
            return Plan(StepKind.NO_OP if self._plan.kind is StepKind.DRY else self._plan.kind, self._plan.position)
        fits = this.length is None or this.length >= self._step_batches
        may_divide = fits and self._knows_lag and this is not self._collecting
        return self._scheduler.plan(can_repeat=False, may_divide=may_divide, first=self._lead)

    def joined(self, this: ScriptPass, *, lead: int) -> None:
        """Go on with the pass in whose first backward pass the script has joined.

        lead: the batches that the script usually fetches before the first backward pass of a pass; 0 if not known.
        """
        this.first_plan = Plan(StepKind.REAL, self._position.samples)
        self._adopt(this)
        # Until the lag is known, a thread's next batches seem to be of this step, but a later step trains on them.
        if not self._loop.restored.by_script and self._loop.run().progress:
            self._plan = self._scheduler.plan(can_repeat=False, may_divide=False)
        self._lead = min(self._lead, lead or self._lead)
        self._may_have_skipped = self._loop.restored.by_script and not lead
        self._accumulation.backwards = 1
        ITERATIONS.awaits_call = True  # as after each later backward pass; or else the next fetch would seem late

    def _adopt(self, this: ScriptPass) -> None:
        """Make a pass the training pass, at its first backward pass."""
        continues_step = self._accumulation.backwards > 0
        self.carries_steps |= continues_step and self.current is not None and self.current.has_ended
        if self.current is None or self.current.inner is not this.inner:  # else the script has left rounds of it
            self._position.begin_pass()
        self.current, self._unproven, self._entered, self.stepped_samples = this, None, None, this.left_out
        self._position.in_pass = this.left_out + this.samples
        first = self._pass_began = self.handed
        self.handed, self._lead, self._may_have_skipped = first + this.handed, this.handed, False
        plan = self._plan = this.first_plan
        weights = (0.0 if at in this.copies else plan.weight(at) for at in range(1, this.handed))
        self._waiting = deque(_Batch(first + at, plan, weight) for at, weight in enumerate(weights, 1))
        if not continues_step:
            self._planned_at = self._step_began = first
            self._scheduler.begin_step(plan)
        self._step_is_usual = self._has_stepped = False
        self._fetches = self._steps_on_batch = 0
        if self._knows_lag:
            this.inner.held_ahead = self._held_ahead

    def prove_by_step(self) -> bool:
        """Make the pass that has collected gradients the training pass, at a step. Return whether there is one."""
        this, passes = self._collecting, self._loop.passes
        self._collecting, passes.only_collects = None, False
        if this is None or not this.lead:
            return False
        ITERATIONS.only_looks = False
        passes.step_follows(this.inner, this.lead)
        if this.inner is passes.current:
            self._adopt(this)
            held = min(this.lead - 1, self._held_ahead if self._knows_lag else this.lead)
            while len(self._waiting) > held:
                self._waiting.popleft()
            self._lead, self._accumulation.backwards = this.lead, this.handed - held
        return True

    def go_on_with(self, this: ScriptPass) -> None:
        """Make a new pass the training pass at once, if the script `reads_on`, as it does from an endless generator."""
        self._loop.passes.train_on(this.inner)
        self.current = this
        self._position.begin_pass()
        self._position.in_pass = this.left_out
        this.inner.held_ahead = self._held_ahead

    def left_epoch(self) -> None:
        """Note that a restarted script has left a trained epoch at its first batch."""
        inner = self._loop.passes.current
        assert inner is not None, "the epoch has had a pass"
        if self.current is None or self.current.inner is not inner:
            self._position.begin_pass()
        self._position.in_pass = self._loop.epoch_samples
        self._forget_pass(inner)

    def _forget_pass(self, inner: Pass) -> None:
        self.current = ScriptPass(inner, None, has_ended=True)
        self._waiting.clear()
        self._accumulation.backwards = self.stepped_samples = 0
        self._entered, self._unproven, self._has_stepped = None, None, True

    # Rounds that a restarted script leaves

    @property
    def fetched(self) -> int:
        """The batches of all training passes, and of one that may turn out to train."""
        return self.handed + (self._unproven.handed if self._unproven else 0)

    def place(self) -> PassPlace | None:
        """Return the place at the end of a step; None while the batches that the script holds are not plain."""
        this, held = self.current, len(self._waiting) + (self._entered is not None)
        if this is None or not self._knows_lag or self._unproven is not None or held >= this.handed:
            return None
        used, shape = this.handed - held, this.inner.shape
        samples = used * shape.batch if held and shape else this.samples * used // this.handed
        left = None if this.length is None else this.length - used
        return PassPlace(self.handed - held, this.inner.epoch, self._position.pass_began, this.left_out + samples, left)

    def leave_to(self, place: PassPlace) -> None:
        """Go to a later place. The batches before it are copies that no step follows, if the script asks for them."""
        this = self._unproven or self.current
        assert this is not None, "the script has had a batch"
        self.batches_to_leave, self._leaving = place.batches - self.fetched, (this, place)
        self.leave_steps_of(this)
        self.handed, self.gave_copy = place.batches, True
        self._position.move_in_pass(place.pass_began, place.in_pass)
        if self.batches_to_leave <= 0:
            self.end_leaving()

    def leave_steps_of(self, this: ScriptPass) -> None:
        """Make a pass the training pass, in which the script leaves rounds."""
        assert self._leaving is not None, "see `leave_to`"
        self._leaving = this, self._leaving[1]
        self._loop.passes.leave_steps(this.inner, self._leaving[1].epoch)
        self._forget_pass(this.inner)

    def end_leaving(self) -> None:
        """Let the rest of the pass begin like a new pass, at the place of `leave_to`. Further calls do nothing."""
        if self._leaving is None:
            return
        (this, place), self._leaving, self.batches_to_leave = self._leaving, None, 0
        this.length, this.left_out, this.handed, this.samples = place.batches_left, place.in_pass, 0, 0
        this.copies.clear()
        self.stepped_samples = place.in_pass

    # The batches of the training pass

    def next_is_copy(self, *, can_copy: bool, prefers_last_copy: bool, most_copies: float) -> bool:
        """Plan the next batch of the training pass, and return whether it is a copy.

        prefers_last_copy: whether the step with the last batch of the pass is best dry.
        most_copies: the copies that the pass has room for. A step that might need more is real and whole.
        """
        number, self._collecting = self.handed, None
        if not self._step_fetches:
            self._fetches_late = not ITERATIONS.awaits_call
        self._fetches += 1
        self._step_fetches += 1
        if (self._entered is None or ITERATIONS.awaits_call) and not self._fetches_within_step:
            ITERATIONS.pause()  # the loader's random numbers are no part of an iteration
        if self._entered is None and self._has_stepped:
            self._note_step_start(max(number - self._lag, self._pass_began))

        knows_steps = self._knows_lag and (self._step_batches > 0 or not self._reads_ahead)
        can_repeat = can_copy and knows_steps and not self._loop.driver.start_is_open
        if self._begins_step(number):
            plan = DRY_STEP if prefers_last_copy and can_repeat and self._ends_long_pass() else None
            plan = plan or self._plan_step(can_repeat=can_repeat)
            if can_repeat and most_copies < (self._step_batches or 1):
                plan = Plan(StepKind.REAL, plan.position)
            self._plan, self._planned_at = plan, number
        weight = self._plan.weight(number - self._planned_at)
        if not weight and self._fetches > self._usual_fetches + self._lag:
            self._stop_repeating()
            weight = 1.0
        self._waiting.append(_Batch(number, self._plan, weight))
        return not weight

    def next_in_block(self, this: ScriptPass, *, has_drawn_batch: bool) -> StepKind | None:
        """Do the work of `next_is_copy` for a usual step inside a block. For any other step, return None.

        A usual step follows one that has fetched one batch, has trained on it, and has made one optimizer step.
        """
        plan = self._plan
        is_inside = plan.rest > 1 and self._position.steps in self._scheduler.block and this is self.current
        is_plain = self._fetches_singly and not self._reads_ahead and self._step_batches == 1
        has_stepped = self._has_stepped and self._steps_on_batch == self._most_steps_on_batch == 1
        holds_none = self._entered is None and self._unproven is None and not self._waiting
        has_batch = has_drawn_batch or plan.kind is StepKind.DRY
        if not (is_inside and is_plain and has_stepped and holds_none and has_batch and ITERATIONS.awaits_call):
            return None
        self._fetches = self._step_fetches = 1
        self._step_began = self._planned_at = self.handed
        plan = self._plan = self._scheduler.plan()
        self._waiting.append(_Batch(self.handed, plan, float(plan.kind is not StepKind.DRY)))
        return plan.kind

    def _is_early(self, number: int) -> bool:
        """Return whether a batch seems to be for the next step, while the script may still work on an earlier one."""
        return self._fetches_within_step and number - self._step_began >= self._step_batches

    def _ends_long_pass(self) -> bool:
        """Return whether the next step is the last of its pass, and that pass has enough others to train."""
        this, batches = self.current, self._step_batches
        if this is None or this.length is None or not 0 < this.length - this.handed <= batches:
            return False
        return batches == 1 or this.length > LONG_PASS_STEPS * batches

    def _begins_step(self, number: int) -> bool:
        since = number - self._step_began
        if not since:
            return True
        if not self._reads_ahead:
            return False
        return not since % self._step_batches if self._step_batches else self._has_stepped

    def _plan_step(self, *, can_repeat: bool) -> Plan:
        this = self.current
        assert this is not None, "its batch is fetched"
        # The weights of a step that the end of the pass cuts short would not add up.
        fits = this.length is None or this.handed + self._step_batches <= this.length
        waits_at_end = this.length and this.inner.shape and not self._scheduler.trains_alone
        end = self._loop.passes.end_of(this.inner) if waits_at_end else 0
        return self._scheduler.plan(end=end, can_repeat=can_repeat, may_divide=fits and can_repeat)

    def _stop_repeating(self) -> None:
        """Give real batches to a script that fetches on without a backward pass. It may skip the batch of the copy."""
        self._plan = self._scheduler.plan(can_repeat=False, may_divide=False)
        self._scheduler.begin_step(self._plan)
        self._entered, self._step_is_usual = None, False

    def after_batch(self, *, is_copy: bool) -> None:
        """Note that the script gets the planned batch. A real one is replaced by a copy if no samples are left."""
        this = self.current
        assert this is not None, "its batch was fetched"
        if is_copy and (batch := self._waiting[-1]).weight:
            if batch.number == self._planned_at:
                self._plan = DRY_STEP
            self._waiting[-1] = _Batch(batch.number, self._plan, 0.0)
        self.handed, self.gave_copy = self.handed + 1, is_copy
        self._position.in_pass = this.left_out + this.samples
        if self._fetches_early and self._is_early(self.handed - 1 - self._lag):
            self._enter(keeping=self._lag + 1)  # only a step with more batches than expected has one to enter
            self._entered = None
        elif self._entered is None or self._has_skipped_batch():
            self._enter(keeping=self._lag)
        elif ITERATIONS.awaits_call:
            self._scheduler.begin_iteration(self._entered.plan, self._entered.weight)

    def _has_skipped_batch(self) -> bool:
        """Return whether a wrapper is about to yield its next batch, although the last one has had no backward pass."""
        return self._fetches_singly and 0 < self._lag < len(self._waiting)

    def no_batch(self) -> None:
        """Take back the batch of `next_is_copy`, as the pass has none."""
        self._waiting.pop()

    def pass_ended(self) -> None:
        """Note that the script has asked for a batch beyond the last. A wrapper then yields those that it holds."""
        self._step_is_usual = False
        if self._fetches_within_step:
            return
        if (self._entered is None or self._fetches_singly) and self._lag and self._waiting:
            self._enter(keeping=len(self._waiting) - 1)
        elif self._entered is None:
            ITERATIONS.pause()

    def _enter(self, *, keeping: int) -> None:
        """Begin the iteration of a waiting batch, after which so many wait on. Earlier ones were part of others."""
        batch = None
        while len(self._waiting) > keeping:
            batch = self._waiting.popleft()
        if batch is None:
            return
        if self._has_stepped:
            self._note_step_start(batch.number)
            self._has_stepped = False
            self._scheduler.begin_step(batch.plan)
        elif self._entered is not None and batch.plan is not self._entered.plan:  # it takes a skipped batch's place
            self._note_step_start(batch.number)
            self._scheduler.begin_step(batch.plan)
        self._entered, self._steps_on_batch = batch, 0
        self._scheduler.begin_iteration(batch.plan, batch.weight)

    def _note_step_start(self, number: int) -> None:
        """Note the first batch of a step, which also shows how many batches the step before has had."""
        if number == self._step_began:
            return
        if self._step_is_usual:
            batches = number - self._step_began
            if batches == self._last_step_batches or not self._step_batches:
                self._step_batches = batches
            self._last_step_batches = batches
        self._step_began, self._step_is_usual = number, self._knows_lag
        self._reads_ahead |= self._knows_lag and number < self.handed - 1

    # Calls, backward passes and steps

    def before_first_call(self) -> None:
        """Enter the next batch if the script has fetched it before its last backward pass."""
        if self._entered is None and self._unproven_is_stale() and self.current is not None:
            held = 0 if self.current.has_ended else self._lag
            if len(self._waiting) > held and not self._is_early(self._waiting[0].number):
                self._enter(keeping=len(self._waiting) - 1)

    def _unproven_is_stale(self) -> bool:
        """Return False if the script's latest batch is from an unproven pass, on which it may be about to train."""
        return self._unproven is None or self._fetches > 0 or self._is_within_step()

    def before_backward(self) -> None:
        if ITERATIONS.awaits_call:  # the script calls no module
            self.before_first_call()
        self._loop.passes.only_collects = self._collecting is not None and not self._collecting.inner.trains
        self._accumulation.before_backward()

    def after_backward(self, calls: tuple[Site, ...]) -> None:
        if self._collecting is not None and self._loop.passes.only_collects:
            self._collecting.lead = self._collecting.lead or self._collecting.handed
            ITERATIONS.expect_no_step()
            return
        if self._unproven is not None and self._unproven.inner is self._loop.passes.current:
            self._adopt(self._unproven)
        elif not (self._knows_lag or self._accumulation.backwards):
            self._measure_lag()
        if self._fetches_early and self.current is not None:
            self.current.inner.waiting = sum(bool(batch.weight) for batch in self._waiting)
        self._accumulation.after_backward(calls)
        self._entered, self._unproven, self._collecting, self._fetches = None, None, None, 0

    def _measure_lag(self) -> None:
        """Find the batches that the script holds between two steps, at the first backward pass of a later step.

        The first step of a pass has had to fetch these batches, too. So they are what that step has fetched more.
        """
        this, fetches = self.current, self._step_fetches
        assert this is not None, "it has had a backward pass"
        held = max(0, self._lead - fetches)
        has_fetched_again = self.handed > self._pass_began + self._lead
        # A wrong lag would train copies. So after skipped batches, no step is dry until the next pass shows the lag.
        if this.has_ended or not has_fetched_again or (self._may_have_skipped and held > USUAL_READ_AHEAD):
            return
        self.on_lead(self._lead)
        self._knows_lag, self._reads_ahead = True, held > 0
        self._fetches_early = held > 0 and (self._fetches_late or not fetches)
        self._lag = held - self._fetches_early
        self._usual_fetches = max(1, fetches)
        self._fetches_singly = fetches == 1 and not self._fetches_late
        this.inner.held_ahead = held
        if self._has_stepped:  # no fetch has begun this step
            self._has_stepped = False
            self._plan = self._scheduler.plan(can_repeat=False, may_divide=False)
            self._scheduler.begin_step(self._plan)
        self._step_began, self._step_is_usual = self.handed - fetches - held, True
        self._waiting = deque(_Batch(number, self._plan, 1.0) for number in range(self._step_began + 1, self.handed))

    def step_ended(self) -> None:
        this = self.current
        is_last = this is None or this.has_ended or this.handed == this.length
        batches = self.handed - self._step_began - (len(self._waiting) if self._reads_ahead else 0)
        knows_iterations = self._step_batches > 0 or not self._fetches_early
        self._accumulation.step_ended(batches, is_usual=self._step_is_usual and knows_iterations and not is_last)
        self._has_stepped, self._step_fetches = True, 0
        if not is_last:
            self.stepped_samples = self._position.in_pass - (self.ahead if self._reads_ahead else 0)
        if not (self._generators.are_known or self._scheduler.trains_alone):
            self._generators.step_ended()
        self._steps_on_batch += 1
        if not ITERATIONS.is_dry:
            self._most_steps_on_batch = max(self._most_steps_on_batch, self._steps_on_batch)

    def begin_next_step(self) -> None:
        """End the iteration, unless the script makes several steps on each batch. Its next batch begins the next."""
        if self._entered is None and self._steps_on_batch >= self._most_steps_on_batch:
            ITERATIONS.pause()
        elif not self._knows_lag:  # the script may have fetched between its backward pass and its step
            self._entered = None
        elif self._entered is not None:  # the step's last batch has had no backward pass
            self._note_step_start(self._entered.number)
            self._reads_ahead, self._has_stepped, self._steps_on_batch = True, False, 0
            self._scheduler.begin_step(self._entered.plan)

    def node_finished(self) -> None:
        """Make the batches dry that the script has fetched ahead, as the model is the run's final one."""
        if ITERATIONS.is_on:  # such a batch is no copy of the remembered one
            ITERATIONS.calls.comparisons.expect_differences()
        self._plan = DRY_STEP
        self._waiting = deque(_Batch(batch.number, DRY_STEP, 0.0) for batch in self._waiting)
        if self._entered is not None:
            self._entered = _Batch(self._entered.number, DRY_STEP, 0.0)
            self._scheduler.begin_iteration(DRY_STEP, 0.0)

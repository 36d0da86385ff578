"""The work that a node adds to each optimizer step, in its order.

A *training step* is one step of each of the script's optimizers. `StepHooks` calls `Step` at three moments of it:

1. `begin`, before the first optimizer steps. The model is still that of the last step, so this is the last chance to
   undo a `load_state_dict`, to save a state that belongs to that model, and to leave the run. The loop then decides
   whether the training step is a *no-op step*, which changes nothing.
2. `prepare`, before the last optimizer steps, when no backward pass needs the old parameters any more. It adds the
   deltas of exchanges. A no-op step has no `prepare`.
3. `complete`, after the last optimizer has stepped. It publishes the parameters first and the counters second, so that
   the daemon never counts a step that the model buffer lacks. What may block the script comes last.

A small model makes a step in a millisecond, so each call counts here. `tests/integration/test_step_cost.py` limits
their number. A part that has rarely anything to do is called only if a flag says so.
"""

from __future__ import annotations

import os
import statistics
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from adpsgd_node.core.loop.steps import ExtraSamples
from adpsgd_node.model_buffer.header import STEP_SECONDS_ENTRIES, Header, count_nodes
from adpsgd_node.trainer.algorithms.step_strategy import StepStrategy
from adpsgd_node.trainer.attach import DaemonConnection
from adpsgd_node.trainer.checkpoint.state_saver import StateSaver
from adpsgd_node.trainer.device.replica import Replica
from adpsgd_node.trainer.device.shared import SharedReplica
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.interruptions.emulation import Emulation
from adpsgd_node.trainer.interruptions.exit_handlers import ExitHandlers
from adpsgd_node.trainer.interruptions.pause import Pause
from adpsgd_node.trainer.late_join.late_start import LateStart
from adpsgd_node.trainer.late_join.moments import MomentsSaver
from adpsgd_node.trainer.late_log import LateLog
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.loop_steps import LoopSteps
from adpsgd_node.trainer.model.decay import Position
from adpsgd_node.trainer.model.frozen_saver import FrozenSaver
from adpsgd_node.trainer.rate.gradient_sampler import GradientSampler
from adpsgd_node.trainer.training import Training
from adpsgd_node.trainer.weight_loads import LoadWatch

AVERAGING = ("ad-psgd", "d-psgd")
"""Algorithms that average parameters, so that one node's step changes the mean of n nodes by 1/n of the step."""
FROZEN_CHECK_STEP = 10
"""Number of steps after which the node checks, once, whether the script has changed frozen parameters."""
TIMED_STEPS = 37
"""`begin` and `complete` are timed in one of so many steps. A prime keeps these apart from what else is periodic."""
COMPARED_STEPS = 5
"""The median of so many timed steps counts, as a single one may have rare work, such as a search of the heap."""
ALL_HOOKS = 2.0
"""All hooks take about so many times as long as these two, by their calls. The others are those of loader, scheduler
and backward pass, which lie amid torch's own work."""


@dataclass(kw_only=True, eq=False)
class Step:
    """Calls the parts of a node in each training step."""

    connection: DaemonConnection
    view: Header
    """The header as the script sees it; see `Node`."""
    training: Training
    loop: Loop
    loop_steps: LoopSteps
    strategy: StepStrategy
    replica: Replica
    emulation: Emulation
    pause: Pause
    saver: StateSaver
    moments: MomentsSaver
    late_start: LateStart
    gradients: GradientSampler
    loads: LoadWatch
    frozen: FrozenSaver
    log: LateLog
    exit_handlers: ExitHandlers
    leave_if_told: Callable[[], None]

    def __post_init__(self) -> None:
        self._header = self.connection.model_buffer.header
        self._averages = self.connection.attached.algorithm in AVERAGING
        self._is_staged = not isinstance(self.replica, SharedReplica)
        """Whether the parameters are copied to the model buffer, instead of lying in it."""
        self._is_paced = self.strategy.acts or self.emulation.is_on
        """Whether the algorithm, other ranks or an emulation have a say in when a step goes on."""
        self._extra_samples = ExtraSamples(self.loop.steps)
        self._header.pending_extra = 0
        self.saver.defers_last = lambda: self.loop.defers_stop
        self._is_timed, self._timed_s = False, 0.0
        """Whether this step is timed for `Header.bookkeeping_s`, and its time so far."""
        self._latest_s = deque([0.0], maxlen=COMPARED_STEPS)
        self._ended_at = time.monotonic()
        """When the last step has ended, without the time for which the daemon has paused the script since."""

    def begin(self) -> bool:
        """Begin a training step, and return whether it is a no-op step."""
        if self._is_timed:
            self._timed_s = -self._bookkeeping_clock()
        self.loads.before_step()
        if (memory := self.loop.memory).is_due or self._header.save_state > memory.request:
            self.loop.remember()
        self.saver.before_step()
        if self.view.leaving and not self.loop.defers_stop:
            self.leave_if_told()  # for a loop that does not check `should_stop`
        no_op = self.loop_steps.begin()
        if self.frozen.pruning.expected:
            self.frozen.pruning.before_step(no_op=no_op)
        if not no_op:
            if self.loop.steps.accumulation > 1:
                self.loop.own_batch.divided.before_step()
            if self._header.sample_gradient != self._header.gradient_sampled:
                self.gradients.before_step()
            if self.late_start.is_under_way:
                self.late_start.before_step()
            self.training.copies.averages.before_step(None if self.loop.has_all_iterations else self._position)
            if self.strategy.waits:
                self.prepare(early=True)
        if self._is_timed:
            self._timed_s += self._bookkeeping_clock()
        return no_op

    def prepare(self, *, early: bool = False) -> None:
        """Wait as the algorithm demands, and add the deltas of exchanges to the parameters.

        early: whether no optimizer has stepped yet, which is when an algorithm that waits for other nodes prepares.
        """
        strategy, replica = self.strategy, self.replica
        if early != strategy.waits:
            return
        if self._is_staged:
            replica.count_published()
        if self._is_paced:
            self.emulation.exclude(strategy.take_waited_s())
            self.emulation.wait_out_step()
            strategy.before_step()
            self.emulation.start_computing()
        # The daemon replaces a stale model by deltas, and only then raises `copies`. So read the count first: the
        # deltas of each replacement that it includes have been written before deltas are applied below.
        copies = self.view.copies
        self.exit_handlers.in_step = not strategy.waits
        if strategy.acts or replica.needs_before_step():
            began_s = time.thread_time()
            if strategy.acts:
                strategy.apply_deltas(replica)
            else:
                replica.before_step()
            self._header.hooks_s += time.thread_time() - began_s
        self.training.copies.before_step(copies, self.loop.progress)

    def defer_sigterm(self) -> None:
        """Make SIGTERM wait for the end of an optimizer's step for which `prepare` is not called."""
        self.exit_handlers.in_step = not self.strategy.waits

    def complete(self) -> None:
        """Publish the parameters, count the step, and notify the daemon. A no-op step is neither published nor counted.

        Raises `DaemonLostError`, or the error that the daemon has sent.
        """
        loop, header = self.loop, self._header
        if self._is_timed:
            self._timed_s -= self._bookkeeping_clock()
        if loop.steps.accumulation > 1:
            loop.own_batch.divided.after_step()
        # Read before `LoopSteps.end`, in which the script may change its part, and so the weight.
        weight = header.sample_weight if header.weight else 1.0
        if header.weighs_samples:
            weight *= self.late_start.part
        taken = self.loop_steps.end()
        if loop.steps.no_op:
            self.saver.after_step()
            self.exit_handlers.step_ended()
            if not ITERATIONS.in_block:
                self.connection.link.check()
            self.loop_steps.stepped()
            began, self._ended_at = self._ended_at, time.monotonic()
            self.emulation.exclude(self._ended_at - began)  # a dry step is no part of the next step's computing
            return
        step, samples = header.step + 1, header.samples + taken
        extra = self._extra(taken, weight) if weight < 1 or loop.steps.owed >= 1 or header.pending_extra else 0
        self._publish(step, samples)
        if header.sample_gradient != header.gradient_sampled:
            self.gradients.after_step()

        now = time.monotonic()
        header.step_seconds[step % STEP_SECONDS_ENTRIES], self._ended_at = now - self._ended_at, now
        if rates := loop.rates.last[0]:
            header.learning_rate = rates[0]
        header.extra_samples += extra  # before `samples`, so that the daemon never reads too much progress
        header.samples = samples
        header.step = step
        if wakes := step >= header.wake_step:  # soon true in each step if the daemon is gone
            os.eventfd_write(self.connection.step_event, 1)

        if header.save_moments > header.moments_saved:
            self.moments.save()
        self.saver.after_step(now)
        self.exit_handlers.step_ended()
        if wakes:
            self.connection.link.check()
        if loop.steps.made == FROZEN_CHECK_STEP:
            self.frozen.comparison.check()
        self.loop_steps.stepped()
        if self.strategy.acts:
            self.strategy.between_steps()
        if header.pause:
            stood_still_s = self.pause.check()
            self.emulation.exclude(stood_still_s)
            self._ended_at += stood_still_s
        if self._is_timed:
            self._latest_s.append(self._timed_s + self._bookkeeping_clock())
            header.bookkeeping_s += TIMED_STEPS * ALL_HOOKS * statistics.median_low(self._latest_s)
        self._is_timed = not step % TIMED_STEPS

    def _bookkeeping_clock(self) -> float:
        """Return the thread's processor time, without that for deltas, publishing and waiting for the device."""
        return time.thread_time() - self._header.hooks_s - self.loop.own_batch.divided.waited_s

    def _publish(self, step: int, samples: int) -> None:
        """Hand the parameters to the daemon, as those after so many steps and samples."""
        replica, copies = self.replica, self.training.copies
        if self._is_staged:
            replica.set_progress(step, samples)
        if self.log.under_way:
            self.log.poll()
        self.loads.after_step(replica)
        copies.after_step()
        if self._averages:
            replica.on_delta = copies.on_delta
        if replica.copies_in_steps:
            began_s = time.thread_time()
            replica.after_step()
            self._header.hooks_s += time.thread_time() - began_s
        else:  # reading this clock is a system call, which would take longer than the work
            replica.after_step()
        if self.strategy.acts:
            self.strategy.after_step()

    def _extra(self, taken: int, weight: float) -> int:
        """Return how many of a step's samples do not advance the run, as the gain gives each a weight below 1."""
        if self.loop.ends_with_its_stream:
            return 0
        progress = (run := self.loop.run()).progress
        if self.view is not self._header:  # the view of several ranks includes the step's samples already
            progress -= int(weight * taken)
        extra = self._extra_samples.of_step(taken, weight, progress)
        self._header.pending_extra = self._extra_samples.pending_extra(run, count_nodes(self.view)) if weight < 1 else 0
        return extra

    def _position(self) -> Position:
        """Return how far this script and the run have come, for the script's moving averages."""
        steps = self.loop.steps
        samples = steps.samples + int(steps.left_out_samples)
        return Position(samples, self.loop.run().progress, steps.passes.epoch, has_gain=bool(self.view.rate_factor))

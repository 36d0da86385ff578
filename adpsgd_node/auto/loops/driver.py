"""Drive an unchanged plain loop: make its length the run's target, and finish the node when the script gets there.

The node finishes as soon as the run has ended, and the script's remaining steps are dry. A loop that counts its steps
finishes before its last one, so the script saves the run's model, whether it saves before or after that step.
"""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from torch.optim.optimizer import register_optimizer_step_post_hook

from adpsgd_node.auto.loops.leaving import EpochLeaving
from adpsgd_node.auto.loops.length import Counter, LoopLength
from adpsgd_node.auto.loops.rounds import RoundLeaving
from adpsgd_node.auto.loops.safety_net import SafetyNet
from adpsgd_node.auto.loops.script_state import SCRIPT, TRAINING_LOOPS
from adpsgd_node.auto.loops.stack import Reading, Stack, place_of_reading
from adpsgd_node.auto.loops.stop_vote import StopVote
from adpsgd_node.auto.pace.batch_cadence import BatchCadence
from adpsgd_node.auto.pace.plain_scheduler import PlainScheduler
from adpsgd_node.auto.pace.step_cadence import StepCadence
from adpsgd_node.auto.say import say
from adpsgd_node.config import auto_options
from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.core.loop.pace import FAR_SPREADS, spread_of
from adpsgd_node.core.loop.passes import EpochShape, Pass
from adpsgd_node.core.loop.start import CounterEvidence, decide_start
from adpsgd_node.core.loop.steps import StepUnit
from adpsgd_node.source.syntax import last_name
from adpsgd_node.trainer.compiler import not_compiled
from adpsgd_node.trainer.drivers.epochs import EpochDriver
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.reporting.warning import log_decision, warn

STEPS_BEYOND = 10
"""Dry steps beyond the run's target, after which a loop without an end of its own is ended."""
MOST_LEAD = 0.1
"""Part of the run by which a script with a smaller batch may get ahead without a warning."""
SETTLED_STEP = 20
"""Step by which a node has usually heard the batch and length of the script that began the run."""


class PlainDriver(EpochDriver):
    """The driver of a plain loop under `--auto`. Rewritten code calls it by `hooks`."""

    skips_steps_after_end = True

    def __init__(self, loop: Loop, *, has_loader: bool, on_loop_end: Callable[[int], None] = lambda _: None) -> None:
        """Create it before the loop's first pass, and call `begin` after that.

        on_loop_end: gets the script's steps each time that it has left an outermost loop of this training.
        """
        super().__init__(loop)
        self._on_loop_end = on_loop_end
        self.scheduler = PlainScheduler(loop)
        self.cadence: BatchCadence | StepCadence = (
            BatchCadence(loop, self.scheduler, self._step_ended)
            if has_loader
            else StepCadence(loop, self.scheduler, self._step_ended)
        )
        self.counts_steps = not has_loader
        self._position = self.scheduler.position
        self._has_loader = has_loader
        self._reading: Reading = []
        self._latest_reading: Reading = []
        """Where the latest pass over the training data has taken its first batch."""
        self._training_readings: list[Reading] = []
        """The same for the passes that have trained."""
        self._trainer = os.getpid(), threading.get_ident()
        self._loops: LoopLength | None = None
        """None before the first step of the script's loops, and after they have ended."""
        self._whole_training: str | None = None
        self._counter: Counter | None = None
        self._length = 0
        """The script's steps at the end of its training, by its counter; 0 if that is not plain."""
        self._end_of_epochs = 0
        """The script's position at the end of its loop over epochs; 0 if that is not plain."""
        self._last_pass: Pass | None = None
        self._pass_read: tuple[int, float] = (0, 0.0)
        """The number of the last pass that was read, and the position at its start."""
        self._first_pass_read = 0
        self._has_ended_step = self._has_left_epochs = self._has_warned = False
        self._may_have_resumed = True
        self._was_left = False
        """Whether the scripts had left their loops before the run's target when this node last ended."""
        self._vote = StopVote(loop, lambda: self._whole_training)
        self._leaving: EpochLeaving | None = None
        self._rounds: RoundLeaving | None = None
        self._net: SafetyNet | None = None
        self._hook = register_optimizer_step_post_hook(self._after_hooks)
        self._after_step_hooks = not_compiled(self._step_ended)
        loop.passes.leave_ends_to(self._end_of_pass)
        ITERATIONS.listener = self.cadence

    def begin(self, reading: Reading) -> None:
        """Follow the loop from the step in which the script has joined. reading: see `LoopLength`."""
        loop, restored = self.loop, self.loop.restored
        self._reading = self._latest_reading = reading
        self._was_left = bool(loop.ranks.on_all(lambda: loop.host.header.agreement.was_left))
        self._training_readings = [reading] if reading else []
        if auto_options().replay_epochs:
            loop.check.restart.plan(range(0), "--replay-epochs is given")
        elif loop.host.script_folder:
            self._leaving = EpochLeaving(loop, self.scheduler, self._left_epoch, self._has_had_all_batches)
            if not loop.way.is_backward_only:  # the steps that a script leaves have no true batches
                self._rounds = RoundLeaving(loop, self.scheduler, self.cadence, self._left_rounds)
        SCRIPT.driver, SCRIPT.recorded = self, {}
        has_resumed_here = restored.is_at_save and restored.by_script
        if not self._has_loader and not has_resumed_here and (loop.has_donor or loop.run().progress):
            loop.no_ops.skip_next(catching_up=True)  # the gradient is not that of the run's model
        if not self._has_loader and self._rounds is not None:
            self._rounds.begin(None, reading, at_join=True)

    def release(self) -> None:
        self._hook.remove()
        ITERATIONS.stop()
        SCRIPT.driver, SCRIPT.recorded = None, {}

    def describe_loop(self, place: str) -> str:
        if self._loops is None or not self._loops.place:
            return super().describe_loop(place)
        has_epochs = bool(self._loops.depth or self._end_of_epochs)
        loop = f"over {'epochs' if has_epochs else 'steps'}, at {self._loops.place}"
        counter = self._counter
        return f"{loop}; it ends by the script's counter {counter.variable} ({counter.place})" if counter else loop

    def jumps_to_epoch(self) -> bool:
        return False

    def counted(self) -> tuple[int, frozenset[str]]:
        names = frozenset([last_name(self._counter.variable)] if self._counter else [])
        return self._position.steps if self._counter or self.counts_steps else 0, names

    def samples_in_pass(self) -> int:
        return self.cadence.stepped_samples if isinstance(self.cadence, BatchCadence) else 0

    def position(self) -> int:
        loop = self.loop
        if loop.passes.shape is None:  # the batches of a stream differ between the nodes
            return loop.steps.samples_at(self._position.steps)
        return round(self._position.samples - self.cadence.ahead)

    def replacing_weights(self) -> AbstractContextManager[None]:
        return nullcontext() if self._leaving is None else self._leaving.replacing_weights()

    def finishes_before_use(self) -> bool:
        # No step follows the last batches of a script that carries its gradients from epoch to epoch.
        loop, cadence = self.loop, self.cadence
        carries = isinstance(cadence, BatchCadence) and cadence.carries_steps
        is_over = 0 < loop.run().target <= self.position() + carries * (loop.steps.samples_at(1) - 1)
        return is_over and not loop.has_trained_alone and self.finish(FinishReason.LAST_STEP)

    def in_trainer(self) -> bool:
        """Return whether this is the thread that trains."""
        return self._trainer == (os.getpid(), threading.get_ident())

    # The steps

    def step_follows_collecting(self) -> None:
        assert isinstance(self.cadence, BatchCadence), "only a loader has passes"
        if self.cadence.prove_by_step():
            self._training_readings.append(self._latest_reading)

    def after_step(self) -> None:
        self._has_ended_step = True

    def _after_hooks(self, *_: Any) -> None:
        """Run after all hooks of any optimizer. Finishing removes hooks, which torch must not be iterating over."""
        if self._has_ended_step:
            self._after_step_hooks()

    def _step_ended(self) -> None:
        """Count a step of the script, and prepare for the next one."""
        self._has_ended_step = False
        if not ITERATIONS.is_on:
            return
        loop, position = self.loop, self._position
        if loop.passes.only_collects:  # a `GradScaler` has skipped the step
            self.step_follows_collecting()
        position.steps += 1
        self.scheduler.step_weight = 1.0
        self.cadence.step_ended()
        if self._rounds is not None:
            self._rounds.step_ended()
        this = loop.passes.current
        has_had_all_batches = this is not None and self._has_had_all_batches() and not self.cadence.ahead
        # A wrapper has read past the pass's end, or the script may never do so.
        if self._leaving is not None and this is not None and (this.exhausted or has_had_all_batches):
            self._leaving.pass_ended()
        is_due = position.steps.bit_count() == 1 or (loop.steps.made == SETTLED_STEP and not loop.steps.no_op)
        if self._loops is None or self._loops.searches or is_due or this is not self._last_pass:
            self._read_loops(is_due=is_due)
        if loop.steps.detached:
            self._check_beyond_target()
        elif not ITERATIONS.in_block and self._is_at_end():  # a block ends well before the run does
            self.finish(FinishReason.LAST_STEP)
        elif this is not None and has_had_all_batches:
            loop.epoch_ends.agree(this)
        elif loop.steps.scale < 1 and self._length:
            self._check_smaller_batch()
        if loop.rank.count > 1 and self.scheduler.uses is not None and not loop.steps.detached:
            self.scheduler.uses.after_step()
        self.cadence.begin_next_step()

    def _is_at_end(self) -> bool:
        loop, run = self.loop, self.loop.run()
        if run.ended:
            return not loop.is_leaving and loop.epoch_ends.may_finish()
        # A node that has trained alone has the run's model anyway, so it keeps its last step.
        if self._position.steps + 1 == self._length and loop.stops_alone and not loop.has_trained_alone:
            return run.target <= self.inferred_target
        samples = self._position.samples
        return 0 < run.target <= samples and run.target <= samples - self.cadence.ahead

    def _check_smaller_batch(self) -> None:
        """Warn if the script's steps run out long before the run's end, as they have fewer samples than the run's."""
        loop, run = self.loop, self.loop.run()
        if self._position.samples - run.progress > MOST_LEAD * run.target > 0:
            loop.check.warn(
                f"the script's {self._length} steps are those of the node that began the run, whose batch is larger, "
                "so this node gets ahead of the run's schedule, and stops early. Use gradient accumulation to give it "
                "the same number of samples in a step"
            )

    def _check_beyond_target(self) -> None:
        """Warn of training beyond the length that the source has shown, and end a loop that has no end of its own."""
        loop, target = self.loop, self.loop.run().target
        beyond = (self._position.samples - self.cadence.ahead - target) / loop.steps.samples_at(1) if target else 0
        if beyond > 1 + STEPS_BEYOND * (not self.has_left_loop) and self.inferred_target == target:
            self._warn_of_further_steps()
        is_endless = self._loops is not None and self._loops.is_endless and not self._loops.has_pass_in_each_round
        if beyond >= STEPS_BEYOND and is_endless and not (self._counter or self._end_of_epochs):
            say("the run has reached its target, and the script's loop has no end of its own, so the script ends here")
            raise SystemExit(0)

    def _warn_of_further_steps(self) -> None:
        if self._has_warned:
            return
        self._has_warned = True
        option = "give --epochs the epochs of all stages together, or " if self.loop.passes.shape is not None else ""
        warn(
            "the script trains on after the loop that the node took for its whole training, so the run's model lacks "
            f"these steps. To train them, {option}call all stages from one loop, and start the nodes with --fresh"
        )
        self.loop.host.header.add_remark("the script made further steps, which the run's model lacks")

    # The length

    def _read_loops(self, *, is_due: bool) -> None:
        """Read the script's running loops, and make their end the run's target."""
        loop, this = self.loop, self.loop.passes.current
        begins_pass, self._last_pass = this is not self._last_pass, this
        if begins_pass and self.pass_is_elsewhere:
            self._training_readings.append(self._latest_reading)
        if self.has_left_loop:
            return
        passes = loop.passes.trained - self._pass_read[0]
        # The end may show only in the second pass of this start, however many epochs a restart has left before.
        is_second = passes == 1 and self._pass_read[0] == self._first_pass_read
        is_reading_due = not self._pass_read[0] or is_second or passes >= loop.passes.trained // 2
        reads_pass = begins_pass and (is_reading_due or self._changed_shape() is not None)
        if self._loops is not None and not (self._loops.searches or is_due or reads_pass):
            return
        stack = Stack()
        if self._loops is None:
            self._loops, reads_pass = self._begin_loops(stack), this is not None
        if not stack.loops:
            return
        if (counter := self._loops.read_step(stack, self._position.steps)) is not None:
            self._follow(counter, self._loops)
        if reads_pass and this is not None and this.shape is not None and not this.shape.endless:
            self._read_pass(stack, self._loops, this.shape.size, this.shape.length)
        self._propose_target()

    def _begin_loops(self, stack: Stack) -> LoopLength:
        loops = LoopLength(stack, self._reading)
        self._net = SafetyNet(self.loop.way, stack) if stack.loops else None
        TRAINING_LOOPS.update([loops.outermost] if loops.outermost else [])
        self._whole_training, self._pass_read = loops.whole_training, (0, 0.0)
        # Until a counter shows where the script has resumed, its own checkpoint is taken to be where it was saved.
        restored = self.loop.restored
        if self._may_have_resumed and restored.by_script and not loops.has_pass_in_each_round:
            saved = next(iter(restored.saved_progress or ()), 0) or self.loop.steps.of_others(self.loop.run())
            self._position.move_to(self._position.steps + self.loop.steps.steps_at(saved), self.cadence.ahead)
        return loops

    def _follow(self, counter: Counter, loops: LoopLength) -> None:
        """Take the script's length from its counter of steps, and at first also the step at which it has resumed."""
        loop = self.loop
        if self._counter is None:
            log_decision(f"the script ends by its counter {counter.variable}", counter)
            self.has_counter = True
            loop.steps.fix_batch_size()
            if not loops.has_pass_in_each_round:
                self.counts_steps = True
                loop.set_step_unit(StepUnit.REFERENCE_BATCH)
            if self._may_have_resumed and not self._has_left_epochs:
                self._place_by(counter, loops)
        self._counter, self._may_have_resumed = counter, False
        if loops.whole_training is not None:
            self._length = self._position.steps + counter.steps_left

    def _place_by(self, counter: Counter, loops: LoopLength) -> None:
        loop, position = self.loop, self._position
        saved_samples, saved_target = loop.restored.saved_progress or (0, 0)
        made = loops.steps_read
        evidence = CounterEvidence(
            first_step=counter.shown + position.steps - made,
            loop_lengths=(made + counter.steps_left,),
            run_length=loop.steps.for_counter(loop.run()).length,
            saved_step=loop.steps.steps_at(saved_samples),
            saved_length=loop.steps.steps_at(saved_target),
        )
        start = decide_start(evidence)
        log_decision(f"the loop begins at step {start.position}, because {start.reason.value}", evidence)
        if start.position or position.steps != made:
            position.move_to(start.position + made, self.cadence.ahead)
        if start.position and (untrained := self.resume_at_step(start.position)):
            warn(
                f"the script's own checkpoint is {untrained} steps ahead of the run's model, so these steps are not "
                "trained. To train them, start the script without its own checkpoint"
            )

    def _read_pass(self, stack: Stack, loops: LoopLength, size: int, length: int) -> None:
        loop, began = self.loop, self._position.pass_began
        earlier, earlier_began = self._pass_read
        self._pass_read = loop.passes.trained, began
        if not earlier:
            self._first_pass_read = loop.passes.trained
        left = loops.read_pass(stack, loop.passes.trained, length, loop.memory.patience_exits)
        # A script may leave each pass early. Its own checkpoint shows how long its loop was before a restart.
        each = (began - earlier_began) / (loop.passes.trained - earlier) if earlier else size / loop.steps.scale
        if left is None and not earlier and (saved := loop.restored.saved_progress):
            guess = loops.guess_passes(stack)
            left = guess if guess is not None and round(began + (guess + 1) * each) == saved[1] else None
        is_known = left is not None and loops.whole_training is not None
        self._end_of_epochs = round(began + ((left or 0) + 1) * each) if is_known else 0

    def _propose_target(self) -> None:
        """Make the end of the script's loops the run's target, unless an option gives one."""
        loop, steps, position = self.loop, self.loop.steps, self._position
        targets = [self._end_of_epochs] if self._end_of_epochs else []
        # A loop over epochs whose number is not plain may end before the counter does.
        if self._length and self._loops and (targets or not self._loops.depth or self._loops.is_endless):
            by_epochs = self._end_of_epochs * steps.scale
            may_end_by_counter = not targets or steps.samples_at(self._length, max(1.0, steps.ratio)) <= by_epochs
            if may_end_by_counter and (steps.unit is StepUnit.LOCAL_BATCH or not steps.length):
                loop.set_step_unit(StepUnit.REFERENCE_BATCH, self._length)
            targets.append(self._samples_at_length(position.samples - self.cadence.ahead))
        earlier, self.inferred_target = self.inferred_target, min(targets, default=0)
        if not loop.host.target_steps and (self.inferred_target or earlier):
            self._set_target(self.inferred_target, "the script's loop")

    def _samples_at_length(self, samples: float) -> int:
        """Return the position at the counter's end, given the present one."""
        steps, made = self.loop.steps, self._position.steps
        if (shape := self._changed_shape()) is not None:
            epoch_steps = math.ceil(shape.length / (steps.passes.step_batches or 1))
            return round(samples + (self._length - made) * shape.size / epoch_steps / steps.scale)
        # An epoch has fewer steps than usual if the script carries its last micro-batches into the next one.
        if abs(samples - steps.samples_at(made)) > 2 * steps.samples_at(1) and self.loop.passes.trained > 1:
            return round(samples * self._length / made)
        return steps.samples_at(self._length)

    def _changed_shape(self) -> EpochShape | None:
        """Return the shape of the present pass if that has more or fewer batches than the first."""
        passes = self.loop.passes
        first, present = passes.shape, passes.current and passes.current.shape
        return present if first and present and present.length != first.length else None

    def _end_of_pass(self, this: Pass) -> float:
        """Return the script's position at the end of a whole pass."""
        assert this.shape is not None, "a stream has no epochs"
        cadence = self.cadence
        is_current = isinstance(cadence, BatchCadence) and (cadence.current is None or cadence.current.inner is this)
        began = self._position.pass_began if is_current else self._position.samples
        return began + this.shape.size / self.loop.steps.scale

    # The end

    def has_rounds_left(self) -> bool:
        return self._position.samples + self.loop.steps.samples_at(1) < self.inferred_target

    def has_read_its_stream(self) -> bool:
        this = self.loop.passes.current
        is_only_pass = self._has_one_pass and this is not None and this.shape is None and this.exhausted
        # The end of that stream ends the training on one machine, too, however far off the counter's limit is.
        return (is_only_pass and 0 < self.inferred_target == self.loop.run().target) or super().has_read_its_stream()

    def reads_stream_again(self) -> bool:
        is_limited = self._has_one_pass and self._length > 0 and not self.loop.run().ended
        return is_limited and self._lacks_only_extra_samples()

    @property
    def _has_one_pass(self) -> bool:
        return self._loops is not None and self._loops.depth == 0

    @property
    def last_pass_has_ended(self) -> bool:
        this, run = self.loop.passes.current, self.loop.run()
        if this is None or not this.exhausted:
            return False
        return 0 < run.target <= self._position.samples or self.loop.epoch_ends.may_finish()

    def loop_ended(self) -> None:
        super().loop_ended()
        self._vote.loop_ended()
        self.cadence.node_finished()
        loop = self.loop
        # No start of this script has further steps, so the run is complete unless a node with larger steps goes on.
        if loop.steps.scale < 1 and 0 < self._length <= self._position.steps + 1 and not loop.run().ended:
            loop.host.vote_to_end()
        # A library has ways to end its training that its loop does not show. Its own end then finishes the run.
        if self._loops and self._loops.is_in_library and self.has_rounds_left() and not loop.run().ended:
            self.inferred_target = 0
            if not loop.host.target_steps:
                self._set_target(0, "the script's loop")

    def holds_back(self, file: str, line: int) -> bool:
        """Answer `hooks.holds`."""
        loop = self.loop
        if loop.memory.is_watching and self.in_trainer():
            is_at_own_end = 0 < self.inferred_target <= self._position.samples
            if not is_at_own_end and loop.memory.forbids_exit(file, line, is_level=self.is_where_scripts_left()):
                return True
        if not self.in_trainer():
            return False
        holds = self._vote.holds(file, line, SCRIPT.exit_cause)
        if self._net is not None and not (holds or 0 < loop.run().target <= self._position.samples):
            self._net.leaves(file, line, SCRIPT.exit_cause)
        return holds

    def raises(self, key: str, error: BaseException | None) -> None:
        """Answer `hooks.caught`."""
        if self._net is not None and self.in_trainer():
            self._net.raises(key, error)

    def is_where_scripts_left(self) -> bool:
        loop = self.loop
        return self._was_left and self.scheduler.behind(self._position.samples) <= FAR_SPREADS * spread_of(loop.nodes())

    def stops(self, file: str, line: int) -> bool:
        """Answer `hooks.stops`. A test within a step asks each time, so the usual answer takes no further call."""
        return bool(self.loop.host.view.ended_by_votes) and self.in_trainer() and self._vote.stops(file, line)

    def left(self, key: str) -> None:
        """Finish when the script's training loop ends, so that the script evaluates and saves the run's model.

        A loop that has run to its end before the run's target is evidently not the whole training. And if the node
        leaves, finishing would end the script, which may have left its loop to save a checkpoint of its own.
        """
        loop = self.loop
        if not self.in_trainer() or loop.is_leaving:
            return
        if (leaving := SCRIPT.recorded.get(key)) is not None:
            leaving.loop_ended()
        run, is_last = loop.run(), key == self._whole_training
        is_done = run.ended or self.last_pass_has_ended or self.has_read_its_stream()
        if is_last and (is_done or not run.target or self.has_rounds_left() or run.target == self.inferred_target):
            self.finish(FinishReason.LOOP_LEFT)
        if is_last and loop.steps.detached:
            self.has_left_loop = True
        is_outermost = self._loops is not None and key == self._loops.outermost
        if is_outermost:
            # The frame that it holds would keep the script's files open, with their last lines unwritten.
            if self._rounds is not None:
                self._rounds.loop_ended()
            if ITERATIONS.is_on:
                ITERATIONS.pause()
            if loop.steps.detached and not self._has_loader:
                loop.no_ops.skip_next(catching_up=False)
            if not is_last:  # the next stage has loops of its own
                self._loops, self._counter, self._may_have_resumed = None, None, False
        if loop.memory.is_watching and (outer := loop.memory.outer_loop) is not None and outer.key == key:
            loop.memory.loop_ended(is_last=is_last)
        if is_outermost:
            self._on_loop_end(self._position.steps)

    def is_in_loop(self) -> bool:
        """Return whether the script is inside this training's loop, and so may make further steps of it."""
        if self._loops is None or self.has_left_loop:
            return not self._position.steps
        if self._loops.outermost is None:  # no source shows a loop
            return not self.loop.steps.detached
        return any(loop.key == self._loops.outermost for loop in Stack().loops)

    # Leaving trained epochs and steps

    def before_first_batch(self, this: Pass, *, at_join: bool = False) -> None:
        loop = self.loop
        if self.in_trainer():
            self._latest_reading = self._reading if at_join else place_of_reading()
            known = self._training_readings
            self.pass_is_elsewhere = bool(known) and self._latest_reading not in known
            ITERATIONS.only_looks = this.is_elsewhere = self.pass_is_elsewhere
        if self._leaving is not None and self.in_trainer():
            reading = self._latest_reading
            if self._rounds is None or not self._rounds.is_over_steps(reading):
                self._leaving.first_batch(this, at_join=at_join, is_elsewhere=self.pass_is_elsewhere)
            if self._rounds is not None and not self.pass_is_elsewhere:
                self._rounds.begin(this, reading, at_join=at_join)
        has_begun = self._position.steps or self._has_left_epochs
        if this.after_end and this.shape is not None and not (has_begun or loop.is_leaving):
            # In a finished run, no step reports the replay.
            loop.check.restart.replays(
                range(this.epoch, loop.run().progress // this.shape.size), 0, has_past=loop.memory.has_past
            )

    def pass_ended(self) -> None:
        if self._leaving is not None and self.in_trainer():
            self._leaving.pass_ended()
            if self._rounds is not None:
                self._rounds.pass_ended()

    def _has_had_all_batches(self) -> bool:
        this = self.cadence.current if isinstance(self.cadence, BatchCadence) else None
        return this is not None and this.handed == this.length

    def _left_epoch(self) -> None:
        """Note that the script's variables and steps are those of an epoch's end."""
        assert isinstance(self.cadence, BatchCadence), "only a loader has epochs"
        self._has_left_epochs = True
        self.cadence.left_epoch()

    def _left_rounds(self) -> None:
        """Note that the script's position is that of a recorded round, whatever its counter has begun with."""
        self._has_left_epochs, self._may_have_resumed = True, False

"""Choose the counters of a script that follow the run, move them after each step, and end the training with them.

The *main counter* is the one that ends the training, or one that `--counter` names. Its value gives the script's
*position*: the steps that one machine would have made by then. When the main counter takes its first value after an
optimizer step, rank 0 decides by how many steps to jump. The other counters that follow make the same jump at their
next value.

A late node *catches up* with no-op steps, which change nothing, until its counters show the run's step. Before the
script's last step, the nodes agree on the run's model, and that step is a no-op step too. So the script saves the run's
model, whether it saves before or after its last step.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from types import FrameType

from adpsgd_node.auto.counters import hooks
from adpsgd_node.auto.counters.advice import Advice
from adpsgd_node.auto.counters.carried import Carried
from adpsgd_node.auto.counters.counter import Counter
from adpsgd_node.auto.counters.early_resume import keep_loaded_settings
from adpsgd_node.auto.counters.epochs import EpochLoop, Reading
from adpsgd_node.auto.counters.leaving import EpochLeaving
from adpsgd_node.auto.counters.pacing_index import PacingIndex
from adpsgd_node.auto.counters.site import SCRIPT, SITES, TRAINING_LOOPS, Site
from adpsgd_node.auto.counters.stack import Stack, waits_in
from adpsgd_node.auto.counters.stop_vote import StopVote
from adpsgd_node.auto.micro_batches.dividing import Dividing
from adpsgd_node.auto.micro_batches.window import STEP
from adpsgd_node.config import auto_options
from adpsgd_node.core.loop.counter import FAR, choose_jump
from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.core.loop.passes import Pass
from adpsgd_node.core.loop.start import CounterEvidence, decide_start
from adpsgd_node.core.loop.steps import Meaning
from adpsgd_node.source.frames import Running
from adpsgd_node.source.stages import trains_again
from adpsgd_node.source.syntax import last_name, shown_place
from adpsgd_node.trainer.drivers.epochs import EpochDriver
from adpsgd_node.trainer.loop import BEGINNING, Loop
from adpsgd_node.trainer.reporting.warning import log_decision

PROBATION = 6
"""Steps within which a counter must prove to grow with the optimizer, while a late node makes no-op steps."""
STEPS_BEYOND = 10
"""No-op steps after the run's end, after which a loop without an end of its own is ended."""
READ_EVERY = 16
"""Steps between two updates of the target and the warnings, in a loop over epochs. It is a power of two."""
SETTLED_STEP = 20
"""Step by which a node has usually heard the batch and length of the script that began the run."""
MAX_AHEAD = 2
"""Divided steps by which counters that cannot repeat a value may get ahead of the run, beyond their stride."""

_FINISH, _NO_OP, _STUCK, _FLAGS = 1, 2, 4, 8
"""A decision is one number, so that rank 0 can pass it on: the steps of the jump times `_FLAGS`, plus these flags."""


class CounterDriver(EpochDriver):
    """Drives an unchanged plain loop, by what its source and its counters show. Rewritten code calls it by `hooks`."""

    skips_steps_after_end = True

    def __init__(self, loop: Loop, reading: Reading, pause: Callable[[str], None], optimizers: int = 1) -> None:
        """Follow the steps of `loop`.

        reading: where the script takes batches from its loader; see `EpochLoop`.
        pause: keeps the script from counting as stalled until its next step.
        optimizers: the number of the script's optimizers.
        """
        super().__init__(loop)
        self._dividing = Dividing(loop, optimizers)
        self._pause = pause
        self._epochs, self._advice = (
            EpochLoop(loop.passes, reading, next(reversed(loop.restored.saved_progress), 0)),
            Advice(loop),
        )
        self._carried = Carried(self._advice)
        self._vote = StopVote(loop, self._epochs)
        self._trainer = os.getpid(), threading.get_ident()
        self._main: Counter | None = None
        self._counters: dict[Site, Counter] = {}
        """The counters that follow the run, the main counter included."""
        self._index: PacingIndex | None = None
        """The index of the batches, if `--counter` names it, and it follows the run apart from these counters."""
        self._in_step: list[Site] = []
        """All sites that have proven to grow with the optimizer."""
        self._between_passes: set[Site] = set()
        """The sites outside the loop over the loader, such as `epoch += 1`."""
        self._steps = self._unproven = 0
        """`_steps`: the script's steps so far. `_unproven`: how many of them count toward `PROBATION`."""
        self._position = self._jumped = 0
        """The script's position after its last step, and the sum of all jumps."""
        self._anchor = (0, 0)
        """A position, and the main counter's value during the step that has led to that position."""
        self._lap_began = 0
        """The position before the first step of the main counter's lap."""
        self._length = 0
        """The position at the end of the script's training; 0 if it is not plain."""
        self._decided = self._read_at = 0
        """The step after which the last jump was decided, and the step at which the tests are to be read again."""
        self._chosen_at = 0
        """The step after which the main counter was chosen."""
        self._expects_main = self._is_endless = self._calls_tests = False
        """`_calls_tests`: whether the loop calls functions that may test a counter."""
        self._final_loop = ""
        """The key of the loop that ends at `_length`."""
        self._left_at: int | None = None
        """The script's steps when it left the loop that was taken for its whole training; None before."""
        self._ended_at = 0
        """The position at which the node has finished, if that was the inferred end of the training; else 0."""
        self._leaving: EpochLeaving | None = None
        self._has_left_epochs = self._begins_with_epoch = False
        """`_begins_with_epoch`: whether the counters are right at the start of a pass, even before they follow."""
        self._waits_until = 0
        """The step from which such a script trains, even without a main counter."""
        if auto_options().replay_epochs:
            loop.check.restart.plan(range(0), "--replay-epochs is given")
        elif loop.host.script_folder:
            self._leaving = EpochLeaving(loop, lambda: self._position, self._left_epoch)
        SCRIPT.driver, SCRIPT.epoch_loop = self, ""
        if self._waits_for_main(expected=True) and not loop.passes.sizes:
            loop.skip_step(catching_up=True)

    def after_step(self) -> None:
        """Measure the sites after an optimizer step, and update what follows from the script's loops."""
        self._steps += 1
        if self.loop.steps.detached and self._is_after_inferred_end():
            self._advice.trains_after_end()
        active, SCRIPT.sites = SCRIPT.sites, []
        measured = [site for site in active if site.stepped(self._steps, STEP.left_out)]
        if STEP.windows or self._dividing.is_watching:
            self._dividing.stepped()
        this = self.loop.passes.current
        if this is not None and this.exhausted and self._leaving is not None:  # a wrapper has read ahead
            self._leaving.pass_ended()

        # In a plain loop over epochs, most steps bring nothing new, and must cost next to nothing.
        is_early = self._steps <= READ_EVERY or self._unproven < PROBATION
        is_in_known_pass = this is not None and this is self._epochs.last_pass
        is_routine = is_in_known_pass and not measured and not is_early
        if self._main is None and is_routine and self._steps % READ_EVERY != 0:
            self._position += 1
            return

        self._in_step += [site for site in measured if site not in self._in_step]
        self._advance(measured)
        # The script's tests may depend on values that change, such as the epoch.
        is_due = self._steps <= PROBATION or self._steps.bit_count() == 1
        counter_is_in_new_pass = self._main is not None and this is not self._epochs.last_pass
        if is_due or counter_is_in_new_pass:
            hooks.reads.clear()
            self._read_at = max(self._read_at, self._steps)
        if measured or self._read_at >= self._steps:
            self._read(Stack(self._carried.uses.scheduling), active if measured else [])

        self._follow_epochs()
        self._propose_target()
        if self._main is None:
            self._await_main(active)
        # A second counter may begin to follow a few steps after the main counter.
        observed_steps = self._unproven if self._main is None else self._steps
        self._advice.after_step(may_be_early=observed_steps < PROBATION)

    def _follow_epochs(self) -> None:
        """Update the loop over epochs after a step."""
        main = self._main
        # `for epoch in ...: for step in range(n):`. Each node makes the last step of the inner loop.
        if main is not None and main.restarts and main.ends:
            self._note_visit(main, main.is_visited_by_all or not main.steps_left(main.ends[0]))
        index = main.site if main is not None and self._counts_batches(main) else None
        self._epochs.after_step(index, has_counter=main is not None)
        # `for index in range(n): next(batches)` has used up this node's part of the epoch.
        if self._epochs.ends_rounds and self.loop.pass_is_prolonged and not self.loop.run().ended:
            self._epochs.end_round()

    def _await_main(self, active: list[Site]) -> None:
        """Count a step without a main counter. A late node makes no-op steps as long as one may still turn up.

        active: the sites that have counted since the step before.
        """
        # A script may only look at its loader, and then slice its data by hand. No pass would ever end its wait.
        is_in_skipped_pass = self.loop.step_was_of_pass and self.loop.steps.skipping(self.loop.run())
        if self._unproven < PROBATION and not is_in_skipped_pass:
            self._unproven += 1
        # In a loop over a loader, two steps show whether anything counts them. With little data, further no-op steps
        # would use up whole epochs.
        is_known = self._steps > 1 and self._epochs.depth is not None and not self._begins_with_epoch
        has_no_counter = is_known and not any(map(self._may_become_main, active))
        if self._waits_for_main(expected=self._expects_main and not has_no_counter):
            self.loop.skip_step(catching_up=True)

    def _may_become_main(self, site: Site) -> bool:
        """Return False for an index that paces the optimizer, and for what counts the epochs."""
        if not site.is_loop:
            return site not in self._between_passes
        is_pacing_index = site.key in self._carried.uses.pacing
        return not is_pacing_index and (site.reads_data or site.named)

    def _read(self, stack: Stack, active: list[Site]) -> None:
        """Read the running loops. active: the sites that have counted in this step, if one may begin to follow."""
        if self._steps == 1:
            self._epochs.begin(stack)
            self._advice.begin(stack, self._epochs.depth)
            TRAINING_LOOPS.update(loop.key for loop in stack.loops[:1])
            self.ends_range_with_pass = self._epochs.end_range_with_pass(self.loop.took_last_batch)
            if self._epochs.depth:
                keep_loaded_settings(self.loop, stack.epoch_loop(self._epochs.depth).site)
            if (depth := self._epochs.depth) is not None:
                self._between_passes = {site for site in SITES.values() if not stack.may_be_inside(site, depth)}
            self._expects_main = self._expects_main if self._has_left_epochs else self._may_have_main(stack)
        if not self.loop.steps.detached:
            self._carried.read(stack, list(self._counters.values()), self._epochs.depth)
            for site in (counts := list(self._counts_of_schedule(stack))):
                site.named = self._expects_main = True
                self._begins_with_epoch |= all(count.is_loop for count in counts)
        for counter in self._counters.values():
            counter.read(stack)
        if active and not self.loop.steps.detached:
            before = list(self._counters)
            self._choose(stack, [site for site in self._in_step if site in active])
            if before != list(self._counters):
                self._carried.read(stack, list(self._counters.values()), self._epochs.depth)
        self._measure_length(stack)
        if self._index is not None:
            self._index.counter.read(stack)
        self._advice.read(stack, self._in_step, self._following(), self._carried.uses)

    def pass_ended(self) -> None:
        if self._leaving is not None and self._in_trainer():
            self._leaving.pass_ended()
        self._advice.ask_for_epochs()

    def describe_loop(self, place: str) -> str:
        if not self._epochs.place:
            return super().describe_loop(place)
        has_epochs = bool(self._epochs.depth or self._epochs.epochs)
        loop = f"over {'epochs' if has_epochs else 'steps'}, at {self._epochs.place}"
        names = " and ".join(f"{site.variable} ({shown_place(site.file, site.line)})" for site in self._following())
        return f"{loop}; the run's step is shown by the script's counter {names}" if names else loop

    def _following(self) -> list[Site]:
        return [*self._counters, *([self._index.site] if self._index else [])]

    def release(self) -> None:
        self._dividing.close()
        self._carried.close(self._counters.values())
        for site in SITES.values():
            site.follows, site.has_batch = False, None
        SCRIPT.driver = None

    def jumps_to_epoch(self) -> bool:
        # If the run is just short of an epoch's end, a jump would spend a whole round on the rest of that epoch.
        return self.counts_steps and not self._epochs.has_round_for_each_pass()

    def explains_rate(self) -> bool:
        return self._advice.explains_rate()

    def knows_counter(self) -> bool:
        return self._advice.knows_counter

    def has_rounds_left(self) -> bool:
        return self._epochs.has_rounds_left()

    def has_read_its_stream(self) -> bool:
        this = self.loop.passes.current
        is_only_pass = self._epochs.depth == 0 and this is not None and this.shape is None and this.exhausted
        # The end of that stream ends the training on one machine, too, however far off the counter's limit is.
        return (is_only_pass and 0 < self.inferred_target == self.loop.run().target) or super().has_read_its_stream()

    def reads_stream_again(self) -> bool:
        is_limited = self._epochs.depth == 0 and self._length > 0 and not self.loop.run().ended
        return is_limited and self._lacks_only_extra_samples()

    def loop_ended(self) -> None:
        super().loop_ended()
        self._vote.loop_ended()
        self._dividing.close()
        self._carried.close(self._counters.values())
        if self.inferred_target == self.loop.run().target:
            self._ended_at = self._length

    def _is_after_inferred_end(self) -> bool:
        """Return whether the step that has just ended shows that the node has finished too early."""
        loop, target = self.loop, self.inferred_target
        if self._left_at is not None:  # a single step may only use up the gradients that the loop has accumulated
            return bool(loop.passes.last_step) or self._steps > self._left_at + 1
        if self._main is not None:
            return 0 < self._ended_at < self._length
        return 0 < target == loop.run().target and loop.passes.trained > self._epochs.rounds

    def holds_back(self, file: str, line: int) -> bool:
        """Answer `hooks.holds`."""
        loop = self.loop
        if loop.memory.is_watching and self._in_trainer() and loop.memory.forbids_exit(file, line):
            return True
        return self._in_trainer() and self._vote.holds(file, line, SCRIPT.exit_cause)

    def stops(self, file: str, line: int) -> bool:
        """Answer `hooks.stops`. A test within a step asks each time, so the usual answer takes no further call."""
        return bool(self.loop.host.view.ended_by_votes) and self._in_trainer() and self._vote.stops(file, line)

    def counted(self) -> tuple[int, frozenset[str]]:
        names = frozenset(last_name(site.variable) for site in self._counters)
        return self._position if self._main else 0, names

    def left(self, key: str) -> None:
        """Finish when the script's training loop ends, so that the script evaluates and saves the run's model.

        A loop that has run to its end before the run's target is evidently not the whole training. And if the node
        leaves, finishing would end the script, which may have left its loop to save a checkpoint of its own.
        """
        loop, epochs = self.loop, self._epochs
        if not self._in_trainer() or loop.is_leaving:
            return
        if self._leaving is not None and key == SCRIPT.epoch_loop:
            self._leaving.loop_ended()
        run, is_last = loop.run(), key == epochs.whole_training
        is_done = run.ended or self.last_pass_has_ended or self.has_read_its_stream()
        if is_last and (is_done or not run.target or epochs.has_rounds_left()):
            self.finish(FinishReason.LOOP_LEFT)
        if loop.steps.detached and key in epochs.around_step:
            self._dividing.close()
        if (is_last or key == self._final_loop) and loop.steps.detached and self._left_at is None:
            self._left_at = self._steps
            self.has_left_loop = True
        if loop.memory.is_watching and (outer := loop.memory.outer_loop) is not None and outer.key == key:
            loop.memory.loop_ended(is_last=is_last)

    # Leaving trained epochs

    def before_first_batch(self, this: Pass, *, at_join: bool = False) -> None:
        loop = self.loop
        if self._leaving is not None and self._in_trainer():
            self._leaving.first_batch(this, at_join=at_join)
        if this.after_end and this.shape is not None and not (self._steps or self._has_left_epochs or loop.is_leaving):
            # In a finished run, no step reports the replay.
            loop.check.restart.replays(range(this.epoch, loop.run().progress // this.shape.size), 0)
        if self._main is None and not loop.steps.made and not loop.passes.is_skipped(this, loop.run()):
            # A pass has batches to spare for only as many no-op steps as the run has made in its epoch.
            spare = loop.counter_step().done - loop.steps.steps_at(this.epoch * loop.epoch_samples)
            self._waits_until = self._steps + spare
            if self._begins_with_epoch and self._waits_for_main(expected=self._expects_main):
                loop.skip_step(catching_up=True)

    def iteration_began(self) -> None:
        if self._leaving is not None and self._in_trainer():
            self._leaving.iteration_began()

    def caught(self) -> tuple[type[BaseException], ...]:
        return self._leaving.caught() if self._leaving is not None and self._in_trainer() else ()

    def handle(self, error: BaseException | None) -> None:
        assert self._leaving is not None, "see `caught`"
        self._leaving.handle(error)

    def _left_epoch(self, position: int, has_counter: bool) -> None:
        """Note that the script's variables are those of an epoch's end, at which it had this position."""
        self._position, self._expects_main = position, has_counter
        self._has_left_epochs = self._begins_with_epoch = True
        while SCRIPT.sites:
            SCRIPT.sites.pop().left_epoch()

    # Choosing the counters

    def _may_have_main(self, stack: Stack) -> bool:
        """Return whether the loop may have a main counter. A plain loop over the epochs of a loader has none."""
        depth = self._epochs.depth
        increments = (site for site in SITES.values() if not site.is_loop)
        names = {last_name(site.variable) for site in increments if depth is None or stack.may_be_inside(site, depth)}
        limited = (last_name(one) for loop in stack.loops for way_out in loop.exits for one in way_out.variables)
        is_named = any(site.named for site in SITES.values())
        return bool(stack.loops) and (depth is None or is_named or not names.isdisjoint(limited))

    def _counts_of_schedule(self, stack: Stack) -> Iterator[Site]:
        """Yield the counts from which a loop over epochs computes its learning rate. They follow without `--counter`.

        A count inside a scheduler's class is left to `trainer/rate/foreign.py`.
        """
        uses = self._carried.uses
        for use in uses.variables if self._epochs.depth is not None and not uses.pacing else ():
            site, is_in_loop = SITES.get(use.key), any(loop.running.has(use.file, use.line) for loop in stack.loops)
            if use.feeds_rate and use.is_count and is_in_loop and site is not None and site.variable == use.variable:
                yield site

    def _waits_for_main(self, *, expected: bool) -> bool:
        """Return whether the next step must be a no-op, because the script's counter may be far behind the run."""
        loop = self.loop
        may_wait = expected and not loop.steps.made and self._unproven < PROBATION
        if self._begins_with_epoch:
            return may_wait and self._steps < self._waits_until
        has_resumed_here = loop.restored.is_at_save and loop.restored.by_script
        return may_wait and not has_resumed_here and (loop.has_donor or loop.run().progress > 0)

    def _choose(self, stack: Stack, sites: list[Site]) -> None:
        """Choose a main counter among the sites that grow with the optimizer, and the counters that move with it."""
        steps = self.loop.steps
        if not stack.loops or (steps.passes.sizes and not self.loop.step_was_of_pass):
            return
        found = [self._counters.get(site) or Counter(site, stack, self._jumped) for site in sites]
        for index in [one for one in found if one.site.key in self._carried.uses.pacing and self._counts_batches(one)]:
            found.remove(index)
            if index.site.named and self._index is None:
                self._index = PacingIndex(index, self.loop)
                self._advice.announce([index.site])
        if self._main not in found:
            ranked = [(rank, counter) for counter in found if (rank := self._rank(counter, stack)) is not None]
            if not ranked:
                return
            self._make_main(min(ranked, key=lambda each: each[0])[1], stack)
        main = self._main
        assert main is not None, "it was found or chosen"
        used = {use.key for use in self._carried.uses.variables if use.is_count}
        for counter in sorted(found, key=lambda one: one is not main):
            site = counter.site
            may_move = (counter.is_tested or site.key in used) and (main.restarts or not counter.restarts)
            if counter is main or site.named or (may_move and (not site.is_loop or stack.own_loop(site))):
                self._follow(counter)
        self._advice.announce(list(self._counters))

    def _rank(self, counter: Counter, stack: Stack) -> tuple[int, int] | None:
        """Return a key that is least for the best main counter; None for a counter that cannot be it."""
        site, has_loader = counter.site, bool(self.loop.passes.sizes)
        loop = stack.own_loop(site)
        # A limit on the index of each epoch's batches, or a range beside them, says nothing of the training's length.
        is_of_epoch = counter.restarts and has_loader and (site.reads_data or self._epochs.depth is not None)
        if counter.ends and not is_of_epoch:
            return int(counter.restarts), counter.steps_left(counter.ends[0])
        is_unlimited = any(stack.exits_of(site)) or (loop is not None and loop.is_endless)
        is_only_clock = not has_loader and counter.is_tested and stack.loops[0].is_endless
        may_be_main = site.named or ((is_unlimited or is_only_clock) and not counter.restarts)
        # Only as the main counter does the index of the batches reach its last value in each epoch.
        return (2, -1 if self._counts_batches(counter) else int(counter.restarts)) if may_be_main else None

    def _make_main(self, counter: Counter, stack: Stack) -> None:
        """Make a counter the main counter, in place of all counters of an earlier loop."""
        loop, site = self.loop, counter.site
        is_first, self._main, self._chosen_at = self._main is None, counter, self._steps
        hooks.reads.clear()
        for earlier in self._counters:
            earlier.follows = False
        self._counters.clear()
        loop.count_by_steps()
        self._epochs.note_main(site)
        if self._epochs.depth is None:
            self.counts_steps = True
            loop.set_meaning(Meaning.LIKELY_REFERENCE, has_epoch_limit=False)
        self._is_endless = stack.loops[0].is_endless or not self._epochs.depth
        self._lap_began = self._position - min(self._position, _steps_in_lap(site))
        if self._counts_batches(counter):
            loop.set_meaning(Meaning.OWN)
            self._place_in_epoch(counter)
        elif is_first and not self._has_left_epochs and (resumed := self._resumed_at(counter, stack)):
            self._position, self._lap_began = self._position + resumed, self._lap_began + resumed
            self._advice.resumed(self.resume_at_step(resumed))
        self._anchor = self._position, site.whole_value

    def _resumed_at(self, counter: Counter, stack: Stack) -> int:
        """Return the position at which the script has begun, which is not 0 if it has loaded its own checkpoint."""
        saved_samples, saved_target = self.loop.restored.saved_progress or (0, 0)
        evidence = CounterEvidence(
            first_step=self._first_step_of(counter, stack),
            loop_lengths=tuple(self._position + counter.steps_left(end) for end in counter.ends if end.is_final),
            run_length=self.loop.counter_step().length,
            saved_step=self.loop.steps.steps_at(saved_samples),
            saved_length=self.loop.steps.steps_at(saved_target),
        )
        start = decide_start(evidence)
        log_decision(f"the loop begins at step {start.position}, because {start.reason.value}", evidence)
        return start.position

    def _first_step_of(self, counter: Counter, stack: Stack) -> int:
        """Return the steps that the first value of a counter stands for."""
        site = counter.site
        if not counter.restarts:
            # `step += 1` shows its first value only after the increment.
            initial = site.first if site.is_loop else site.first - site.increment
            return initial // counter.growth
        # `for epoch in range(first, epochs): for step in range(n):`. A new loop may count from 1.
        outer = stack.loops[0].site
        if outer is None or outer.first <= 1 or not counter.ends:
            return 0
        steps_in_round = self._position - self._lap_began + counter.steps_left(counter.ends[0])
        return outer.first * steps_in_round

    def _follow(self, counter: Counter) -> None:
        self._counters[counter.site], counter.site.follows = counter, True
        self._dividing.note_counters()

    def read_called(self, frame: FrameType) -> None:
        """Evaluate the tests of a function that the script has called, for each counter that grows in step."""
        self._calls_tests = True
        if self._main is None or not self._in_trainer() or (running := Running.of(frame)) is None:
            return
        scheduling = self._carried.uses.scheduling
        for counter in self._counters.values():
            counter.read_called(running, scheduling)
        for site in self._in_step:  # a second counter that only such a function tests, as `save_if_due(step)` does
            if (
                site not in self._counters
                and not site.is_loop
                and site.laps == 1
                and waits_in(running, site, scheduling)
            ):
                counter = Counter(site, Stack(scheduling), 0)
                if not counter.restarts:
                    counter.read_called(running, scheduling)
                    self._follow(counter)
                    self._advice.announce(list(self._counters))

    # The script's position and length

    def _counts_batches(self, counter: Counter) -> bool:
        """Return whether a counter is the index of the batches in each pass over the loader."""
        shape, site = self.loop.passes.shape, counter.site
        return counter.restarts and site.reads_data and shape is not None and not shape.endless

    def _advance(self, measured: list[Site]) -> None:
        """Update the position after a step. measured: the sites whose growth in a step has changed."""
        self._position += 1
        for counter in [one for one in self._counters.values() if one.lap != one.site.laps]:
            counter.lap, counter.jumped, self._read_at = counter.site.laps, self._jumped, self._steps
            if counter is self._main:
                self._lap_began, self._anchor = self._position - 1, (self._position, counter.site.whole_value)
                if self._counts_batches(counter):
                    self._place_in_epoch(counter)
        if (main := self._main) is None or main.site.value is None:
            return
        value = main.site.whole_value
        if main.site in measured or self._decided != self._steps - 1:  # the main counter has changed its pace, or rests
            self._anchor = self._position, value
        # By the value, not by counting steps: a counter also grows if a `GradScaler` skips a step.
        self._position = self._anchor[0] + (value - self._anchor[1]) // main.growth

    def _place_in_epoch(self, counter: Counter) -> None:
        """Derive the position from the epoch of the pass and the index of its batches."""
        steps, site = self.loop.steps, counter.site
        self._lap_began = steps.steps_at(steps.passes.epoch * steps.passes.epoch_samples)
        self._position = self._lap_began + _steps_in_lap(site)
        self._anchor = self._position, site.whole_value

    def _measure_length(self, stack: Stack) -> None:
        """Find the position at which the script's training ends, if its loops make that plain."""
        if (main := self._main) is None or not stack.loops:
            return
        if self._counts_batches(main) and (shape := self.loop.passes.shape) is not None:
            main.site.length = min(main.site.length or shape.length, shape.length)
            main.read(stack)
            return
        outer, length = stack.loops[0].site, 0
        if not main.restarts and (end := next((end for end in main.ends if end.is_final), None)):
            length = self._position + main.steps_left(end)
        elif main.restarts and main.ends and outer is not None and outer.length and len(stack.loops) == 2:
            lap_ends = self._position + main.steps_left(main.ends[0])
            length = lap_ends + (outer.length - outer.counted) * (lap_ends - self._lap_began)
        if length and (self._length or not trains_again(stack.frames)):
            self._length, self._final_loop = length, stack.loops[0].key
        self._is_endless &= not (main.ends or main.restarts)

    def _propose_target(self) -> None:
        """Make the end of the script's loops the run's target, unless an option gives one."""
        loop, epochs = self.loop, self._epochs
        targets = [epochs.epochs * loop.epoch_samples] if epochs.epochs else []
        # A loop over epochs whose number is not plain may end before the counter does.
        if self._length and (targets or not epochs.depth or epochs.is_endless):
            self._state_length(min(targets, default=0))
            targets.append(loop.steps.samples_at(self._length))
        earlier, self.inferred_target = self.inferred_target, min(targets, default=0)
        if not loop.host.target_steps and (self.inferred_target or earlier):
            self._set_target(self.inferred_target, "the script's loop")

    def _state_length(self, by_epochs: int) -> None:
        """Decide from the counter's end what the script's steps mean, unless its loop over epochs ends sooner.

        by_epochs: the samples at the end of that loop; 0 if there is none.
        """
        loop, steps = self.loop, self.loop.steps
        if not by_epochs or steps.samples_at(self._length, max(1.0, steps.ratio)) <= by_epochs:
            if steps.meaning is Meaning.LIKELY_OWN or not steps.length:
                loop.set_meaning(Meaning.LIKELY_REFERENCE, self._length)
            if steps.made == SETTLED_STEP and 0 < by_epochs < loop.steps.samples_at(self._length):
                loop.check.warn(
                    f"the script's {self._length} steps are those of the node that began the run, whose batch is "
                    f"larger, but its loop has only {self._epochs.epochs} epochs here, so this node may stop early. "
                    "Use gradient accumulation to give it the same number of samples in a step"
                )

    # Jumping

    def _in_trainer(self) -> bool:
        return self._trainer == (os.getpid(), threading.get_ident())

    def left_out(self, site: Site) -> int:
        """Return how many values a counter leaves out, which is about to take its next value."""
        if not self._in_trainer():
            return 0
        if self._index is not None and site is self._index.site:
            return self._index.left_out()
        if site.key in self._carried.uses.pacing and site.ticks < site.per_step:
            return 0  # a jump before the last micro-batch would end the step early
        counter = self._counters[site]
        self._note_visit(counter, False)
        begins_lap = counter.lap != site.laps
        # With a loader, the pass decides whether the first step of an epoch is a no-op.
        if counter is self._main and self._decided < self._steps and not (begins_lap and site.reads_data):
            self._decided = self._steps
            self._carry_out(self.loop.decide(self._decide))
        if counter.carries and counter.asked_at < self._steps:
            counter.asked_at = self._steps
            if self._carried.keep_up(counter, 0 if begins_lap else self._jumped - counter.jumped):
                self._read_at = self._steps + 2
        if begins_lap:
            return 0
        steps, counter.jumped = self._jumped - counter.jumped, self._jumped
        value = (site.value or 0) + steps * counter.growth
        skipped = counter.skip(value, STEP.left_out or STEP.to_leave_out) if site.per_micro_batch else 0
        value += skipped * site.increment
        for wait in counter.waits():
            if not wait.is_short(counter.growth) and wait.holds(value):
                self._note_visit(counter, counter.is_visited_by_all or wait.changes_state)
                self._pause("what it does every so many steps")
                if wait.period:
                    self.loop.steps.awaited_at = self.loop.steps.tried
                else:  # the branch may change what the script waits for next
                    self._read_at = self._steps + 2  # which may come after the next step
        return steps * site.per_step + skipped

    def _note_visit(self, counter: Counter, by_all: bool) -> None:
        """Note whether each node stops at the present value of a counter."""
        counter.is_visited_by_all = by_all
        self.loop.steps.is_visited_by_all = any(one.is_visited_by_all for one in self._counters.values())

    def _decide(self) -> int:
        """Return the decision for the next step, on rank 0; see `_FLAGS`."""
        loop, main = self.loop, self._main
        assert main is not None, "the main counter asks"
        run, now, position = loop.run(), loop.counter_step(), self._position
        length = min(filter(None, (now.length, self._length)), default=0)
        is_over = run.ended or loop.steps.detached
        goal, most = now.done, FAR
        if is_over or (loop.pass_is_prolonged and not self._epochs.ends_rounds):
            goal = FAR if main.ends else max(goal, length - 1)
        elif loop.steps.skipping(run):  # each further epoch that is skipped has a step, too
            most = loop.steps.steps_at((loop.passes.epoch + 1) * loop.epoch_samples) - position
        # A lap has no jump before its first step. And the tests in called functions are known only after a whole round.
        if main.lap != main.site.laps or (self._calls_tests and self._chosen_at == self._steps):
            most = 0
        if is_over:
            self._carried.close(self._counters.values())
        elif self._carried.is_outdated:
            most = 0
        # After the end, each rank decides for itself, so a test counts only if all ranks see it.
        called = not loop.steps.detached or loop.rank.count == 1
        courses = [one.course(self._next_value(one), called=called) for one in self._counters.values()]
        # The counters of a smaller batch grow faster than the run's step. None goes back beyond the start of its lap.
        back = min(one.site.counted // one.site.per_step - 1 for one in self._counters.values())
        divided = loop.steps.has_divided
        may_repeat = most and (divided or loop.steps.scale < 1)
        # The other counters make this jump only at their next value, which may come after the next step. So may a
        # statement that sets the learning rate. A long first jump then ends one step early, with a no-op step.
        is_late = not loop.steps.made and (len(courses) > 1 or any(carry.feeds_rate for carry in main.carries))
        # At the very start of an epoch, the pass has no batch to spare for that.
        is_late &= not is_over and most != goal - position > max(1, BEGINNING * length)
        jump = choose_jump(goal - position - is_late, courses, most, back if may_repeat else 0, divided=divided)
        is_stuck = divided and not jump.steps and position - goal > MAX_AHEAD + jump.stride
        self._advice.decided(jump)
        self._carried.decided(jump, self._counters.values(), behind=goal - position, trains=loop.steps.made > 0)
        position += jump.steps
        # A node that has trained alone has the run's model anyway, so it keeps its last step, unless it saves before.
        value = courses[list(self._counters).index(main.site)].value + jump.steps * main.growth
        keeps_step = not loop.stops_alone or (loop.has_trained_alone and not main.awaits_before_step(value))
        finishes = is_over or 0 < length <= position + (not keeps_step)
        lag = max(now.done - position, (jump.steps + 1) * is_late)
        catches_up = not loop.steps.made and lag > max(jump.stride, BEGINNING * length)
        return jump.steps * _FLAGS + _FINISH * finishes + _NO_OP * catches_up + _STUCK * is_stuck

    def _next_value(self, counter: Counter) -> int:
        """Return the value that a counter takes next if there is no further jump."""
        site = counter.site
        ahead = 0 if counter is self._main else site.increment + (self._jumped - counter.jumped) * counter.growth
        return (site.value or 0) + ahead

    def _carry_out(self, decision: int) -> None:
        """Act on the decision of rank 0."""
        loop, (steps, flags) = self.loop, divmod(decision, _FLAGS)
        self._jumped += steps
        self._position += steps
        self.has_counter = True
        if loop.memory.is_watching:
            loop.memory.counter_moved()
        loop.steps.least = loop.steps.samples_at(self._position + (loop.steps.scale >= 1))
        if loop.steps.has_divided:  # the counters then wait for the run, instead of cancelling its extra samples
            is_whole = loop.steps.divisor == 1
            loop.steps.least = min(loop.steps.least, loop.steps.samples_at(loop.counter_step().done + is_whole))
            self._dividing.is_suspended, flags = bool(flags & _STUCK), flags & ~_STUCK
        if flags & _FINISH:
            self.finish(FinishReason.LAST_STEP)
            self._dividing.complete_loop()
            if self._is_endless and self._position >= loop.counter_step().done + STEPS_BEYOND:
                self._advice.ends_loop()
                raise SystemExit(0)
        # Before the first step of a lap, the prolonged pass is still that of the epoch before.
        is_new_lap = self._main is not None and self._main.lap != self._main.site.laps
        if flags or (loop.pass_is_prolonged and not (is_new_lap or self._epochs.ends_rounds)):
            loop.skip_step(catching_up=flags == _NO_OP)

    def prolongs(self) -> bool:
        """Return whether a pass must go on with no-op steps, as the main counter is short of its end."""
        loop, main = self.loop, self._main
        index = self._epochs.numbers_batches
        if index is not None and index.length and loop.passes.trained == index.laps:
            return True  # the script calls `next` for each value of that range
        if main is None or not main.ends or main.site.value is None:
            return False
        if self._epochs.depth is None and not self._counts_batches(main):  # `next(batches)` must not fail
            return loop.run().ended
        if main.lap != main.site.laps:
            return False
        if self._counts_batches(main):
            return main.site.counted < (main.site.length or 0)
        is_short = (main.ends[0].value - main.site.value) * main.growth > 0
        return is_short and not main.restarts and loop.run().ended


def _steps_in_lap(site: Site) -> int:
    """Return the steps that a counter's lap has had, including the step that has just ended."""
    return -(-(site.counted + site.owed) // site.per_step)

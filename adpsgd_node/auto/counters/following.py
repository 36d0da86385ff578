"""Choose the counters of a script that follow the run, move them after each step, and end the training with them.

The *leader* is the counter that ends the training, or one that `--counter` names. Its value gives the script's
*position*: the steps that one machine would have made by then. When the leader takes its first value after an optimizer
step, rank 0 decides by how many steps to jump. The other counters that follow make the same jump at their next value.

A late node *catches up* with no-op steps, which change nothing, until its counters show the run's step. Before the
script's last step, the nodes agree on the run's model, and that step is a no-op step too. So the script saves the run's
model, whether it saves before or after its last step.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from types import FrameType

from adpsgd_node.auto.counters import hooks
from adpsgd_node.auto.counters.advice import Advice
from adpsgd_node.auto.counters.counter import Counter
from adpsgd_node.auto.counters.epochs import EpochLoop, Place
from adpsgd_node.auto.counters.site import INTERVAL, SITES, Site
from adpsgd_node.auto.counters.stack import Stack, waits_in
from adpsgd_node.core.loop.counter import FAR, choose_jump
from adpsgd_node.core.loop.steps import Meaning
from adpsgd_node.source.frames import Running
from adpsgd_node.source.syntax import last_name
from adpsgd_node.trainer.loop import BEGINNING, Loop

PROBATION = 6
"""Steps within which a counter must prove to grow with the optimizer, while a late node makes no-op steps."""
STEPS_BEYOND = 10
"""No-op steps after the run's end, after which a loop without an end of its own is ended."""
LOOK_EVERY = 16
"""Steps between two updates of the target and the warnings, in a loop over epochs. It is a power of two."""
SETTLED_STEP = 20
"""Step by which a node has usually heard the batch and length of the script that began the run."""

_FINISH, _NO_OP, _FLAGS = 1, 2, 4
"""A decision is one number, so that rank 0 can pass it on: the steps of the jump times `_FLAGS`, plus these flags."""


class Counters:
    """The counters of one script, from its join on."""

    def __init__(
        self, loop: Loop, reading: Place | None, finish: Callable[[], object], pause: Callable[[str], None]
    ) -> None:
        """Follow the steps of `loop`.

        reading: where the script takes batches from its loader; see `EpochLoop`.
        finish: agrees with the other nodes on the run's model; may be called again.
        pause: keeps the script from counting as stalled until its next step.
        """
        self._loop, self._finish, self._pause = loop, finish, pause
        self._epochs, self._advice = EpochLoop(loop.passes, reading), Advice(loop)
        self._trainer = os.getpid(), threading.get_ident()
        self._leader: Counter | None = None
        self._counters: dict[Site, Counter] = {}
        """The counters that follow the run, the leader included."""
        self._in_step: list[Site] = []
        """All sites that have proven to grow with the optimizer."""
        self._steps = self._unproven = 0
        """`_steps`: the script's steps so far. `_unproven`: how many of them count toward `PROBATION`."""
        self._position = self._jumped = 0
        """The script's position after its last step, and the sum of all jumps."""
        self._anchor = (0, 0)
        """A position, and the leader's value during the step that has led to that position."""
        self._lap_began = 0
        """The position before the first step of the leader's lap."""
        self._length = 0
        """The position at the end of the script's training; 0 if it is not plain."""
        self._decided = self._read_at = 0
        """The step after which the last jump was decided, and the step at which the tests are to be read again."""
        self._led_at = 0
        """The step after which the leader was chosen."""
        self._expects_leader = self._is_endless = self._calls_tests = False
        """`_calls_tests`: whether the loop calls functions that may test a counter."""
        loop.on_step, loop.prolongs, hooks.on_look = self._stepped, self._prolongs, self._look
        hooks.is_repeating, hooks.on_left = self._is_repeating, self._left
        loop.check.has_rounds_left = self._epochs.has_rounds_left
        loop.has_round_for_each_pass = self._epochs.has_round_for_each_pass
        INTERVAL.is_between_epochs = loop.is_between_epochs
        if self._waits_for_leader(expected=True) and not loop.passes.sizes:
            loop.skip_step(catching_up=True)

    def _stepped(self) -> None:
        """Measure the sites after an optimizer step, and update what follows from the script's loops."""
        self._steps += 1
        active, INTERVAL.sites = INTERVAL.sites, []
        measured = [site for site in active if site.stepped(self._steps)]
        # Without a leader, only new sites and passes matter at once. The rest is looked at every `LOOK_EVERY` steps.
        this, is_early = self._loop.passes.current, self._steps <= LOOK_EVERY or self._unproven < PROBATION
        is_news = measured or this is None or this is not self._epochs.last_pass
        if self._leader is None and not (is_early or is_news) and self._steps % LOOK_EVERY:
            self._position += 1
            return
        self._in_step += [site for site in measured if site not in self._in_step]
        self._advance(measured)
        if self._steps <= PROBATION or self._steps.bit_count() == 1:
            hooks.looks.clear()
            self._read_at = self._steps
        if measured or self._read_at == self._steps:
            stack = Stack()
            if self._steps == 1:
                self._epochs.begin(stack)
                self._expects_leader = self._may_have_leader(stack)
            for counter in self._counters.values():
                counter.read(stack)
            if measured and not self._loop.steps.detached:
                self._choose(stack, [site for site in self._in_step if site in active])
            self._measure_length(stack)
            self._advice.read(stack, self._in_step, list(self._counters))
        if (leader := self._leader) is not None and leader.restarts and leader.ends:
            self._note_visit(leader, leader.is_visited_by_all or not leader.steps_left(leader.ends[0]))
        self._epochs.after_step(leader.site if leader is not None and self._counts_batches(leader) else None)
        self._propose_target()
        if leader is None and self._unproven < PROBATION:
            self._unproven += not self._loop.steps.skipping(self._loop.run())
        if leader is None and self._waits_for_leader(expected=self._expects_leader):
            self._loop.skip_step(catching_up=True)
        # A second counter may begin to follow a few steps after the leader.
        self._advice.after_step(may_be_early=(self._unproven if leader is None else self._steps) < PROBATION)

    def _is_repeating(self, key: str) -> bool:
        """Answer `hooks.repeats`. The first skipped epoch counts, as it shows the script the run's model."""
        is_first = self._leader is None and self._loop.passes.trained <= 1
        return key in self._epochs.around_step and not is_first and self._loop.skipping

    def _left(self, key: str) -> None:
        """Finish when the script's training loop ends, so that the script evaluates and saves the run's model.

        A loop that has run to its end before the run's target is evidently not the whole training. And if the node
        leaves, finishing would end the script, which may have left its loop to save a checkpoint of its own.
        """
        loop, epochs = self._loop, self._epochs
        is_last = key == epochs.whole_training and self._in_trainer() and not (loop.steps.detached or loop.is_leaving)
        if is_last and (not loop.run().target or epochs.has_rounds_left()):
            self._finish()

    # Choosing the counters

    def _may_have_leader(self, stack: Stack) -> bool:
        """Return whether a counter may turn out to lead. None does in a plain loop over the epochs of a loader."""
        depth = self._epochs.depth
        increments = (site for site in SITES.values() if not site.is_loop)
        names = {last_name(site.variable) for site in increments if depth is None or stack.may_be_inside(site, depth)}
        limited = (last_name(one) for loop in stack.loops for way_out in loop.exits for one in way_out.variables)
        is_named = any(site.named for site in SITES.values())
        return bool(stack.loops) and (depth is None or is_named or not names.isdisjoint(limited))

    def _waits_for_leader(self, *, expected: bool) -> bool:
        """Return whether the next step must be a no-op, because the script's counter may be far behind the run."""
        loop = self._loop
        may_wait = expected and not loop.steps.made and self._unproven < PROBATION
        return may_wait and (loop.has_donor or loop.run().progress > 0)

    def _choose(self, stack: Stack, sites: list[Site]) -> None:
        """Choose a leader among the sites that grow with the optimizer, and the counters that move with it."""
        steps = self._loop.steps
        if not stack.loops or (steps.passes.sizes and not self._loop.step_was_of_pass):
            return
        found = [self._counters.get(site) or Counter(site, stack, self._jumped) for site in sites]
        if self._leader not in found:
            ranked = [(rank, counter) for counter in found if (rank := self._rank(counter, stack)) is not None]
            if not ranked:
                return
            self._lead(min(ranked, key=lambda each: each[0])[1], stack)
        leader = self._leader
        assert leader is not None, "it was found or chosen"
        for counter in found:
            site, may_move = counter.site, counter.is_tested and (leader.restarts or not counter.restarts)
            if counter is leader or site.named or (may_move and (not site.is_loop or stack.own_loop(site))):
                self._follow(counter)
        self._advice.announce(list(self._counters))

    def _rank(self, counter: Counter, stack: Stack) -> tuple[int, int] | None:
        """Return a key that is least for the best leader; None for a counter that cannot lead."""
        site, has_loader = counter.site, bool(self._loop.passes.sizes)
        loop = stack.own_loop(site)
        # A limit on the index of each epoch's batches, or a range beside them, says nothing of the training's length.
        is_of_epoch = counter.restarts and has_loader and (site.reads_data or self._epochs.depth is not None)
        if counter.ends and not is_of_epoch:
            return int(counter.restarts), counter.steps_left(counter.ends[0])
        is_unlimited = any(stack.exits_of(site)) or (loop is not None and loop.is_endless)
        is_only_clock = not has_loader and counter.is_tested and stack.loops[0].is_endless
        may_lead = site.named or ((is_unlimited or is_only_clock) and not counter.restarts)
        # Only if the index of the batches leads does it reach its last value in each epoch.
        return (2, -1 if self._counts_batches(counter) else int(counter.restarts)) if may_lead else None

    def _lead(self, counter: Counter, stack: Stack) -> None:
        """Make a counter the leader, in place of all counters of an earlier loop."""
        loop, site = self._loop, counter.site
        is_first, self._leader, self._led_at = self._leader is None, counter, self._steps
        hooks.looks.clear()
        for earlier in self._counters:
            earlier.ask = None
        self._counters.clear()
        loop.count_by_steps()
        if self._epochs.depth is None:
            loop.count_no_epochs()
        self._is_endless = stack.loops[0].is_endless or not self._epochs.depth
        self._lap_began = self._position - min(self._position, _steps_in_lap(site))
        if self._counts_batches(counter):
            loop.mean_steps(Meaning.OWN)
            self._place_in_epoch(counter)
        elif is_first and (resumed := self._resumed_at(counter, stack)):
            self._position, self._lap_began = self._position + resumed, self._lap_began + resumed
            self._advice.resumed(loop.resume_at_step(resumed))
        self._anchor = self._position, site.value or 0

    def _resumed_at(self, counter: Counter, stack: Stack) -> int:
        """Return the position at which the script has begun, which is not 0 if it has loaded its own checkpoint."""
        site, outer = counter.site, stack.loops[0].site
        if counter.restarts:
            laps = outer.first if outer is not None and outer.first > 1 and counter.ends else 0
            resumed = laps and laps * (self._position - self._lap_began + counter.steps_left(counter.ends[0]))
        else:
            resumed = (site.first - (0 if site.is_loop else site.increment)) // counter.growth
        # A loop may count from 1. And a target may be what is left of the loop, or lie below its first value.
        length = self._loop.run_step().length
        is_rest = any(length == self._position + counter.steps_left(end) for end in counter.ends if end.is_final)
        return resumed if 1 < resumed < (length or FAR) and not is_rest else 0

    def _follow(self, counter: Counter) -> None:
        self._counters[counter.site], counter.site.ask = counter, self._ask

    def _look(self, frame: FrameType) -> None:
        """Evaluate the tests of a function that the script has called, for each counter that grows in step."""
        self._calls_tests = True
        if self._leader is None or not self._in_trainer() or (running := Running.of(frame)) is None:
            return
        for counter in self._counters.values():
            counter.look(running)
        for site in self._in_step:  # a second counter that only such a function tests, as `save_if_due(step)` does
            if site not in self._counters and not site.is_loop and site.laps == 1 and waits_in(running, site):
                counter = Counter(site, Stack(), 0)
                if not counter.restarts:
                    counter.look(running)
                    self._follow(counter)
                    self._advice.announce(list(self._counters))

    # The script's position and length

    def _counts_batches(self, counter: Counter) -> bool:
        """Return whether a counter is the index of the batches in each pass over the loader."""
        shape, site = self._loop.passes.shape, counter.site
        return counter.restarts and site.reads_data and shape is not None and not shape.endless

    def _advance(self, measured: list[Site]) -> None:
        """Update the position after a step. measured: the sites whose growth in a step has changed."""
        self._position += 1
        for counter in [one for one in self._counters.values() if one.lap != one.site.laps]:
            counter.lap, counter.jumped, self._read_at = counter.site.laps, self._jumped, self._steps
            if counter is self._leader:
                self._lap_began, self._anchor = self._position - 1, (self._position, counter.site.value or 0)
                if self._counts_batches(counter):
                    self._place_in_epoch(counter)
        if (leader := self._leader) is None or (value := leader.site.value) is None:
            return
        if leader.site in measured or self._decided != self._steps - 1:  # the leader has changed its pace, or rests
            self._anchor = self._position, value
        # By the value, not by counting steps: a counter also grows if a `GradScaler` skips a step.
        self._position = self._anchor[0] + (value - self._anchor[1]) // leader.growth

    def _place_in_epoch(self, counter: Counter) -> None:
        """Derive the position from the epoch of the pass and the index of its batches."""
        steps, site = self._loop.steps, counter.site
        self._lap_began = steps.steps_at(steps.passes.epoch * steps.passes.epoch_samples)
        self._position = self._lap_began + _steps_in_lap(site)
        self._anchor = self._position, site.value or 0

    def _measure_length(self, stack: Stack) -> None:
        """Find the position at which the script's training ends, if its loops make that plain."""
        if (leader := self._leader) is None or not stack.loops:
            return
        if self._counts_batches(leader) and (shape := self._loop.passes.shape) is not None:
            leader.site.length = min(leader.site.length or shape.length, shape.length)
            leader.read(stack)
            return
        outer, length = stack.loops[0].site, 0
        if not leader.restarts and (end := next((end for end in leader.ends if end.is_final), None)):
            length = self._position + leader.steps_left(end)
        elif leader.restarts and leader.ends and outer is not None and outer.length and len(stack.loops) == 2:
            lap_ends = self._position + leader.steps_left(leader.ends[0])
            length = lap_ends + (outer.length - outer.counted) * (lap_ends - self._lap_began)
        if length and (self._length or not stack.trains_again()):
            self._length = length
        self._is_endless &= not (leader.ends or leader.restarts)

    def _propose_target(self) -> None:
        """Make the end of the script's loops the run's target, unless an option gives one."""
        loop, epochs = self._loop, self._epochs
        targets = [epochs.epochs * loop.epoch_samples] if epochs.epochs else []
        # A loop over epochs whose number is not plain may end before the counter does.
        if self._length and (targets or not epochs.depth or epochs.is_endless):
            self._state_length(min(targets, default=0))
            targets.append(loop.samples_in(self._length))
        loop.propose_target(min(targets, default=0))

    def _state_length(self, by_epochs: int) -> None:
        """Decide from the counter's end what the script's steps mean, unless its loop over epochs ends sooner.

        by_epochs: the samples at the end of that loop; 0 if there is none.
        """
        loop, steps = self._loop, self._loop.steps
        if not by_epochs or steps.samples_at(self._length, max(1.0, steps.ratio)) <= by_epochs:
            if steps.meaning is Meaning.LIKELY_OWN or not steps.length:
                loop.mean_steps(Meaning.LIKELY_REFERENCE, self._length)
            if steps.made == SETTLED_STEP and 0 < by_epochs < loop.samples_in(self._length):
                loop.check.warn(
                    f"the script's {self._length} steps are those of the node that began the run, whose batch is "
                    f"larger, but its loop has only {self._epochs.epochs} epochs here, so this node may stop early. "
                    "Use gradient accumulation to give it the same number of samples in a step"
                )

    # Jumping

    def _in_trainer(self) -> bool:
        return self._trainer == (os.getpid(), threading.get_ident())

    def _ask(self, site: Site) -> int:
        """Return how many values a counter leaves out, which is about to take its next value."""
        counter = self._counters[site]
        if not self._in_trainer():
            return 0
        self._note_visit(counter, False)
        begins_lap = counter.lap != site.laps
        # With a loader, the pass decides whether the first step of an epoch is a no-op.
        if counter is self._leader and self._decided < self._steps and not (begins_lap and site.reads_data):
            self._decided = self._steps
            self._carry_out(self._loop.decide(self._decide))
        if begins_lap:
            return 0
        steps, counter.jumped = self._jumped - counter.jumped, self._jumped
        value = (site.value or 0) + steps * counter.growth
        for wait in counter.waits():
            if not wait.is_short(counter.growth) and wait.holds(value):
                self._note_visit(counter, counter.is_visited_by_all or wait.changes_state)
                self._pause("what it does every so many steps")
                if wait.period:
                    self._loop.steps.awaited_at = self._loop.steps.tried
                else:  # the branch may change what the script waits for next
                    self._read_at = self._steps + 1
        return steps * site.per_step

    def _note_visit(self, counter: Counter, by_all: bool) -> None:
        """Note whether each node stops at the present value of a counter."""
        counter.is_visited_by_all = by_all
        self._loop.steps.is_visited_by_all = any(one.is_visited_by_all for one in self._counters.values())

    def _decide(self) -> int:
        """Return the decision for the next step, on rank 0; see `_FLAGS`."""
        loop, leader = self._loop, self._leader
        assert leader is not None, "the leader asks"
        run, now, position = loop.run(), loop.run_step(), self._position
        length = min(filter(None, (now.length, self._length)), default=0)
        is_over = run.ended or loop.steps.detached
        goal, most = now.done, FAR
        if is_over or loop.pass_is_prolonged:
            goal = FAR if leader.ends else max(goal, length - 1)
        elif loop.steps.skipping(run):  # each further epoch that is skipped has a step, too
            most = loop.steps.steps_at((loop.passes.epoch + 1) * loop.epoch_samples) - position
        # A lap has no jump before its first step. And the tests in called functions are known only after a whole round.
        if leader.lap != leader.site.laps or (self._calls_tests and self._led_at == self._steps):
            most = 0
        # After the end, each rank decides for itself, so a test counts only if all ranks see it.
        called = not loop.steps.detached or loop.rank.count == 1
        courses = [one.course(self._next_value(one), called=called) for one in self._counters.values()]
        # The counters of a smaller batch grow faster than the run's step. None goes back beyond the start of its lap.
        back = min(one.site.counted // one.site.per_step - 1 for one in self._counters.values())
        jump = choose_jump(goal - position, courses, most, back if most and loop.steps.scale < 1 else 0)
        self._advice.decided(jump)
        position += jump.steps
        # A node that has trained alone has the run's model anyway, so it keeps its last step, unless it saves before.
        value = courses[list(self._counters).index(leader.site)].value + jump.steps * leader.growth
        keeps_step = not loop.stops_alone or (loop.has_trained_alone and not leader.awaits_before_step(value))
        finishes = is_over or 0 < length <= position + (not keeps_step)
        # The other counters make this jump only at their next value, which may come after the next step.
        lag = max(now.done - position, jump.steps if len(courses) > 1 else 0)
        catches_up = not loop.steps.made and lag > max(jump.stride, BEGINNING * length)
        return jump.steps * _FLAGS + _FINISH * finishes + _NO_OP * catches_up

    def _next_value(self, counter: Counter) -> int:
        """Return the value that a counter takes next if there is no further jump."""
        site = counter.site
        ahead = 0 if counter is self._leader else site.increment + (self._jumped - counter.jumped) * counter.growth
        return (site.value or 0) + ahead

    def _carry_out(self, decision: int) -> None:
        """Act on the decision of rank 0."""
        loop, (steps, flags) = self._loop, divmod(decision, _FLAGS)
        self._jumped += steps
        self._position += steps
        loop.steps.least = loop.samples_in(self._position + (loop.steps.scale >= 1))
        if flags & _FINISH:
            self._finish()
            if self._is_endless and self._position >= loop.run_step().done + STEPS_BEYOND:
                self._advice.ends_loop()
                raise SystemExit(0)
        if flags or loop.pass_is_prolonged:
            loop.skip_step(catching_up=flags == _NO_OP)

    def _prolongs(self) -> bool:
        """Return whether a pass over the loader must go on with no-op steps, as the leader is short of its end."""
        loop, leader = self._loop, self._leader
        if leader is None or not leader.ends or leader.site.value is None:
            return False
        if self._epochs.depth is None and not self._counts_batches(leader):  # `next(batches)` must not fail
            return loop.run().ended
        if leader.lap != leader.site.laps:
            return False
        if self._counts_batches(leader):
            return leader.site.counted < (leader.site.length or 0)
        is_short = (leader.ends[0].value - leader.site.value) * leader.growth > 0
        return is_short and not leader.restarts and loop.run().ended


def _steps_in_lap(site: Site) -> int:
    """Return the steps that a counter's lap has had, including the step that has just ended."""
    return -(-site.counted // site.per_step)

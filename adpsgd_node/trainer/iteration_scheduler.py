"""Decide which iterations of a script are real and which are dry, from the script's position and the run's progress.

Plain loops (`auto/pace`) and Trainers (`integrations`) differ only in how they find their steps and their position.

Short steps are planned in *blocks*, whose steps are all real or all dry. The run's progress is read at a block's start.
Only its last step is checked, and if real, remembered.
"""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from typing import NamedTuple

from adpsgd_node.core.loop.pace import (
    BLOCK_S,
    FAR_SPREADS,
    MicroBatchDraw,
    StepKind,
    block_length,
    choose_kind,
    choose_part,
    spread_of,
)
from adpsgd_node.model_buffer.header import STEP_SECONDS_ENTRIES
from adpsgd_node.trainer.dry import patches
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.model_uses import ModelUses
from adpsgd_node.trainer.shared_steps import SharedSteps

LONG_CATCH_UP = 1000
"""Dry steps in a row that take so long that other nodes might wait for this node's samples."""

_KINDS = tuple(StepKind)
_KIND_COUNT = len(_KINDS)


class Plan(NamedTuple):
    """What a node does in one step."""

    kind: StepKind
    position: float = 0.0
    """The script's position before the step."""
    weights: Sequence[float] = ()
    """The weight of each micro-batch of a divided step; empty for a whole one."""
    is_of_lanes: bool = False
    """Whether `SharedSteps` has chosen the real iterations."""
    rest: int = 0
    """The steps of its block that follow this one."""

    def weight(self, place: int) -> float:
        """Return the weight of the step's iteration with this index."""
        if self.kind is StepKind.DRY:
            return 0.0
        return self.weights[place % len(self.weights)] if self.weights else 1.0


DRY_STEP, WHOLE_STEP = Plan(StepKind.DRY), Plan(StepKind.REAL)


def _plan_of_lanes(real: list[bool], position: float, *, can_repeat: bool) -> Plan:
    if not (count := sum(real)):
        return Plan(StepKind.DRY if can_repeat else StepKind.NO_OP, position, is_of_lanes=True)
    weights = [is_real * len(real) / count for is_real in real] if count < len(real) else []
    return Plan(StepKind.REAL, position, weights, is_of_lanes=True)


class IterationScheduler:
    """Plans the steps of one script that makes all its iterations. Positions are in samples, like the run's progress.

    All ranks of the script make the same calls, and get the same plans.
    """

    def __init__(self, loop: Loop, *, scale: float = 0.0) -> None:
        """Create it before the script's first training pass begins.

        scale: how far one step advances the script's position; see `Steps.samples_at`.
        """
        self.remembers = True
        """Whether a real iteration is to be remembered. A node that trains alone has no dry steps."""
        self.trains_alone = False
        """Whether the latest plan is a whole, real step of a run's only node. No dry step is then to be expected."""
        self._loop, self._scale = loop, scale
        self._dice = random.Random()
        self._draw = MicroBatchDraw(random.Random(loop.host.seed))
        self._fraction = 0.5
        """The fraction of a micro-batch that rounding has left over for the next step."""
        self.block = range(0)
        """The numbers of the steps in the latest block."""
        self._block_kind = StepKind.REAL
        self._block_step_samples = 0
        patches.install()
        training = loop.training
        loop.way.begin()
        ITERATIONS.start(training.model, training.optimizers, repeats_calls=not loop.way.is_backward_only)
        loop.make_all_iterations()
        self.uses = loop.epoch_ends.uses = ModelUses(loop) if loop.agreement.is_on else None
        self.has_same_batches = loop.way.is_backward_only
        """Whether all nodes have the same batch in the same iteration, so that they share out the steps by lanes."""
        self._shared = SharedSteps(loop)

    def behind(self, position: float) -> float:
        """Return the steps by which a position is behind the run; negative if it is ahead. Only rank 0 knows that."""
        run, steps = self._loop.run(), self._loop.steps
        # Extra samples that the nodes still owe will hold the run back, so the script must not pass them.
        return (run.progress - run.pending_extra - position) * steps.scale / steps.usual_samples()

    def plan_step(
        self,
        step: int,
        position: float,
        *,
        end: float = 0,
        can_repeat: bool = True,
        may_divide: bool = True,
        first: int = 0,
    ) -> Plan:
        """Plan the step that follows so many steps, and begins at a position.

        end: the position at the end of the present epoch; 0 if there is none. The nodes wait for each other there, so
            a script has no real step left once the run has trained that epoch.
        can_repeat: whether the whole step may be dry.
        may_divide: whether some of its micro-batches may be dry.
        first: the micro-batches at the step's start that must be real.
        """
        loop, whole = self._loop, self._loop.division.whole
        loop.training.copies.averages.reach(position)
        if (uses := self.uses) is not None:
            if loop.steps.made >= uses.announce_at_step:
                uses.announce()
            if position < uses.expected and not 0 < end < uses.expected:  # the nodes wait for each other there, too
                end = uses.expected
        if can_repeat and step in self.block and not loop.steps.detached:
            return Plan(self._block_kind, position, rest=self.block.stop - step - 1)
        self.block = range(0)
        kind = self._choose_kind(position, end=end, can_repeat=can_repeat)
        self.trains_alone = loop.rank.count == 1 and not self.remembers  # ranks hear of others at different times
        draws_whole_steps = can_repeat and not (whole or self.has_same_batches)
        if draws_whole_steps and self._begin_block(step, position, end, kind):
            return Plan(kind, position, rest=len(self.block) - 1)
        if self.has_same_batches:
            real = self._shared.choose(step, position, may_divide=may_divide and can_repeat)
            if real is not None:
                self.trains_alone = False
                return _plan_of_lanes(real, position, can_repeat=can_repeat)
        can_draw_part = may_divide and whole > 0 and not self.has_same_batches
        if kind is not StepKind.REAL or not can_draw_part:
            return Plan(kind, position)
        part = loop.ranks.on_all(lambda: self._part(position))
        if part >= whole:
            return Plan(kind, position)
        self.trains_alone = False
        return Plan(kind, position, self._draw.weights(part, whole, first=first, needs_last=loop.rank.count > 1))

    def _begin_block(self, step: int, position: float, end: float, kind: StepKind) -> bool:
        """Give further steps the kind of this one, if steps are short. Return whether there are any."""
        loop, header = self._loop, self._loop.host.header
        # Ranks and allreduce must choose alike, and a check compares dry iterations with the real ones before them.
        may_choose = loop.rank.count == 1 and loop.stops_alone and ITERATIONS.watcher is None
        step_s = header.step_seconds[header.step % STEP_SECONDS_ENTRIES]
        has_short_steps = loop.steps.made > 0 and 0 < 2 * step_s <= BLOCK_S
        if not (may_choose and has_short_steps):
            return False
        run, nodes = loop.run(), loop.nodes()
        samples_left = min(end or math.inf, run.target or math.inf) - max(position, run.progress)
        length = block_length(step_s, step, samples_left * loop.steps.scale / loop.steps.usual_samples(), nodes)
        if length > 1 and kind is StepKind.DRY:
            length = min(length, int(self.behind(position)))
        elif length > 1:  # in a fixed rhythm, the script's periodic work could fall on dry steps only
            length = self._dice.randint(length // 2, length)
        self.block, self._block_kind = range(step, step + length), kind
        self._block_step_samples = loop.steps.samples_at(1, self._scale)
        return length > 1

    def _choose_kind(self, position: float, *, end: float, can_repeat: bool) -> StepKind:
        loop = self._loop

        def choose() -> int:
            run = loop.run()
            if run.ended:
                return StepKind.DRY
            if (behind := self.behind(position)) < 1:  # the usual case of a node that trains alone
                return StepKind.REAL
            # With allreduce, all nodes must choose alike.
            # Before its first real step, a script may be about to repeat what it has logged before a restart.
            is_spread = loop.stops_alone and loop.steps.made and not 0 < end <= run.progress
            draw = self._dice.random() if is_spread else 1.0
            if behind > LONG_CATCH_UP and can_repeat:
                loop.data.release_samples()
            is_first_computed = not (loop.steps.made or can_repeat)
            if is_first_computed and (behind > spread_of(loop.nodes()) or loop.memory.has_past):
                return StepKind.NO_OP
            is_far = behind > FAR_SPREADS * spread_of(nodes := loop.nodes())
            return is_far * _KIND_COUNT + choose_kind(behind, nodes, draw, can_repeat=can_repeat)

        is_far, number = divmod(loop.ranks.on_all(choose), _KIND_COUNT)  # one message has both for the other ranks
        kind = _KINDS[number]
        loop.no_ops.has_fallen_behind = kind is not StepKind.REAL and (loop.no_ops.has_fallen_behind or bool(is_far))
        self.remembers = kind is not StepKind.REAL or loop.nodes() > 1
        way = loop.way
        if way.may_change and (loop.steps.tried >= way.step_to_check or loop.host.header.cause):
            way.before_step(may_be_repeated=lambda: self.remembers, has_ranks=loop.rank.count > 1)
        return StepKind.NO_OP if kind is StepKind.DRY and not can_repeat else kind

    def _part(self, position: float) -> int:
        loop, division = self._loop, self._loop.division
        if not loop.stops_alone:  # with allreduce, all nodes must choose alike
            return division.wanted()
        run, step = loop.run(), loop.steps.samples_at(1, self._scale)
        steps_left = (run.target - position) / step if run.target else math.inf
        # Extra samples that the nodes still owe are left out. That guess is up to a step for each node too high.
        mean = choose_part(division.wanted_mean(), division.whole, (position - run.progress) / step, steps_left)
        part, self._fraction = divmod(mean + self._fraction, 1)
        return int(part)

    def begin_step(self, plan: Plan) -> None:
        """Prepare the node for a step whose first iteration begins."""
        loop, steps = self._loop, self._loop.steps
        if plan.kind is StepKind.DRY:
            return
        if plan.kind is StepKind.NO_OP:
            loop.no_ops.skip_next(catching_up=not steps.made)
        whole = loop.division.whole
        part = sum(map(bool, plan.weights)) if whole and len(plan.weights) == whole else whole
        if whole:
            loop.division.next_step(part)
        if self.trains_alone:  # it has no extra samples
            return
        if plan.is_of_lanes:
            self._shared.limit_extra_samples()
            return
        # Extra samples must not leave the run behind the script, which cannot make further steps. A script that
        # divides its steps takes larger parts instead.
        least = plan.position + (self._block_step_samples if plan.rest else steps.samples_at(1, self._scale))
        if part < whole:
            least = min(least, loop.run().progress - loop.run().pending_extra)
        steps.least = int(least)

    def begin_iteration(self, plan: Plan, weight: float) -> None:
        in_block = plan.rest > 0
        ITERATIONS.begin(weight, remembers=(self.remembers and not in_block) or bool(plan.weights), in_block=in_block)

"""Decide for all ranks of a node whether a step is real or dry, from the script's position and the run's progress."""

from __future__ import annotations

import random

from adpsgd_node.core.loop.pace import FAR_SPREADS, Turn, choose_turn, spread_of
from adpsgd_node.trainer.dry import patches
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.model_uses import ModelUses

LONG_CATCH_UP = 1000
"""Dry steps in a row that take so long that other nodes might wait for this node's samples."""

_TURNS = tuple(Turn)
_TURN_COUNT = len(_TURNS)


class Pacer:
    """Paces one script that makes all its iterations. Positions are in samples, like the run's progress."""

    def __init__(self, loop: Loop) -> None:
        """Create it before the script's first training pass begins."""
        self._loop = loop
        self._dice = random.Random()
        self.remembers = True
        """Whether a real iteration is to be remembered. A node that trains alone has no dry steps."""
        patches.install()
        training = loop.training
        loop.way.begin()
        ITERATIONS.start(training.model, training.optimizers, repeats_calls=not loop.way.is_backward_only)
        loop.make_all_iterations()
        self.uses = loop.uses = ModelUses(loop) if loop.agreement.is_on else None

    def behind(self, position: float) -> float:
        """Return the steps by which a position is behind the run; negative if it is ahead. Only rank 0 knows that."""
        run, steps = self._loop.run(), self._loop.steps
        # Extra samples that the nodes still owe will hold the run back, so the script must not pass them.
        return (run.progress - run.unearned - position) * steps.scale / steps.usual_samples()

    def turn(self, position: float, *, end: float = 0, can_repeat: bool = True) -> Turn:
        """Return what the node does in the step that begins at a position. All ranks must call this.

        end: the position at the end of the present epoch; 0 if there is none. The nodes wait for each other there, so
            a script has no real step left once the run has trained that epoch.
        can_repeat: whether the step may be dry.
        """
        loop = self._loop
        loop.training.copies.averages.reach(position)
        if (uses := self.uses) is not None:
            if loop.steps.made >= uses.announce_at_step:
                uses.announce()
            if position < uses.expected and not 0 < end < uses.expected:  # the nodes wait for each other there, too
                end = uses.expected

        def choose() -> int:
            run = loop.run()
            if run.ended:
                return Turn.DRY
            if (behind := self.behind(position)) < 1:  # the usual case of a node that trains alone
                return Turn.REAL
            # With allreduce, all nodes must choose alike.
            # Before its first real step, a script may be about to repeat what it has logged before a restart.
            is_spread = loop.stops_alone and loop.steps.made and not 0 < end <= run.progress
            draw = self._dice.random() if is_spread else 1.0
            if behind > LONG_CATCH_UP and can_repeat:
                loop.release_samples()
            if not (loop.steps.made or can_repeat) and (behind > spread_of(loop.nodes()) or loop.memory.has_past):
                return Turn.IDLE
            is_far = behind > FAR_SPREADS * spread_of(nodes := loop.nodes())
            return is_far * _TURN_COUNT + choose_turn(behind, nodes, draw, can_repeat=can_repeat)

        is_far, number = divmod(loop.on_all_ranks(choose), _TURN_COUNT)  # one message has both for the other ranks
        turn = _TURNS[number]
        loop.has_fallen_behind = turn is not Turn.REAL and (loop.has_fallen_behind or bool(is_far))
        self.remembers = turn is not Turn.REAL or loop.nodes() > 1
        way = loop.way
        if way.may_change and (loop.steps.tried >= way.step_to_check or loop.host.header.cause):
            way.before_step(may_be_repeated=lambda: self.remembers, has_ranks=loop.rank.count > 1)
        return Turn.IDLE if turn is Turn.DRY and not can_repeat else turn

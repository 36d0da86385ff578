"""Turn early stopping of Transformers into a vote: the run ends when most of its nodes want to stop."""

from __future__ import annotations

from typing import Any

from adpsgd_node.trainer.node import Node
from adpsgd_node.trainer.rate.override import give_back_type, override

__all__ = ["EarlyStop"]

_FIELD = "should_training_stop"


class EarlyStop:
    """Replaces `control.should_training_stop` by a property that turns a stop set during evaluation into a vote.

    A stop set at another time, such as at the Trainer's own limit of steps, ends only this node's training.
    """

    def __init__(self, control: Any, state: Any, node: Node) -> None:
        self._evaluating = self._asked = False
        """Whether an evaluation was the last event, and whether this node has voted since."""
        self._node = node
        self._control = control

        def read_stop(this_control: Any) -> bool:
            return bool(vars(this_control).get(_FIELD, False))

        def set_stop(this_control: Any, stop: bool) -> None:
            if stop and self._evaluating and not node.should_stop and state.global_step < state.max_steps:
                node.end_run(vote=True)
                self._asked = True
            else:
                vars(this_control)[_FIELD] = stop

        override(control, **{_FIELD: property(read_stop, set_stop)})

    @property
    def evaluating(self) -> bool:
        """Whether an evaluation was the last event, so that a stop set now is due to it."""
        return self._evaluating

    @evaluating.setter
    def evaluating(self, evaluating: bool) -> None:
        if self._evaluating and not evaluating and not self._asked:
            self._node.withdraw_vote()  # an earlier evaluation asked to stop, and this one did not
        self._asked = self._asked and evaluating
        self._evaluating = evaluating

    def close(self) -> None:
        """Restore the original `control`."""
        give_back_type(self._control)

"""Keep the totals of a Trainer of Transformers, such as its tokens, equal to those of one machine.

A Trainer adds up tokens and operations for each micro-batch that it is given. A divided step has fewer of these, and a
step that `global_step` does not count has no counterpart on one machine.
"""

from __future__ import annotations

from typing import Any

TRL_TOKENS = "_total_train_tokens"
"""The attribute that the Trainers of TRL log as `num_tokens`."""


class StepTotals:
    """Weights what one Trainer adds to its totals in a step."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._before: list[tuple[Any, str, float]] = []
        """The owner, the name and the value of each total at the start of the present step."""

    def begin_step(self) -> None:
        trainer = self._trainer
        places = (trainer, TRL_TOKENS), (trainer, "current_flos"), (trainer.state, "num_input_tokens_seen")
        values = ((owner, name, getattr(owner, name, None)) for owner, name in places)
        self._before = [(owner, name, value) for owner, name, value in values if isinstance(value, int | float)]

    def end_step(self, weight: float) -> None:
        """Multiply what the step has added by `weight`. Call this before the Trainer logs."""
        if weight == 1:
            return
        for owner, name, before in self._before:
            setattr(owner, name, before + round(weight * (getattr(owner, name) - before)))

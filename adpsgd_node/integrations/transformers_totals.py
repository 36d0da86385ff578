"""Keep the totals of a Trainer of Transformers, such as its tokens, equal to those of one machine.

A Trainer adds up tokens and operations for each micro-batch that it is given. A step that `global_step` does not count
has no counterpart on one machine.
"""

from __future__ import annotations

from typing import Any

TRL_TOKENS = "_total_train_tokens"
"""The attribute that the Trainers of TRL log as `num_tokens`."""


class StepTotals:
    """Notes the totals of one Trainer before each step."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._before: list[tuple[Any, str, float]] = []
        """The owner, the name and the value of each total at the start of the present step."""

    def begin_step(self) -> None:
        trainer = self._trainer
        places = (trainer, TRL_TOKENS), (trainer, "current_flos"), (trainer.state, "num_input_tokens_seen")
        values = ((owner, name, getattr(owner, name, None)) for owner, name in places)
        self._before = [(owner, name, value) for owner, name, value in values if isinstance(value, int | float)]

    def take_back_step(self) -> None:
        """Call this before the Trainer logs."""
        for owner, name, before in self._before:
            setattr(owner, name, before)

"""Provide what the callbacks for Transformers and Lightning share to divide a Trainer's steps."""

from __future__ import annotations

from typing import Any

from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.weighted_backward import UNWEIGHTED

BACKWARD_ONLY = "the nodes share only the backward passes, which a Trainer does by whole steps"


class Accumulation(int):
    """A Trainer's own number of micro-batches in a step, with which `index % number` finds the ends of a divided step.

    Transformers steps where that remainder is 0. A smaller plain number could take over only at its own multiples, and
    would end up in saved settings and in the length of schedules.
    """

    _first: int
    _part: int

    @classmethod
    def of(cls, whole: int, *, first: int, part: int) -> Accumulation:
        """Return the number `whole` for a step of `part` micro-batches that begins at the index `first`."""
        number = cls(whole)
        number._first, number._part = first, part
        return number

    def __rmod__(self, index: int) -> int:
        return (index - self._first) % self._part

    def __reduce__(self) -> Any:
        return int, (int(self),)


class StepCheck:
    """Chooses the parts of a Trainer's steps, and returns to whole steps if these turn out not to be exact.

    A moving average of the weights is corrected for each step, so it must not advance with each micro-batch. Once the
    node has found an average, one whole step shows whether it does.
    """

    def __init__(self, loop: Loop) -> None:
        self._division, self._averages = loop.division, loop.training.copies.averages
        self._checked: set[str] = set()
        self._watched: dict[str, list[object]] = {}
        """The averages that the present step checks, each with the different values that it has had in the step."""
        self._reason, self._is_one_rank = "", loop.rank.count == 1

    def next_part(self) -> int:
        """Begin a step, and return its micro-batches; 0 if the steps are not divided any more."""
        division = self._division
        if (reason := UNWEIGHTED.pop() if UNWEIGHTED else self._reason) and division.whole:
            division.decline(reason)
        # The ranks of a node must make the same steps, but may find an average at different steps.
        is_due = self._is_one_rank and division.wanted() < division.whole
        self._watched = {name: [] for name in self._averages.updated() - self._checked} if is_due else {}
        return division.next_step(division.whole if self._watched else 0)

    def before_micro_batch(self) -> None:
        for name, readings in self._watched.items():
            values = self._averages.coordinates(name)
            readings += [values] * (values not in readings)
            self._checked.add(name)
            # One change may be the update for the whole step. With only two micro-batches, that cannot be told.
            if len(readings) >= min(3, self._division.whole):
                self._reason = f"the moving average of the weights in `{name}` advances with each micro-batch"

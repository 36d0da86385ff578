"""Find out whether the micro-batches of a script without a loader are pieces of one batch.

Such a step must stay whole. Its batch belongs to its first micro-batch, and if that were dry, the script would draw an
old batch again, or leave out rows that no other node trains.
"""

from __future__ import annotations

import torch
from torch import Tensor

from adpsgd_node.trainer.dry.computing import Call
from adpsgd_node.trainer.dry.structures import tensors_in
from adpsgd_node.trainer.random_numbers.randomness import random_states

MOST_UNUSED = 2
"""A batch may be so many times as large as the inputs that are cut from it, as it may also hold the labels."""


class Pieces:
    """Compares the first two micro-batches of one step."""

    def __init__(self) -> None:
        self._states: dict[str, object] = {}
        self._drawn: list[set[str]] = []
        """For each micro-batch, the global generators from which the script has drawn before its first call."""
        self._inputs: list[Tensor] = []

    def micro_batch_begins(self) -> None:
        if len(self._drawn) < 2:
            self._states = _states()

    def note_first_call(self, call: Call) -> None:
        """Note the first call with gradients of a micro-batch."""
        if len(self._drawn) < 2:
            self._drawn.append({name for name, state in _states().items() if state != self._states.get(name)})
            plain = (one for one in tensors_in((call.args, call.kwargs)) if type(one) is Tensor and one.ndim)
            self._inputs += [one for one in plain if one.layout is torch.strided and not one.is_nested][:1]

    def are_of_one_batch(self, count: int) -> bool:
        """Judge the step, which has had so many micro-batches."""
        if len(self._drawn) == 2 and self._drawn[0] - self._drawn[1]:
            return True
        if len(self._inputs) < 2:
            return False
        first, second = self._inputs
        memory = first.untyped_storage()
        if memory.data_ptr() != second.untyped_storage().data_ptr() or first.data_ptr() == second.data_ptr():
            return False
        # Slices of a whole data set share their memory, too.
        return memory.nbytes() <= MOST_UNUSED * count * first.nbytes


def _states() -> dict[str, object]:
    """Return the states of the global generators, in a form that can be compared."""
    return {name: _comparable(state) for name, state in random_states().items()}


def _comparable(state: object) -> object:
    if isinstance(state, Tensor):
        return state.tolist()
    return list(map(_comparable, state)) if isinstance(state, list) else state

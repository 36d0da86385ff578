"""Decide which of a script's optimizers belong to a training, from what the script's running loops can reach.

A wrong guess costs only time: if an optimizer that was left out makes a step, a new training begins with it.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Collection, Iterable, Iterator, Sequence
from types import ModuleType

import torch
from torch import nn
from torch.optim import Optimizer

from adpsgd_node.auto.choice import has_model, live_optimizers, parameters_of
from adpsgd_node.source.frames import Running, running_frames
from adpsgd_node.source.stages import trains_again
from adpsgd_node.source.syntax import Loop, is_variable, walk
from adpsgd_node.source.values import attributes_of, is_own, outer_variables, unwrapped
from adpsgd_node.trainer.hooks.hook import with_inner

MAX_PARTS = 256
"""Most attributes or entries of one object that are searched for an optimizer."""
MAX_DEPTH, MAX_OBJECTS = 6, 20_000
"""Limits of the search for all that a loop can reach."""


def of_loop(live: Sequence[Optimizer], used: Collection[Optimizer], needed: Collection[Optimizer]) -> list[Optimizer]:
    """Return the optimizers of the training whose backward pass the script has just made.

    used: those of earlier trainings. needed: those that are known to step in this loop.
    """
    nearest = nearest_optimizers() if any(optimizer in used for optimizer in live) else []
    chosen = [optimizer for optimizer in live if optimizer not in used or optimizer in nearest or optimizer in needed]
    if len(chosen) < 2 or not (used or trains_again(running_frames()[::-1])):
        return chosen
    reached = _reached_by_loops()
    if not any(id(optimizer) in reached for optimizer in chosen):
        return chosen
    return [optimizer for optimizer in chosen if id(optimizer) in reached or optimizer in needed]


class TrainingOptimizers:
    """Tells the optimizers of a training that has joined from the script's other ones."""

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        self._parameters = {id(one): one for one in model.parameters()}
        inner = {part for optimizer in optimizers for part in with_inner(optimizer)}
        self.own = weakref.WeakSet(
            [*inner, *(one for one in live_optimizers() if not inner.isdisjoint(with_inner(one)))]
        )
        """The training's optimizers, and those that wrap them or are wrapped by them."""
        self.waiting = weakref.WeakSet(one for one in live_optimizers() if one not in self.own and has_model(one))
        """The others that the script had when it joined. The first step of any of them ends this training."""
        self._was_visible = bool(nearest_optimizers() or _among_variables())
        """Whether the script's variables have shown an optimizer during the first step."""

    def trains_model(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer has a parameter of this training's model."""
        return any(id(one) in self._parameters for one in parameters_of(optimizer))

    def pass_is_for_waiting(self) -> bool:
        """Return whether the loop around a pass that begins uses one of the `waiting` optimizers."""
        return bool(self.waiting) and any(optimizer in self.waiting for optimizer in nearest_optimizers())

    def pass_is_for_probe(self, *, finished: bool) -> bool:
        """Return whether the pass that begins is for an optimizer that the script has created within this training.

        Only the pass's first step could prove that, so the optimizers that the code around the pass uses decide.

        finished: whether the node has finished.
        """
        probes = [
            one for one in live_optimizers() if one not in self.own and one not in self.waiting and has_model(one)
        ]
        if not probes:
            return False
        if self._was_visible and (nearest := nearest_optimizers() or _among_variables()):
            return all(optimizer in probes for optimizer in nearest)
        return finished


def nearest_optimizers() -> list[Optimizer]:
    """Return the optimizers of the innermost running loop that uses any."""
    for running in running_frames():
        for loop in reversed(running.loops):
            if found := _optimizers_in(_values_in(loop, running)):
                return found
    return []


def _among_variables() -> list[Optimizer]:
    return _optimizers_in(value for running in running_frames() for value in running.variables.values())


def _values_in(loop: Loop, running: Running) -> Iterator[object]:
    return (running.value(node) for node in walk(loop.body) if is_variable(node))


def _optimizers_in(values: Iterable[object]) -> list[Optimizer]:
    """Return the optimizers among these values, their attributes, and the entries of small containers."""
    reached = {id(one) for value in values for one in (value, *_parts_of(value))}
    return [optimizer for optimizer in live_optimizers() if id(optimizer) in reached and has_model(optimizer)]


def _reached_by_loops() -> Collection[int]:
    """Return the `id` of each object that the running loops use, also in the functions that they call."""
    level = [value for running in running_frames() for loop in running.loops for value in _values_in(loop, running)]
    reached: dict[int, object] = {}  # it keeps bound methods alive, whose `id` would be used again
    for _ in range(MAX_DEPTH):
        new = {id(value): value for value in level if id(value) not in reached}
        reached |= new
        parts = (part for value in new.values() for part in (*_parts_of(value), *_used_by(value)))
        level = list(itertools.islice(parts, MAX_OBJECTS))
    return reached


def _parts_of(value: object) -> Iterable[object]:
    if issubclass(type(value), ModuleType | torch.Tensor):
        return ()
    if type(value) is list or type(value) is tuple:
        return value[:MAX_PARTS]
    entries = value if type(value) is dict else attributes_of(value)
    return list(itertools.islice(entries.values(), MAX_PARTS))


def _used_by(value: object) -> list[object]:
    """Return what a function of the script may use: its bound arguments, and the outer variables that it names."""
    function, bound, named = unwrapped(value)
    if not is_own(function):
        return [*bound, *named.values()]
    variables, code = outer_variables(function), function.__code__
    return [*bound, *named.values(), *(variables.get(name) for name in (*code.co_names, *code.co_freevars))]

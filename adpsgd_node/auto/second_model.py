"""Warn when a script trains a second model, or the run's model with a new optimizer.

The run has only the script's first training. Each node does any further training alone, such as the later rounds of a
cross-validation, or the second stage of transfer learning.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import MethodType
from typing import Any

from torch import nn
from torch.optim import Optimizer

from adpsgd_node.auto.choice import described, has_model, live_optimizers, parameters_of
from adpsgd_node.errors import ConfigError
from adpsgd_node.source.frames import running_frames
from adpsgd_node.source.syntax import is_variable, walk
from adpsgd_node.source.values import attributes_of
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.node import Node, add_remark, loop_of
from adpsgd_node.trainer.reporting.warning import warn

MAX_PARTS = 256
"""Most attributes or entries of one object that are searched for an optimizer."""

_OWN_RUN = "To train it on all nodes, make it a script of its own with another --run"


class SecondModel:
    """Distinguishes the steps of the run's optimizers from those of all other optimizers, and warns of the latter."""

    def __init__(self, node: Node, model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        """Begin to watch a script whose `node` has just joined with this model and these optimizers."""
        self.replaced = False
        """Whether a new optimizer has stepped parameters of the run's model."""
        self._node = node
        self._parameters = {id(one): one for one in model.parameters()}
        self._layers = _Layers(model)
        self._unused = list(optimizers)
        """The run's optimizers that have not stepped yet."""
        self._known = weakref.WeakSet(one for one in live_optimizers() if self._trains_model(one))
        """The run's optimizers, and the optimizers that wrap them or are wrapped by them."""
        self._known.update(optimizers)
        self._successors: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        """New optimizers that have parameters of the run's model."""
        self._ended_early = self._warned = False
        self._was_visible = bool(_nearest_optimizers())
        """Whether the script's variables have shown an optimizer during the run's first step."""

    @property
    def has_successor(self) -> bool:
        """Whether the script has created a new optimizer for the run's model."""
        return bool(self._successors)

    def is_outside(self, optimizer: Optimizer) -> bool:
        """Return whether an optimizer's steps do not belong to the run."""
        return optimizer not in self._known

    def begins_own_pass(self, *, finished: bool) -> bool:
        """Return whether the pass that begins is for an optimizer outside the run, as that of a later fold is.

        Only the pass's first step could prove that, so the optimizers that the code around the pass uses decide.

        finished: whether the node has finished.
        """
        others = [other for other in live_optimizers() if self.is_outside(other) and has_model(other)]
        if not finished:  # a new optimizer for the run's model first finishes the node; see `note_created`
            others = [other for other in others if other not in self._successors]
        if not others:
            return False
        if self._was_visible and (nearest := _nearest_optimizers()):
            return all(optimizer in others for optimizer in nearest)
        return finished

    def forget_optimizers(self) -> None:
        """Count each further step as one outside the run, as a second Trainer may use the optimizer of the first."""
        self._known.clear()

    def note_created(self, optimizer: Optimizer, finish: Callable[[], bool]) -> None:
        """Make the first step of a new optimizer finish the node, if that optimizer has parameters of the run's model.

        The script then goes on with the model on which the nodes have agreed. The optimizer's `step` is replaced,
        because a step hook cannot finish the node: `finish` removes the node's hooks, while torch is iterating over all
        hooks.

        finish: finishes the node; returns False if the node was finished already.
        """
        if not self._trains_model(optimizer):
            return
        self._successors.add(optimizer)

        @functools.wraps(type(optimizer).step)
        def step(this: Optimizer, *given: Any, **named: Any) -> Any:
            if not self.replaced:
                self.replaced = True
                self._warn_of_successor(this)
                with self._layers.restored():
                    self._ended_early = finish()
            return type(this).step(this, *given, **named)

        Patch.FIRST_STEP.put(optimizer, "step", MethodType(step, optimizer))  # schedulers expect a method

    def before_step(self, optimizer: Optimizer, *, finished: bool) -> None:
        """Warn, once, if the step that this optimizer is about to make is outside the run.

        finished: whether the node has finished.

        Raises `ConfigError` if a new optimizer has ended the node's training, but the script still steps the run's
        optimizer, too.
        """
        if self.is_outside(optimizer):
            if (loop := loop_of(self._node)).steps.detached:
                loop.unshared_time.outside_step()
            if not self._warned and has_model(optimizer):
                self._warn(
                    f"a second model is trained by {described(optimizer)}, outside the run: each node trains it alone "
                    f"on all the data. {_OWN_RUN}, or create all optimizers before the first backward pass"
                )
        elif self._ended_early:
            raise ConfigError(
                f"--auto cannot follow this script: it trains its model both with {described(optimizer)} and with an "
                "optimizer that it created later. Create all optimizers before the first backward pass"
            )
        elif finished and optimizer in self._unused:
            self._warn(
                f"a second model or stage is not trained: {described(optimizer)} makes its first step after the run's "
                "end, and such steps change nothing. Give --epochs the epochs of both stages together, or create this "
                "optimizer only when its stage begins",
                remark="a second model or stage of the script was not trained, as it began after the run's end",
            )

    def stepped(self, optimizer: Optimizer) -> None:
        """Note that one of the run's optimizers has made a step."""
        if optimizer in self._unused:
            self._unused.remove(optimizer)

    def _trains_model(self, optimizer: Optimizer) -> bool:
        return any(id(one) in self._parameters for one in parameters_of(optimizer))

    def _warn_of_successor(self, optimizer: Optimizer) -> None:
        self._warn(
            f"a second model or stage is trained outside the run: {described(optimizer)} is a new optimizer for "
            "the run's model, with which each node trains alone, and the run's model file lacks those steps. "
            f"{_OWN_RUN}, or keep one optimizer for all stages"
        )

    def _warn(self, message: str, remark: str = "a second model was trained on this node alone") -> None:
        if not self._warned:
            self._warned = True
            add_remark(self._node, remark)
            warn(message)


def _nearest_optimizers() -> list[Optimizer]:
    """Return the optimizers of the innermost running loop that uses any, or else those among the script's variables."""
    frames = running_frames()
    for running in frames:
        for loop in reversed(running.loops):
            if found := _optimizers_in(running.value(node) for node in walk(loop.body) if is_variable(node)):
                return found
    return _optimizers_in(value for running in frames for value in running.variables.values())


def _optimizers_in(values: Iterable[object]) -> list[Optimizer]:
    """Return the optimizers among these values, their attributes, and the entries of small containers."""
    reached: set[int] = set()
    for value in values:
        parts: Any = value if type(value) in (list, tuple, dict) else attributes_of(value)
        reached.add(id(value))
        reached.update(map(id, itertools.islice(parts.values() if type(parts) is dict else parts, MAX_PARTS)))
    return [optimizer for optimizer in live_optimizers() if id(optimizer) in reached and has_model(optimizer)]


class _Layers:
    """Remembers the layers and parameters that a model had when the node joined.

    A second stage of training often replaces the model's head, but the nodes must agree on the model as it was.
    """

    def __init__(self, model: nn.Module) -> None:
        tables = (table for module in model.modules() for table in (module._modules, module._parameters))
        self._tables: list[tuple[dict[str, Any], dict[str, Any]]] = [(table, dict(table)) for table in tables]

    @contextlib.contextmanager
    def restored(self) -> Iterator[None]:
        """Give the model its earlier layers for the duration of a `with` block, in which the node can finish."""
        present = [(table, dict(table)) for table, _ in self._tables]
        _fill(self._tables)
        try:
            yield
        finally:
            _fill(present)


def _fill(tables: list[tuple[dict[str, Any], dict[str, Any]]]) -> None:
    for table, entries in tables:
        table.clear()
        table.update(entries)

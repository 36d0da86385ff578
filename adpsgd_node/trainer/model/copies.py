"""Keep a script's copies of the weights in step with the model: master or slow weights, an EMA, a target network.

The script expects that only its optimizer changes the weights. On a node of a run, that does not hold. When a node
takes over another node's model, all copies restart from that model. An optimizer's master weights and slow
weights also receive what exchanges add to the model, or else later steps would erase it.

The script does not declare its copies. Those in an optimizer are recognized by their values, in this file.
`averages.py` handles all others.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer

from adpsgd_node.trainer.device.readback import Readback
from adpsgd_node.trainer.hooks.hook import with_inner
from adpsgd_node.trainer.model.averages import MovingAverages
from adpsgd_node.trainer.model.slow_weights import SlowWeight, SlowWeights
from adpsgd_node.trainer.model.twins import is_weight
from adpsgd_node.trainer.progress import Progress
from adpsgd_node.trainer.search import instances_of
from adpsgd_node.trainer.tensors.sharded import local_part

VALUES = 256
"""Number of leading elements by which two tensors are compared."""
TENSORS = 16
"""Most parameters whose copies are compared."""
CLOSE = 0.3
"""Relative distance from the weights below which an optimizer's state counts as a copy of them. The distance of a
momentum is about 1."""
FIRST_CHECKS = 4
"""Steps after each of which the copies are checked at once, as master weights would erase the very first delta."""
DOUBLING_STEPS = 256
"""Up to this step, the interval between two checks doubles. It then quadruples, as optimizers create copies early."""
LATE_STEPS = 4
"""Steps after which a later check on a device is judged. It is fixed, so that all ranks act at the same step."""
RESET_STEPS = 8
"""Steps that a model copied from a peer during training may take to reach the device. The copies of the weights restart
from the model at each of these steps."""
ORIGIN = "p0"
"""Prodigy's name for the initial weights. It measures how far the run's model has come from them, so they stay."""
RECORDS = frozenset({"ax", "average", "averaged", "avg", "ema", "init", "initial", "swa"})
"""Words in the names of copies that only record earlier weights, such as the average `ax` of ASGD. No step computes the
weights from them, so they get no deltas."""

Pairs = list[tuple[torch.Tensor, torch.Tensor]]
"""Pairs of a copy and the model's tensor of which it is a copy."""

_names: weakref.WeakKeyDictionary[Optimizer, list[str]] = weakref.WeakKeyDictionary()
"""The `known_copies` of each optimizer."""


class WeightCopies:
    """Finds and updates the copies of one model's weights.

    Create it before the model is replaced by the run's model: an EMA is recognized by still being equal to the model.
    """

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer], objects: Sequence[Any]) -> None:
        """Search the optimizers, `objects` and the script's variables for copies of the weights.

        objects: the objects with a `state_dict` that the script has passed to `join`.
        """
        self._optimizers = optimizers
        everyone = [with_inner(one) for one in instances_of(Optimizer)] if optimizers else []
        self._states = [_OptimizerState(optimizer, everyone) for optimizer in optimizers]
        for state in self._states:
            state.search(state.sample())
        self._samples: list[_Sample] = []
        """For each optimizer, the values of the check that is under way; empty if there is none."""
        self._check_at, self._judge_at = 1, 0
        self._slow = SlowWeights(self._slow_weights)
        self._slow_names: list[set[str]] = []
        """For each optimizer, the names of the copies that get the deltas of exchanges."""
        self._masters: list[set[str]] | None = None
        """For each optimizer, the names of its master weights: the copies that were equal to the weights after every
        step that was checked. None before the first check."""
        self._has_masters = False
        self.on_delta: Callable[[torch.Tensor, int, torch.Tensor], None] | None = None
        """`SlowWeights.add`, to be called for each delta until the next step has ended; None if no copy needs them."""
        self.averages = MovingAverages(model, optimizers, objects)
        # In this order: steps so far, steps in which the copies are still to restart, and the last value of the
        # daemon's count of replacements.
        self._steps = self._resets = self._copies = 0
        self._took = False
        """Whether the model was replaced, and schedule-free optimizers have not been adapted to that yet."""

    def took_model(self) -> None:
        """Restart all copies from the model, which has been replaced, as by another node's model.

        The optimizers' copies are overwritten at once. Moving averages follow once the script updates them.
        """
        with torch.no_grad():
            for state in self._states:
                for copy, weight in state.pairs(set(known_copies(state.optimizer)) - {ORIGIN}):
                    copy.copy_(weight)
        self._took = True
        self.averages.took_model()

    def before_step(self, copies: int, progress: Callable[[], Progress] | None = None) -> None:
        """Pass on to the copies what has just been added to the model. Call it between adding deltas and the step.

        copies: how often the daemon has replaced the model by a peer's, which it does by sending deltas.
        progress: returns the progress of the run.
        """
        if copies != self._copies and self._steps:
            self._resets = RESET_STEPS
        self._copies = copies
        if self._resets:
            self._resets -= 1
            self.took_model()
        if self._took and progress is not None:
            self._took, run = False, progress()
            _weigh_as_average(self._optimizers, run.steps / max(1, run.nodes))
        if self._masters and self._has_masters:
            with torch.no_grad():
                for state, names in zip(self._states, self._masters, strict=True):
                    for master, weight in state.pairs(names):
                        master.add_(weight - master.to(weight.dtype))  # keeps the digits that the model lacks

    def after_step(self) -> None:
        """Check for copies after steps 1, 2, 3, 4, 8, 16 and so on. Only the first checks wait for the device."""
        self._steps += 1
        if self.on_delta is not None:
            self._slow.after_step()
        if self._steps == self._check_at:
            growth = 2 if self._steps < DOUBLING_STEPS else 4
            self._check_at = self._steps + 1 if self._steps < FIRST_CHECKS else growth * self._steps
            self._samples = [state.sample() for state in self._states]
            is_late = self._steps > FIRST_CHECKS and any(sample.is_on_device for sample in self._samples)
            self._judge_at = self._steps + LATE_STEPS * is_late
        if self._steps == self._judge_at:
            samples, self._samples = self._samples, []
            equal = [state.search(sample) - {ORIGIN} for state, sample in zip(self._states, samples, strict=True)]
            self._masters = [now & before for now, before in zip(equal, self._masters or equal, strict=True)]
            self._slow_names = [
                {name for name in known_copies(optimizer) if name not in masters and not _is_record(name)}
                for optimizer, masters in zip(self._optimizers, self._masters, strict=True)
            ]
            self._has_masters, self.on_delta = any(self._masters), self._slow.add if any(self._slow_names) else None

    def _slow_weights(self) -> Iterator[SlowWeight]:
        """Yield the copies that get the deltas of exchanges."""
        for state, names in zip(self._states, self._slow_names, strict=True):
            yield from state.slow_weights(names)


def known_copies(optimizer: Optimizer) -> list[str]:
    """Return the names under which an optimizer keeps copies of its weights.

    Callers may extend the list in place. Checkpoints store it.
    """
    return _names.setdefault(optimizer, [])


def _weigh_as_average(optimizers: Sequence[Optimizer], steps: float) -> None:
    """Make schedule-free optimizers weigh the model as an average over at least `steps` steps, as other nodes do.

    An optimizer that weighs its own steps far more than those of the other nodes do drifts away from them, and spoils
    the model that its `eval()` gives.
    """
    for group in (group for optimizer in optimizers for group in optimizer.param_groups if "weight_sum" in group):
        rate = max(float(group["lr"]), float(group.get("lr_max", 0.0)))
        group["weight_sum"] = max(group["weight_sum"], steps * rate ** group.get("weight_lr_power", 2.0))


def _is_record(name: str) -> bool:
    """Return whether a copy of this name only records earlier weights."""
    return name == ORIGIN or not RECORDS.isdisjoint(name.lower().split("_"))


def _first(tensor: torch.Tensor) -> torch.Tensor:
    """Return the first `VALUES` elements of this rank's part of a tensor."""
    return local_part(tensor).reshape(-1)[:VALUES]


class _Sample:
    """Some values of an optimizer's possible copies and of their weights, which may still be on their way."""

    def __init__(self, by_name: dict[str, Pairs]) -> None:
        self._names: list[str] = []
        """A name for each two tensors of the readback: values of a weight, and their difference from the copy's."""
        parts = []
        for name, pairs in by_name.items():
            for copy, weight in pairs[:: len(pairs) // TENSORS + 1]:
                self._names.append(name)
                parts += [own := _first(weight), _first(copy).to(weight.dtype) - own]
        self.is_on_device = not all(part.is_cpu for part in parts)
        self._readback = Readback(parts)

    def distances(self) -> dict[str, float]:
        """Return for each name `norm(copies - weights) / norm(weights)`. Waits if the values have not arrived."""
        values, distances = self._readback.values(), {}
        for name in dict.fromkeys(self._names):
            places = [2 * at for at, one in enumerate(self._names) if one == name]
            weights, differences = (np.concatenate([values[at + part] for at in places]) for part in (0, 1))
            # A few values may be close by chance.
            if len(weights) >= TENSORS and (size := float(np.linalg.norm(weights))):
                distances[name] = float(np.linalg.norm(differences)) / size
        return distances


class _OptimizerState:
    """The tensors that one optimizer keeps for its weights, with those of the optimizers around and inside it."""

    def __init__(self, optimizer: Optimizer, everyone: Sequence[Sequence[Optimizer]]) -> None:
        """`everyone` has the result of `with_inner` for each optimizer in the process."""
        self.optimizer = optimizer
        related = (one for parts in (with_inner(optimizer), *everyone) if optimizer in parts for one in parts)
        self._parts = list({id(one): one for one in related}.values())

    def sample(self) -> _Sample:
        """Start to read some values of each possible copy."""
        by_name: dict[str, Pairs] = {}
        for name, copy, weight in self._named():
            by_name.setdefault(name, []).append((copy, weight))
        return _Sample(by_name)

    def search(self, sample: _Sample) -> set[str]:
        """Add the copies that a sample shows to the `known_copies`; return the names of those equal to the weights."""
        distances, known = sample.distances(), known_copies(self.optimizer)
        found = {name for name, distance in distances.items() if distance < CLOSE}
        # Late in a run, as in a script's own checkpoint, the `z` of a schedule-free optimizer is far from the weights.
        if any("weight_sum" in group for group in self.optimizer.param_groups):
            found.add("z")
        known += sorted(found.difference(known))
        return {name for name, distance in distances.items() if distance == 0}

    def pairs(self, names: Collection[str]) -> Pairs:
        """Return the tensors that have one of these names, each with its weight."""
        return [(copy, weight) for name, copy, weight in self._named() if name in names] if names else []

    def slow_weights(self, names: Collection[str]) -> Iterator[SlowWeight]:
        """Yield the tensors that have one of these names, unless they are views of their weight."""
        schedule_free = {
            id(weight): group
            for group in self.optimizer.param_groups
            if "train_mode" in group and "weight_sum" in group and "x" not in names
            for weight in group["params"]
        }
        for name, copy, weight in self._named() if names else ():
            if name in names and local_part(copy).data_ptr() != local_part(weight).data_ptr():
                yield SlowWeight(copy, weight, schedule_free.get(id(weight)) if name == "z" else None)

    def _kept(self) -> Iterator[tuple[str, Any, torch.Tensor]]:
        """Yield (name, value, weight) for everything that the optimizers keep for each weight.

        The values come from `optimizer.state`, and from lists with one entry for each weight, in the optimizers'
        attributes or the parameter groups. A list in an attribute may also have one such list for each group.
        """
        groups = self.optimizer.param_groups
        weights = [weight for group in groups for weight in group["params"]]
        states = (vars(part).get("state") for part in self._parts)
        for state in {id(one): one for one in (self.optimizer.state, *states) if isinstance(one, dict)}.values():
            for weight in weights:
                yield from ((name, value, weight) for name, value in state.get(weight, {}).items())
        for holder, own in (*((vars(one), weights) for one in self._parts), *((one, one["params"]) for one in groups)):
            for name, values in holder.items():
                if isinstance(values, list) and name != "params":
                    flat = [one for value in values for one in (value if isinstance(value, list) else [value])]
                    if len(flat) == len(own):
                        yield from ((name, value, weight) for value, weight in zip(flat, own, strict=True))

    def _named(self) -> Iterator[tuple[str, torch.Tensor, torch.Tensor]]:
        """Like `_kept`, but yield each possible copy once: a float tensor with its weight's shape and device."""
        seen: set[int] = set()
        for name, value, weight in self._kept():
            fits = isinstance(value, torch.Tensor) and value.shape == weight.shape and value.device == weight.device
            if fits and value is not weight and is_weight(value) and id(value) not in seen:
                seen.add(id(value))
                yield name, value, weight

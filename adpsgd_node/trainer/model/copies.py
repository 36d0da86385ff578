"""Keep a script's copies of the weights in step with the model: master or slow weights, an EMA, a target network.

The script expects that only its optimizer changes the weights, and that it makes all steps of the training. On a node
of a run, neither holds.

`WeightCopies` handles changes from outside. When a node takes over another node's model, all copies restart from that
model. An optimizer's master weights also receive what exchanges add to the model, or else the next step would erase it.
The script does not declare its copies, so they are recognized by their values.

`MovingAverages` keeps the horizon of an exponential moving average (EMA), although this node makes fewer steps than one
machine would.
"""

from __future__ import annotations

import functools
import sys
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from adpsgd_node.core.loop.passes import Run
from adpsgd_node.core.loop.steps import Steps
from adpsgd_node.trainer.model.sharded import local_part
from adpsgd_node.trainer.progress import Progress
from adpsgd_node.trainer.search import own_instances

VALUES = 256
"""Number of leading elements by which two tensors are compared."""
TENSORS = 16
"""Most parameters whose copies are compared."""
CLOSE = 0.3
"""Relative distance from the weights below which an optimizer's state counts as a copy of them. The distance of a
momentum is about 1."""
RESET_STEPS = 8
"""Steps that a model copied from a peer during training may take to reach the device. The copies of the weights restart
from the model at each of these steps."""
MAX_DEPTH = 4
"""Most levels of nested containers in which an object's state is searched for tensors."""

Pairs = list[tuple[torch.Tensor, torch.Tensor]]
"""Pairs of a copy and the model's tensor of which it is a copy."""

_names: weakref.WeakKeyDictionary[Optimizer, list[str]] = weakref.WeakKeyDictionary()
"""The `known_copies` of each optimizer."""

UPDATES = (
    ("torch.optim.swa_utils", "AveragedModel", "update_parameters"),
    ("timm.utils.model_ema", "ModelEma", "update"),
    ("timm.utils.model_ema", "ModelEmaV2", "update"),
    ("timm.utils.model_ema", "ModelEmaV3", "update"),
    ("diffusers.training_utils", "EMAModel", "step"),
)
"""Module, class and update method of the moving averages whose updates `MovingAverages` repeats."""
MAX_REPEATS = 16
"""Most updates for one call, as each reads the whole model. On a node that would need more, the average has a longer
horizon than on one machine."""


class WeightCopies:
    """Finds and updates the copies of one model's weights.

    Create it before the model is replaced by the run's model: an EMA is recognized by still being equal to the model.
    """

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer], objects: Sequence[Any]) -> None:
        """Search the optimizers, `objects` and all other modules of the model's class for copies of the weights.

        objects: the objects with a `state_dict` that the script has passed to `join`.
        """
        self._optimizers = optimizers
        for optimizer in optimizers:
            _search_at(optimizer)
        self._masters: list[set[str]] | None = None
        """For each optimizer, the names of its master weights: the copies that were equal to the weights after every
        step that was checked. None before the first check."""
        self._twins = [
            twin for one in (*objects, *_other_modules(model, objects)) if (twin := _Twin(one, model)).places
        ]
        # In this order: steps so far, steps since the model was replaced, steps in which the copies are still to
        # restart, and the last value of the daemon's count of replacements.
        self._steps = self._since = self._resets = self._copies = 0
        self._took = False
        """Whether the model was replaced, and schedule-free optimizers have not been adapted to that yet."""

    def took_model(self) -> None:
        """Restart all copies from the model, which has been replaced, as by another node's model.

        The optimizers' copies are overwritten at once. Those of other objects follow once they change; see `_Twin`.
        """
        with torch.no_grad():
            for optimizer in self._optimizers:
                for copy, weight in _pairs(optimizer, known_copies(optimizer)):
                    copy.copy_(weight)
        self._since, self._took = 0, True
        for twin in self._twins:
            twin.restart()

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
        if self._masters and any(self._masters):
            with torch.no_grad():
                for optimizer, names in zip(self._optimizers, self._masters, strict=True):
                    for master, weight in _pairs(optimizer, names):
                        master.add_(weight - master.to(weight.dtype))  # keeps the digits that the model lacks

    def after_step(self) -> None:
        """Check for copies after steps 1, 2, 3, 4, 8, 16 and so on, and likewise after the model was replaced.

        The checks become rare because reading values waits for the device.
        """
        self._steps, self._since = self._steps + 1, self._since + 1
        if self._steps.bit_count() == 1 or self._steps == 3:
            equal = [_search_at(optimizer) for optimizer in self._optimizers]
            self._masters = [now & before for now, before in zip(equal, self._masters or equal, strict=True)]
        if self._since.bit_count() == 1:
            for twin in self._twins:
                twin.compare()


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


def _search_at(optimizer: Optimizer) -> set[str]:
    """Add the copies found in an optimizer to its `known_copies`; return the names of those equal to the weights."""
    distances, known = _distances(optimizer), known_copies(optimizer)
    known += [name for name, distance in distances.items() if distance < CLOSE and name not in known]
    return {name for name, distance in distances.items() if distance == 0}


class _Twin:
    """An object that had the model's weights at `join`, such as an EMA or a target network.

    It may also be a fixed reference model, which must keep its values. So after the model was replaced, a twin is
    overwritten only once the script is seen to change it.
    """

    def __init__(self, holder: Any, model: nn.Module) -> None:
        """Match the tensors of `holder` with those of the model by their values; `places` is empty if it is no twin."""
        self.places: dict[int, torch.Tensor] = {}
        """For the index of each copy among the holder's tensors, the model's tensor of which it is a copy."""
        self._holder = weakref.ref(holder) if isinstance(holder, nn.Module) else lambda: holder
        self._values: list[Any] | None = None
        """A sample of the twin's values from when the model was replaced. None if the twin is not outdated."""
        own, tensors = [*model.state_dict(keep_vars=True).values()], list(_tensors(_state(holder)))
        own = [one for one in own if isinstance(one, torch.Tensor) and one.is_floating_point()]
        if not tensors or not {one.shape for one in own} & {one.shape for one in tensors}:
            return
        alike, addresses, at = dict[Any, list[int]](), {local_part(one).data_ptr() for one in own}, -1
        for place, tensor in enumerate(own):
            alike.setdefault(_fingerprint(tensor), []).append(place)
        for place, tensor in enumerate(tensors):
            if local_part(tensor).data_ptr() not in addresses and (found := alike.get(_fingerprint(tensor))):
                # Several tensors, such as biases, may be equal. Take the next match, as twin and model have one order.
                at = next((one for one in found if one > at), found[0])
                self.places[place] = own[at]
        # A twin must have copies of at least half of the trained elements.
        trained = sum(one.numel() for one in own if one.requires_grad)
        if 2 * sum(one.numel() for one in self.places.values() if one.requires_grad) < trained or not trained:
            self.places = {}

    def restart(self) -> None:
        """Mark the twin as outdated, and sample its values so that `compare` can tell if the script changes them."""
        self._values = self._sample() if self._values is None else self._values

    def compare(self) -> None:
        """Overwrite an outdated twin with the model's weights, if the script has changed it since `restart`."""
        if self._values is None or (holder := self._holder()) is None or self._values == self._sample():
            return
        self._values, state = None, _state(holder)
        with torch.no_grad():
            for place, tensor in enumerate(_tensors(state)):
                if place in self.places and tensor.shape == self.places[place].shape:
                    tensor.copy_(self.places[place])
        if not isinstance(holder, nn.Module):
            holder.load_state_dict(state)  # its state may be a copy

    def _sample(self) -> list[Any]:
        """Return the fingerprints of up to `TENSORS` of the twin's copies of trained parameters."""
        tensors = enumerate(_tensors(_state(self._holder())))
        trained = [tensor for place, tensor in tensors if place in self.places and self.places[place].requires_grad]
        return [_fingerprint(tensor) for tensor in trained[:: len(trained) // TENSORS + 1]]


def _other_modules(model: nn.Module, objects: Sequence[Any]) -> list[nn.Module]:
    """Return the other instances of the model's class, such as deep copies, except parts of the model or `objects`."""
    known = {id(part) for one in (model, *objects) if isinstance(one, nn.Module) for part in one.modules()}
    return [one for one in own_instances(type(model)) if id(one) not in known and "_modules" in vars(one)]


def _state(holder: Any) -> Any:
    """Return an object's state. A module's tensors are read directly, as a sharded `state_dict` needs all ranks."""
    if isinstance(holder, nn.Module):
        return [[*part.parameters(recurse=False), *part.buffers(recurse=False)] for part in holder.modules()]
    return None if holder is None else holder.state_dict()


def _tensors(state: Any, depth: int = 0) -> Iterator[torch.Tensor]:
    """Yield the dense floating-point tensors with values that `state` contains, in nested containers too."""
    if isinstance(state, torch.Tensor):
        if (
            state.is_floating_point()
            and not state.is_meta
            and state.layout is torch.strided
            and not nn.parameter.is_lazy(state)
        ):
            yield state
    elif isinstance(state, Mapping | list | tuple) and depth < MAX_DEPTH:
        for inner in state.values() if isinstance(state, Mapping) else state:
            yield from _tensors(inner, depth + 1)


def _first(tensor: torch.Tensor) -> torch.Tensor:
    """Return the first `VALUES` elements of this rank's part of a tensor, on the CPU."""
    return local_part(tensor.detach()).reshape(-1)[:VALUES].cpu()


def _fingerprint(tensor: torch.Tensor) -> tuple[Any, ...]:
    return tensor.shape, *_first(tensor).tolist()


def _kept(optimizer: Optimizer) -> Iterator[tuple[str, Any, torch.Tensor]]:
    """Yield (name, value, weight) for everything that an optimizer keeps for each weight.

    The values come from `optimizer.state`, and from lists with one entry for each weight, in the optimizer's attributes
    or its parameter groups.
    """
    weights = [weight for group in optimizer.param_groups for weight in group["params"]]
    for weight in weights:
        yield from ((name, value, weight) for name, value in optimizer.state.get(weight, {}).items())
    for holder, own in ((vars(optimizer), weights), *((group, group["params"]) for group in optimizer.param_groups)):
        for name, values in holder.items():
            if isinstance(values, list) and len(values) == len(own) and name != "params":
                yield from ((name, value, weight) for value, weight in zip(values, own, strict=True))


def _pairs(optimizer: Optimizer, names: Collection[str]) -> Pairs:
    """Return the optimizer's tensors that have one of these names, each with its weight."""
    return [(copy, weight) for name, copy, weight in _named(optimizer) if name in names] if names else []


def _named(optimizer: Optimizer) -> Iterator[tuple[str, torch.Tensor, torch.Tensor]]:
    """Like `_kept`, but yield only possible copies: floating-point tensors with their weight's shape and device."""
    for name, value, weight in _kept(optimizer):
        fits = isinstance(value, torch.Tensor) and value.shape == weight.shape and value.device == weight.device
        if fits and value is not weight and any(True for _ in _tensors(value)):
            yield name, value, weight


def _distances(optimizer: Optimizer) -> dict[str, float]:
    """Return for each name `norm(copies - weights) / norm(weights)`, over a sample of the optimizer's tensors."""
    by_name: dict[str, Pairs] = {}
    for name, copy, weight in _named(optimizer):
        by_name.setdefault(name, []).append((copy, weight))
    distances = {}
    for name, pairs in by_name.items():
        some = pairs[:: len(pairs) // TENSORS + 1]
        weights = torch.cat([_first(weight).double() for _, weight in some])
        copies = torch.cat([_first(copy).to(weight.dtype).double() for copy, weight in some])
        if len(weights) >= TENSORS and (size := float(weights.norm())):  # a few values may be close by chance
            distances[name] = float((copies - weights).norm()) / size
    return distances


class MovingAverages:
    """Repeats the updates of all moving averages in this process, until `close`.

    If the run advances s times as fast as this node trains, the decay d of an EMA must become d^s (Busbridge et al.
    2023, arXiv 2307.13813). The decay is often hidden in a closure, so the update is instead repeated s times on
    average, which has the same effect. That also advances the counters by which libraries warm up their decay. The
    average stays on each node, and is not exchanged.
    """

    def __init__(self, steps: Steps, run: Callable[[], Run]) -> None:
        self._steps, self._run = steps, run
        self._replaced: dict[tuple[type, str], Any] = {}
        """The original methods, by class and name."""
        self._last: weakref.WeakKeyDictionary[Any, tuple[int, int, float]] = weakref.WeakKeyDictionary()
        """For each average: the script's samples and the run's progress at its last call, and the updates owed."""

    def follow_imported(self) -> None:
        """Wrap the update methods in `UPDATES` whose modules the script has imported so far."""
        for module, name, method in UPDATES:
            kind = getattr(sys.modules.get(module), name, None)
            if isinstance(kind, type) and method in vars(kind) and (kind, method) not in self._replaced:
                self._replaced[kind, method] = vars(kind)[method]
                setattr(kind, method, self._repeating(vars(kind)[method]))

    def close(self) -> None:
        """Restore the original methods."""
        for (kind, method), update in self._replaced.items():
            setattr(kind, method, update)
        self._replaced.clear()

    def _repeating(self, update: Callable[..., Any]) -> Callable[..., Any]:
        """Return a method that calls `update` as often as `_updates_due` says."""

        @functools.wraps(update)
        def repeat(average: Any, *args: Any, **kwargs: Any) -> Any:
            for _ in range(self._updates_due(average) - 1):
                update(average, *args, **kwargs)
            return update(average, *args, **kwargs)

        return repeat

    def _updates_due(self, average: Any) -> int:
        """Return how many updates one machine would have made in the place of this call; at least 1.

        That is the run's progress since the last call, divided by the samples that this node has trained meanwhile. A
        fraction of an update is carried over to the next call.
        """
        steps, progress = self._steps, self._run().progress
        samples, earlier, owed = self._last.get(average, (steps.samples, progress, 0.0))
        # A call between two passes over the loader is an update per epoch. It is not repeated, as this node has as many
        # epochs as one machine.
        counts_steps = steps.passes.in_pass or not any(steps.passes.sizes)
        if counts_steps and steps.samples > samples:
            owed += min(MAX_REPEATS, (progress - earlier) / (steps.samples - samples)) - 1
        due = 1 + max(0, int(owed))
        self._last[average] = steps.samples, progress, owed - (due - 1)
        return due

"""Find the *twins* of a model among the script's variables: the containers that may hold a copy of its weights.

A twin is a module, dict, list or tuple whose floating-point tensors have, in order, the shapes of the tensors of the
model, of a large part of it, or of an optimizer. One vector with all these weights is a twin, too. Shapes say nothing
about the purpose: a twin may be a moving average, a target network, a fixed reference or a list of gradients.
`averages.py` tells these apart.

A twin is named by its path from a variable, such as `self.ema.module`, which is the same after a restart. Nothing here
keeps a twin alive, as it has the size of the model.
"""

from __future__ import annotations

import functools
import inspect
import re
import weakref
from collections import deque
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from types import CodeType, FunctionType, ModuleType
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset

from adpsgd_node.source.frames import frames, is_of_script, local_variables
from adpsgd_node.trainer.tensors.sharded import is_sharded, local_part

MAX_DEPTH = 5
"""Most attributes and items on the path from a variable to a twin."""
MAX_OBJECTS = 20_000
"""Most objects that one search visits."""
MAX_ITEMS = 32
"""Most items of a list, tuple or dict that are searched. Longer ones hold data."""
LEAST_PART = 0.02
"""Smallest fraction of the trained elements of which a twin can be a copy."""

_WRAPPER = re.compile(r"EMA|Ema(?![a-z])|Averag|Shadow|Polyak")
"""Matches the names of classes that exist to keep an average, so that their counters count nothing else."""
_CONTAINERS = (dict, list, tuple)
_NOT_SEARCHED = (type, ModuleType, FunctionType, torch.Tensor, Optimizer, DataLoader, Dataset)
_LEAVES = frozenset({type(None), bool, int, float, str, type, ModuleType, FunctionType})
"""The classes of most variables and attributes. These are passed over first, without a call."""

Getter = Callable[[], Any]
"""Returns the object that the script has in some place now; None if there is none."""
Shapes = tuple[torch.Size, ...]


@dataclass(frozen=True, slots=True)
class Twin:
    """A container of the script, and the tensors of the model to which its tensors correspond."""

    name: str
    container: Getter
    wrapper: Getter
    """Returns the object of a class such as `ModelEma` that has the container, or is it."""
    keys: Sequence[Any]
    """The place of each tensor in the container; see `_entries`."""
    weights: Sequence[torch.Tensor]
    """For each key, the model's parameter or buffer."""
    in_model: bool
    """Whether the twin is a part of the model, as the teacher of a `LightningModule` is."""

    def tensors(self, places: Sequence[int] | None = None) -> list[torch.Tensor]:
        """Return this rank's part of the twin's tensors, or of those at these indices of `keys`.

        They are looked up at each call, as scripts also assign new tensors and new containers. The result is empty if
        the script has dropped the twin, or has put other tensors into it.
        """
        container, found = self.container(), []
        for place in range(len(self.keys)) if places is None else places:
            try:
                tensor, weight = _lookup(container, self.keys[place]), self.weights[place]
                if not is_weight(tensor) or (tensor.shape, is_sharded(tensor)) != (weight.shape, is_sharded(weight)):
                    return []
                found.append(local_part(tensor))
                found[-1].data_ptr()  # raises for an output of a CUDA graph that a later call has freed
            except (LookupError, AttributeError, TypeError, RuntimeError):
                return []
        return found

    def addresses(self) -> set[int]:
        """Return where the twin has its copies of parameters, except those that it shares with the model."""
        pairs = zip(self.tensors(), self.weights, strict=False)
        found = {own.data_ptr() for own, weight in pairs if isinstance(weight, nn.Parameter)}
        return found - {local_part(weight).data_ptr() for weight in self.weights}


@dataclass(frozen=True, slots=True)
class _Part:
    """The key of one tensor in a vector that has all weights."""

    first: int
    shape: torch.Size


class TwinSearch:
    """Searches the script's variables for the twins of one model."""

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer], roots: Mapping[str, Any]) -> None:
        """Note the shapes by which twins are recognized.

        roots: objects to search besides the variables on the stack, by name.
        """
        self._roots = {name: _reference(one) for name, one in roots.items()}
        self._parts = weakref.WeakSet(model.modules())
        groups = [[group["params"] for group in optimizer.param_groups] for optimizer in optimizers]
        stepped = [[one for group in own for one in group] for own in groups]
        self.trained = {id(one) for one in model.parameters() if one.requires_grad}
        """The `id` of each parameter that the script trains."""
        self.trained.update(id(one) for own in stepped for one in own)
        self.statistics = {id(one) for name, one in model.named_buffers() if ".running_" in f".{name}"}
        """The `id` of each buffer with running statistics. Others are constants, which may be infinite."""
        self._learning = {id(one): one for one in model.modules() if self._trained_elements(list(one.parameters()))}
        """The modules with a trained parameter, which are no copies, by their `id`."""
        self._layers = {id(one): one for one in model.modules() if one is not model and self._is_plain_layer(one)}
        """The layers that neither are twins nor have any, by their `id`. They are most of a script's objects."""
        least = max(1.0, LEAST_PART * self._trained_elements(list(model.parameters())))
        sources: list[Sequence[torch.Tensor]] = [*stepped]
        for module in model.modules():
            if self._trained_elements(parameters := list(module.parameters())) >= least:
                with_ties = [one for _, one in module.named_parameters(remove_duplicate=False)]
                state = [one for _, one in _entries(module)]
                sources += [state, parameters, with_ties, [one for one in parameters if one.requires_grad]]
                sources += [[one for _, one in _entries(module, persistent=True)], [*parameters, *module.buffers()]]
        self._sources: dict[Shapes, list[list[torch.Tensor]]] = {}
        """The lists of the model's tensors that a twin may be a copy of, by their shapes."""
        for source in sources:
            dense = [one for one in source if is_weight(one)]
            for tensors in (dense, [one for one in dense if one.dim()]):
                alike = self._sources.setdefault(tuple(one.shape for one in tensors), [])
                is_new = all(list(map(id, tensors)) != list(map(id, other)) for other in alike)
                if is_new and self._trained_elements(tensors) >= least:
                    alike.append(tensors)
        self._vectors = {sum(map(torch.Size.numel, shapes)): shapes for shapes in self._sources if len(shapes) > 1}
        """The keys of `_sources`, by the length of a vector with all their elements."""

    def run(self) -> Iterator[list[Twin]]:
        """Yield, for each container that is a twin, one `Twin` for each part of the model that has its shapes.

        Reads no values, so it does not wait for a device.
        """
        queue = deque((name, get(), get, _nothing, 0) for name, get in self._roots.items())
        queue += ((name, value, get, _nothing, 0) for name, value, get in _variables())
        seen: dict[int, Any] = {}
        while queue and len(seen) < MAX_OBJECTS:
            name, thing, get, wrapper, depth = queue.popleft()
            if id(thing) in seen:
                continue
            seen[id(thing)] = thing
            kind = type(thing)  # unlike `isinstance`, this runs no code of a proxy
            if not issubclass(kind, (*_CONTAINERS, torch.Tensor)) and _WRAPPER.search(kind.__name__):
                wrapper = get
            try:
                twins = self._twins(name, thing, get, wrapper)
                inside = [] if twins or depth >= MAX_DEPTH else list(_inside(thing, self._layers))
            except Exception:  # noqa: S112 - a foreign object may raise anything, and is then no twin
                continue
            if twins and twins[0].addresses():  # without any, it is the model's own `state_dict`
                yield twins
            for label, key, inner in inside:
                queue.append((name + label, inner, functools.partial(_inner, get, key), wrapper, depth + 1))

    def _twins(self, name: str, thing: Any, get: Getter, wrapper: Getter) -> list[Twin]:
        """Return the ways in which an object is a twin."""
        kind = type(thing)
        if issubclass(kind, torch.Tensor):
            shapes = self._vectors.get(thing.numel(), ()) if is_weight(thing) and thing.dim() == 1 else ()
            ends = [0]
            for shape in shapes:
                ends.append(ends[-1] + shape.numel())
            parts = list(map(_Part, ends, shapes))
            return [Twin(name, get, wrapper, parts, weights, False) for weights in self._sources.get(shapes, ())]
        is_module = issubclass(kind, nn.Module) and "_modules" in vars(thing)
        if not (is_module or issubclass(kind, _CONTAINERS)) or id(thing) in self._learning:
            return []
        entries = [(key, one) for key, one in _entries(thing) if is_weight(one)]
        if any(id(one) in self.trained for _, one in entries):
            return []
        in_model = is_module and thing in self._parts
        for tried in (entries, [(key, one) for key, one in entries if one.dim()]):  # a wrapper may add its decay
            if sources := self._sources.get(tuple(one.shape for _, one in tried)):
                return [Twin(name, get, wrapper, [key for key, _ in tried], weights, in_model) for weights in sources]
        return []

    def _is_plain_layer(self, module: nn.Module) -> bool:
        """Return whether a module is one of torch's own layers, and is trained or has no tensors."""
        holds_others = module._modules or isinstance(module, nn.Sequential | nn.ModuleList | nn.ModuleDict)
        is_layer = (
            type(module).__module__.startswith("torch.nn.") and type(module) is not nn.Module and not holds_others
        )
        return is_layer and (id(module) in self._learning or not (module._parameters or module._buffers))

    def _trained_elements(self, tensors: Sequence[torch.Tensor]) -> int:
        return sum(one.numel() for one in tensors if id(one) in self.trained)


def is_weight(thing: Any) -> bool:
    """Return whether an object is a dense floating-point tensor with values, and is not quantized."""
    return (
        issubclass(type(thing), torch.Tensor)
        and not nn.parameter.is_lazy(thing)
        and thing.is_floating_point()
        and not thing.is_meta
        and thing.layout is torch.strided
        # torchao's quantized tensors show the dtype of their values, and bitsandbytes may pack its bits in floats.
        and not hasattr(getattr(thing, "_local_tensor", thing), "__tensor_flatten__")
        and getattr(thing, "quant_state", None) is None
    )


def _entries(container: Any, *, persistent: bool = False) -> list[tuple[Any, Any]]:
    """Return the keys and values of a container; none for a dict or list that does not begin with a tensor.

    A module's tensors are in the order of `state_dict`, which is not called, as a sharded one needs all ranks.

    persistent: leave out the buffers that are not in `state_dict`.
    """
    if isinstance(container, nn.Module):
        return [
            ((path.split(".") if path else [], slot), tensor)
            for path, part in container.named_modules(remove_duplicate=False)
            for slot, tensor in (*part._parameters.items(), *part._buffers.items())
            if not (persistent and slot in part._non_persistent_buffers_set)
        ]
    first = next(_items(container), (None, None))[1]
    return list(_items(container)) if issubclass(type(first), torch.Tensor) else []


def _items(container: Any) -> Iterator[tuple[Any, Any]]:
    """Iterate over the keys and values of a dict, list or tuple, without the methods of a subclass, which may load."""
    if isinstance(container, dict):
        return iter(dict.items(container))
    return enumerate(list.__iter__(container) if isinstance(container, list) else tuple.__iter__(container))


def _lookup(container: Any, key: Any) -> Any:
    """Return a container's tensor with a key of `_entries`, or a view of a `_Part` of a vector."""
    if isinstance(key, _Part):
        return container.detach()[key.first : key.first + key.shape.numel()].view(key.shape)
    if not isinstance(container, nn.Module):
        return dict.get(container, key) if isinstance(container, dict) else container[key]
    path, slot = key
    for name in path:
        container = container._modules[name]
    return container._parameters[slot] if slot in container._parameters else container._buffers[slot]


def _attributes(thing: Any) -> dict[str, Any]:
    """Return the attributes of an object, including a module's submodules."""
    try:
        found = object.__getattribute__(thing, "__dict__")
    except (AttributeError, TypeError):
        return {}
    if not issubclass(type(thing), nn.Module):
        return found if type(found) is dict else {}
    return {name: one for name, one in found.items() if name not in _OF_TORCH} | dict(thing._modules.items())


_OF_TORCH = frozenset(vars(nn.Module()))
"""The attributes that each module has."""


def _inside(thing: Any, left_out: Container[int]) -> Iterator[tuple[str, Any, Any]]:
    """Yield what an object refers to and may lead to a twin, each with its spelling in a path and its key.

    left_out: the `id` of objects that do not.
    """
    kind = type(thing)
    if issubclass(kind, _CONTAINERS):
        pairs, label = list(islice(_items(thing), MAX_ITEMS)), "[{!r}]"
    elif issubclass(kind, _NOT_SEARCHED) or str(kind.__module__).startswith("adpsgd_node."):
        return
    else:
        pairs, label = list(_attributes(thing).items()), ".{}"
    for key, inner in pairs:
        if type(inner) in _LEAVES or id(inner) in left_out:
            continue
        if isinstance(key, str | int | float) and _may_lead_to_twin(inner):
            yield label.format(key), key, inner


def _may_lead_to_twin(thing: Any) -> bool:
    kind = type(thing)
    if issubclass(kind, _CONTAINERS):
        return next(_items(thing), None) is not None
    return issubclass(kind, torch.Tensor) or (kind.__dictoffset__ != 0 and not issubclass(kind, _NOT_SEARCHED))


def _inner(outer: Getter, key: Any) -> Any:
    """Return the item or attribute with this key, of the object that `outer` returns."""
    thing = outer()
    if isinstance(thing, dict):
        return dict.get(thing, key)
    if isinstance(thing, list | tuple):
        return thing[key] if isinstance(key, int) and key < len(thing) else None
    return _attributes(thing).get(key)


def _variables() -> Iterator[tuple[str, Any, Getter]]:
    """Yield the variables of the script's functions on the stack and of their modules, the outermost first."""
    searched = set()
    for frame in reversed([one for one in frames() if is_of_script(one)]):
        if id(frame.f_globals) not in searched:
            searched.add(id(frame.f_globals))
            for name, value in list(frame.f_globals.items()):
                if type(value) in _LEAVES or name[:2] == "__":
                    continue
                # A notebook keeps earlier results under names such as `_3`.
                if _may_lead_to_twin(value) and name.strip("_0123456789"):
                    yield name, value, functools.partial(frame.f_globals.get, name)
        if frame.f_code.co_flags & inspect.CO_OPTIMIZED:
            for name, value in local_variables(frame).items():
                if _may_lead_to_twin(value):
                    by_name = issubclass(type(value), (*_CONTAINERS, torch.Tensor))
                    yield name, value, functools.partial(_local, frame.f_code, name) if by_name else _reference(value)


def _local(code: CodeType, name: str) -> Any:
    """Return a variable of the running function with this code."""
    return next((local_variables(frame).get(name) for frame in frames() if frame.f_code is code), None)


def _reference(thing: Any) -> Getter:
    try:
        return weakref.ref(thing)
    except TypeError:
        return lambda: thing


def _nothing() -> None:
    return None

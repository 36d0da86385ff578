"""Read and set the fields of any object of a script, without running the script's code.

A *field* is a variable, an attribute or an item. A view leaves out what no training depends on: the objects that only
write output, and those of the node. It also leaves out what the node's checkpoint has, such as an optimizer's moments.
"""

from __future__ import annotations

import contextlib
import datetime
import enum
import functools
import gc
import io
import itertools
import numbers
import operator
import os
import queue
import re
import sys
import threading
import types
import weakref
import zlib
from collections import OrderedDict, namedtuple
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import PurePath
from typing import Any, TypeVar

import numpy as np
import torch
from torch.utils.data import DataLoader

from adpsgd_node.resume.epochs import content
from adpsgd_node.source.frames import local_variables
from adpsgd_node.source.loop_names import LoopNames
from adpsgd_node.source.places import set_local
from adpsgd_node.source.syntax import SOURCES

FILE_TRACKERS = ("torch.utils.tensorboard", "tensorboardX")
TRACKERS = (*FILE_TRACKERS, "wandb", "mlflow", "comet_ml", "neptune", "clearml", "visdom")
UNREAD = (
    *TRACKERS,
    *("logging", "loguru", "tqdm", "rich", "matplotlib", "tensorboard", "csv", "_csv", "tempfile", "typing", "_abc"),
    *("threading", "_thread", "concurrent", "torch._dynamo", "torch.distributed", "adpsgd_node"),
)
"""The packages whose objects write output, or are a part of the process and not of the training."""
MAX_CHILDREN = 128
"""Most objects in one container that are read in turn. Of more, as in a list of samples, only the last few are."""

_BASIC = frozenset({*sys.stdlib_module_names, "torch", "numpy", "pandas", "accelerate"})
"""Libraries whose global variables are compared only if the loop assigns them. `Process` has their settings."""
_FIELD_OF_TUPLE = type(vars(namedtuple("_Named", "field"))["field"])
_VALUES = (
    *(type(None), numbers.Number, np.generic, str, bytes, range, slice, frozenset, enum.Enum, PurePath, re.Pattern),
    *(datetime.date, datetime.timedelta, torch.dtype, torch.device, np.dtype, types.CodeType),
    *(_FIELD_OF_TUPLE, types.MemberDescriptorType),
)
_OF_ACCELERATE = ("step", "iteration", "scaler", "optimizer", "scheduler", "base_dataloader", "gradient_state")
"""With `plugin_kwargs`, the attributes of Accelerate's objects that outlast a pass."""
_OF_TORCH = frozenset({"_iterator", "_opt_called", "_flat_weights", "_flat_weight_refs", "_per_optimizer_states"})
"""Attributes in which torch caches what follows from other attributes, or from the step under way."""
_MEMBERS = ("_parameters", "_buffers", "_modules")

Key = str | int
T = TypeVar("T")


def once_per_class(function: Callable[[type], T]) -> Callable[[type], T]:
    """Cache a function of a class. mypy does not accept a class as the argument of a `functools.cache`."""
    return functools.cache(function)


class Access(enum.Enum):
    """What the node can do with an object."""

    SET = enum.auto()
    """It can compare all fields, and set them."""
    COMPARE = enum.auto()
    """It can compare all fields, but a change may go along with one that it cannot see."""
    SAMPLE = enum.auto()
    """It sees only a part, so the source must show that the loop does not write to the object."""
    NONE = enum.auto()
    """Merely using the object changes it, as with an iterator, so the source must not mention it."""


@dataclass(slots=True)
class View:
    """One object at one moment."""

    fields: Mapping[Any, Any]
    access: Access = Access.SET
    content: Any = None
    """`content.Items` or a `content.digest`; None for an object that has only fields."""
    children: Iterable[tuple[Key, Any]] | None = None
    """The objects inside that are to be read in turn; None for the values of `fields`."""


class Process:
    """Stands for the global settings that change what a training computes."""


@once_per_class
def is_value(kind: type) -> bool:
    """Return whether the objects of a class never change, so that `==` compares them."""
    return issubclass(kind, _VALUES)


class Viewer:
    """Makes the views for one loop."""

    def __init__(self, names: LoopNames, *, follows_passes: bool = False) -> None:
        """names: those in the loop's code, by which it may reach the objects of a library.

        follows_passes: whether the node itself takes an open pass over the training data to its place after a restart.
        """
        self.follows_passes = follows_passes
        self._mentioned, self._assigned = sorted(names.mentioned), sorted(names.assigned)
        self._by_class: dict[type, Callable[[Any], View]] = {}

    def __call__(self, thing: Any) -> View:
        if (kind := type(thing)) not in self._by_class:
            self._by_class[kind] = self._choose(_class_of(thing))
        return self._by_class[kind](thing)

    def _choose(self, kind: type) -> Callable[[Any], View]:
        # Data sets, samplers and loaders all derive from `typing.Generic`, which says nothing about their use.
        modules = [str(base.__module__) for base in kind.__mro__ if base is kind or base.__module__ != "typing"]
        if issubclass(kind, threading.local | threading.Event):
            return lambda thing: View(dict(vars(thing).items()), Access.COMPARE)
        if not issubclass(kind, torch.Tensor | torch.nn.Module) and any(map(_is_unread, modules)):
            if _is_own(_own_dict(sys.modules.get(modules[0]))):  # the script's subclass may have data of its own
                return lambda thing: View(_only(_own_dict(thing), self._assigned))
            return lambda _: View(_process_settings() if kind is Process else {}, Access.COMPARE)
        if modules[0].startswith("accelerate."):
            return lambda thing: View(_only(_attributes(thing), (*_OF_ACCELERATE, "plugin_kwargs")))
        if kind is type(os.environ) or any(name.startswith(("pandas", "multiprocessing.managers")) for name in modules):
            return lambda thing: View({"shape": getattr(thing, "shape", None)}, Access.SAMPLE)
        choices: list[tuple[Any, Callable[[Any], View]]] = [
            (dict, self._mapping),
            ((*content.SEQUENCES, tuple), _sequence),
            (torch.Tensor, _tensor),
            ((set, np.ndarray, *content.GENERATORS), _with_digest),
            (np.random.Generator, lambda generator: View({"bit_generator": generator.bit_generator})),
            (torch.nn.Module, _module),
            (torch.optim.Optimizer, _optimizer),
            (DataLoader, _loader),
            (type, self._class),
            (types.FunctionType, _function),
            (types.ModuleType, lambda module: View({"__dict__": object.__getattribute__(module, "__dict__")})),
            (types.FrameType, lambda frame: View(local_variables(frame))),
            (types.CellType, _cell),
            ((types.BuiltinMethodType, types.MethodWrapperType), lambda method: View({"__self__": method.__self__})),
            (weakref.ref, lambda _: View({})),
            (io.IOBase, lambda file: View({}, Access.SET if file.closed or file.writable() else Access.NONE)),
        ]
        if chosen := next((view for kinds, view in choices if issubclass(kind, kinds)), None):
            return chosen
        if kind is types.GeneratorType and self.follows_passes:
            return _generator
        if issubclass(kind, queue.Queue) and self.follows_passes:  # as of a thread that reads the pass ahead
            return lambda _: View({}, Access.NONE)
        if any("__next__" in vars(base) for base in kind.__mro__):
            return lambda _: View({}, Access.NONE)
        constructors = (vars(base).get("__new__") for base in kind.__mro__[:-1] if base is not types.SimpleNamespace)
        is_native = types.BuiltinFunctionType in map(type, constructors) or "__module__" not in vars(kind)
        return _native if is_native and kind is not types.SimpleNamespace else lambda thing: View(_attributes(thing))

    def _mapping(self, mapping: dict[Any, Any]) -> View:
        keys = dict.keys(mapping)
        if "__name__" in keys and ("__builtins__" in keys or "__spec__" in keys):
            return self._variables(mapping, mapping)
        fields = dict(itertools.islice(dict.items(mapping), content.MAX_ITEMS))
        access = Access.SET if len(fields) == len(keys) else Access.SAMPLE
        if not {str, int}.issuperset(map(type, fields)):  # the next start could not find such a key
            fields = dict(enumerate(itertools.chain.from_iterable(fields.items())))
            access = Access.COMPARE if access is Access.SET else access
        if type(mapping) is not dict and (attributes := _own_dict(mapping)):
            fields["__dict__"] = attributes
        return _container(View(fields, access, len(keys) if access is Access.SAMPLE else None), fields.items())

    def _class(self, kind: type) -> View:
        module = sys.modules.get(str(kind.__module__))
        view = self._variables(vars(kind), {} if module is None else _own_dict(module))
        if view.access is Access.SET:
            view.fields = {**view.fields, "__bases__": kind.__bases__, "__module__": module}
        return view

    def _variables(self, variables: Mapping[str, Any], module: Mapping[str, Any]) -> View:
        """Return the view of a module's or a class's variables. Of a library, only those of plain data are compared."""
        name = str(module.get("__name__"))
        if _is_own(module):
            return View(_public(variables))
        fields, used = _only(variables, self._assigned), _only(variables, self._mentioned).items()
        if name.partition(".")[0] in _BASIC or _is_unread(name):
            owners = [item for item in used if issubclass(type(item[1]), type | types.ModuleType | type(os.environ))]
            return View(fields, Access.COMPARE, children=owners)
        for key, value in _public(variables).items():
            if is_value(type(value)):
                fields[key] = value
            elif type(value) in (dict, list, set):  # the objects in there would lead to all of the library
                fields[key] = _shallow(value)
        return View(fields, Access.COMPARE, children=[item for item in used if item[0] not in fields])


def _is_own(module: Mapping[str, Any]) -> bool:
    """Return whether the module with these variables is the project's."""
    return module.get("__name__") == "__main__" or module.get("__file__") in SOURCES


def _public(variables: Mapping[str, Any]) -> dict[Key, Any]:
    return {name: value for name, value in variables.items() if not name.startswith("__")}


def _is_unread(module: str) -> bool:
    return any(module == package or module.startswith(f"{package}.") for package in UNREAD)


def _only(fields: Mapping[Any, Any], names: Iterable[str]) -> dict[Key, Any]:
    return {name: fields[name] for name in names if name in fields}


def _shallow(container: Any) -> tuple[Any, ...]:
    items = container.values() if type(container) is dict else container
    return len(container), *itertools.islice(items, MAX_CHILDREN)


def _process_settings() -> dict[Key, Any]:
    cudnn = torch.backends.cudnn
    try:
        precision: Any = torch.get_float32_matmul_precision(), cudnn.allow_tf32
    except RuntimeError:  # torch refuses these questions once a script has used its newer settings
        precision = torch.backends.cuda.matmul.fp32_precision, getattr(cudnn, "fp32_precision", None)
    algorithms = cudnn.enabled, cudnn.benchmark, cudnn.deterministic, torch.are_deterministic_algorithms_enabled()
    return {"torch.backends": (precision, algorithms, torch.get_default_dtype()), "os.getcwd()": os.getcwd()}


def _container(view: View, items: Iterable[tuple[Key, Any]]) -> View:
    children = view.children = [(key, item) for key, item in items if not is_value(type(item))]
    if len(children) > MAX_CHILDREN:
        view.children, view.access = children[-content.SAMPLE :], Access.SAMPLE
    return view


def _sequence(sequence: Any) -> View:
    if isinstance(sequence, tuple):
        return _container(View({}), enumerate(itertools.islice(tuple.__iter__(sequence), content.MAX_ITEMS)))
    items = content.Items.of(sequence)
    view = View({}, Access.SET if items.stride == 1 else Access.SAMPLE, items)
    is_flat = all(map(is_value, set(map(type, items.items))))
    return view if is_flat else _container(view, zip(itertools.count(0, items.stride), items.items))


def _with_digest(thing: Any) -> View:
    is_large = len(thing) > content.MAX_ITEMS if isinstance(thing, set) else False
    is_large |= isinstance(thing, np.ndarray) and not content.is_small(thing)
    return View({}, Access.SAMPLE if is_large else Access.SET, content.digest(thing))


def tensor_settings(tensor: torch.Tensor) -> dict[str, Any]:
    """Return what a checkpoint does not have of a tensor."""
    hooks = _hooks(tensor._backward_hooks or {}) + _hooks(tensor._post_accumulate_grad_hooks or {})
    flags = {name: value for name, value in vars(tensor).items() if is_value(type(value))}
    return {**flags, "requires_grad": tensor.requires_grad, "dtype": tensor.dtype, "hooks": hooks}


def _tensor(tensor: torch.Tensor) -> View:
    if torch.nn.parameter.is_lazy(tensor):
        return View({})
    access = Access.SET if content.is_small(tensor) else Access.SAMPLE
    return View(tensor_settings(tensor), access, content.digest(tensor))


def _hooks(hooks: Mapping[Any, Any]) -> tuple[Any, ...]:
    return tuple(hook for hook in hooks.values() if not _is_of_node(hook))


def _is_of_node(function: Any) -> bool:
    """Return whether a function is the node's, also inside a wrapper."""
    while inner := function.func if type(function) is functools.partial else _own_dict(function).get("__wrapped__"):
        function = inner
    owner = function if type(function) in (types.FunctionType, types.MethodType) else type(function)
    return str(owner.__module__).startswith("adpsgd_node.")


def _class_of(thing: Any) -> type:
    """Return the class of an object, without the subclass by which the node replaces methods."""
    kind: type = vars(type(thing)).get("_adpsgd_plain_type", type(thing))
    return kind


def _own_dict(thing: Any) -> dict[str, Any]:
    try:
        return object.__getattribute__(thing, "__dict__")  # type: ignore[no-any-return]
    except AttributeError:
        return {}


@once_per_class
def _slots(kind: type) -> dict[str, Any]:
    members = (member for base in kind.__mro__ for member in vars(base).items())
    return {name: slot for name, slot in members if type(slot) is types.MemberDescriptorType and name != "__dict__"}


def _attributes(thing: Any) -> dict[Key, Any]:
    fields: dict[Key, Any] = {"__class__": _class_of(thing)}
    for name, value in _own_dict(thing).items():
        if type(value) is OrderedDict and "_hooks" in name:  # its keys differ between starts
            if value and (hooks := _hooks(value)) and name.endswith("_hooks"):
                fields[name] = hooks
        elif not (name in _OF_TORCH or str(name).startswith("_adpsgd") or (callable(value) and _is_of_node(value))):
            fields[name] = value
    for name, slot in _slots(type(thing)).items():
        with contextlib.suppress(AttributeError):  # the slot is empty
            fields[name] = slot.__get__(thing)
    return fields


def _native(thing: Any) -> View:
    with contextlib.suppress(TypeError, ValueError, BufferError), memoryview(thing) as memory:
        if memory.nbytes <= content.MAX_BYTES:  # such as the number of a `multiprocessing.Value`
            return View({"value": zlib.crc32(memory.tobytes())}, Access.COMPARE)
    fields = _attributes(thing)
    return View({"__state__": tuple(fields.values())}, Access.SAMPLE, children=fields.items())


def _module(module: torch.nn.Module) -> View:
    fields = _attributes(module)
    if type(module).__module__.startswith(("torch.nn.parallel", "torch._dynamo")):  # wrappers, with many caches
        fields = _only(fields, (*_MEMBERS, "training"))
    fields.pop("_non_persistent_buffers_set", None)
    for name in _MEMBERS:
        fields.update(fields.pop(name, {}).items())
    return View(fields)


def _optimizer(optimizer: torch.optim.Optimizer) -> View:
    fields = {name: value for name, value in _attributes(optimizer).items() if name not in ("state", "step")}
    groups = fields.pop("param_groups", ())
    return View(fields | {"param_groups": tuple(range(len(group["params"])) for group in groups)})


def _loader(loader: DataLoader[Any]) -> View:
    fields = _attributes(loader)
    for name in ("sampler", "batch_sampler"):  # the node puts a sampler of its own around the script's
        if _is_of_node(sampler := fields.get(name)):
            fields[name] = _own_dict(sampler).get("own")
    return View(fields)


def _function(function: types.FunctionType) -> View:
    fields: dict[Any, Any] = {"__globals__": function.__globals__}
    if function.__code__.co_filename not in SOURCES:
        return View(fields | _only(vars(function), ["__wrapped__"]), Access.COMPARE)
    fields |= {"__defaults__": function.__defaults__, "__kwdefaults__": function.__kwdefaults__, **vars(function)}
    return View(fields | dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)))


def is_pass(thing: Any) -> bool:
    """Return whether an object is an iterator that the node has given a loader."""
    return type(thing).__module__.startswith("adpsgd_node.") and hasattr(type(thing), "__next__")


def _generator(generator: Any) -> View:
    """Return the view of a generator. One that only hands on pass after pass has no state but its numbers."""
    if (frame := generator.gi_frame) is None:
        return View({}, Access.NONE)
    if str(frame.f_globals.get("__name__")).startswith("adpsgd_node."):  # the node's `itertools.cycle`
        return View({})
    iterators = _iterators_of(generator)
    others = [one for one in iterators.values() if _place_of(one) is None]
    if generator.gi_code.co_filename not in SOURCES or not others or not all(map(is_pass, others)):
        return View({}, Access.NONE)
    numbers = {name: value for name, value in local_variables(frame).items() if is_value(type(value))}
    return View(numbers | {name: place for name, one in iterators.items() if (place := _place_of(one)) is not None})


def _iterators_of(generator: Any) -> dict[str, Any]:
    """Return the iterators that a generator holds, also those of its running loops, by a name for each."""
    held = [*gc.get_referents(generator), *gc.get_referents(generator.gi_frame)]
    iterators = (one for one in held if hasattr(type(one), "__next__"))
    return {f"iterator {number}": one for number, one in enumerate(iterators)}


def _place_of(iterator: Any) -> int | None:
    """Return a number that rises with each item of an iterator that only counts; None for any other iterator."""
    if type(iterator) is type(iter(range(0))):
        return -operator.length_hint(iterator)
    shown = re.fullmatch(r"count\((-?\d+)\)", repr(iterator)) if type(iterator) is itertools.count else None
    return None if shown is None else int(shown[1])


def _set_in_generator(generator: Any, key: str, value: Any) -> None:
    if (iterator := _iterators_of(generator).get(key)) is None:
        set_local(generator.gi_frame, key, value)
        return
    for _ in range(value - (_place_of(iterator) or 0)):
        next(iterator)


def _cell(cell: types.CellType) -> View:
    with contextlib.suppress(ValueError):  # the variable is not set yet
        return View({"__value__": cell.cell_contents})
    return View({})


def _table_of(thing: Any, key: Key) -> Any:
    """Return the dict in which an object keeps a field."""
    if isinstance(thing, dict):
        return thing
    own = _own_dict(thing)
    return own["_buffers"] if isinstance(thing, torch.nn.Module) and key in own["_buffers"] else own


def set_field(thing: Any, key: Any, value: Any) -> None:
    """Assign a field of an object's view."""
    if type(thing) is types.FrameType:
        set_local(thing, key, value)
    elif type(thing) is types.GeneratorType and thing.gi_frame is not None:
        _set_in_generator(thing, key, value)
    elif type(thing) is types.CellType:
        thing.cell_contents = value
    elif isinstance(thing, type):
        type.__setattr__(thing, key, value)
    elif isinstance(thing, torch.Tensor | types.FunctionType) or key in _slots(type(thing)):
        object.__setattr__(thing, key, value)
    else:
        table = _table_of(thing, key)
        (OrderedDict if isinstance(table, OrderedDict) else dict).__setitem__(table, key, value)


def remove_field(thing: Any, key: Key) -> None:
    """Remove an item or an attribute, if the object has it."""
    table = _table_of(thing, key)
    (OrderedDict if isinstance(table, OrderedDict) else dict).pop(table, key, None)

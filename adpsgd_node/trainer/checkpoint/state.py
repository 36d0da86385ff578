"""Capture and restore the trainer's part of a checkpoint: optimizers, random numbers and the script's own objects.

`capture` returns the state as a dictionary, which `StateSaver` writes to a file. `resume` loads such a file when the
script joins.

Files are not trusted. They are read by `torch.load(weights_only=True)`, which returns only tensors and plain values,
and runs no code from the file.
"""

from __future__ import annotations

import codecs
import contextlib
import pickle
import sys
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from functools import partial
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch import serialization

from adpsgd_node.errors import TrainerError
from adpsgd_node.system.utf8 import utf8_path
from adpsgd_node.trainer.checkpoint import moments_size
from adpsgd_node.trainer.checkpoint.optimizer_state import (
    PendingParamGroups,
    given_of,
    keep_changes,
    leading,
    note_given,
    page_again,
    restore_last_step,
    shapes_of,
    stored_last_step,
)
from adpsgd_node.trainer.checkpoint.state_file import storage_bytes
from adpsgd_node.trainer.checkpoint.user_state import MAX_DEPTH, UserState, from_plain, load_all, plain_dict, to_plain
from adpsgd_node.trainer.device.reader import is_paged
from adpsgd_node.trainer.model.averages import MovingAverages
from adpsgd_node.trainer.model.called_modules import CalledModules
from adpsgd_node.trainer.model.copies import known_copies
from adpsgd_node.trainer.model.frozen_saver import FrozenSaver
from adpsgd_node.trainer.random_numbers.randomness import random_states, set_random_states
from adpsgd_node.trainer.reporting.warning import warn
from adpsgd_node.trainer.tensors.sharded import is_sharded, shard_like
from adpsgd_node.trainer.training import Restored, Training

STATE_VERSION = 1
"""Format version of the trainer's part; files of other versions are not read."""

Take = Callable[[torch.Tensor], torch.Tensor]
"""Returns what the saved state holds for a tensor, such as a copy on the CPU."""

_UNREADABLE = (OSError, EOFError, RuntimeError, ValueError, TypeError, KeyError, IndexError, pickle.UnpicklingError)
"""What `torch.load` and `load_state_dict` raise for a damaged or foreign file."""

_SCALAR_MODULES = ("numpy.core.multiarray", "numpy._core.multiarray")
"""The modules in which pickles of numpy 1 and of numpy 2 expect the function `scalar`."""
_SCALAR_CODES = "?bhilqBHILQefdFDSU"
"""numpy's type codes for numbers and texts. The code for Python objects is not among them."""


def capture(
    optimizers: Sequence[torch.optim.Optimizer],
    user: UserState | None = None,
    frozen: FrozenSaver | None = None,
    late: list[torch.Tensor] | None = None,
    *,
    lent: bool = False,
    take_sharded: Take | None = None,
    averages: MovingAverages | None = None,
    called: CalledModules | None = None,
) -> dict[str, Any]:
    """Copy the state that training resumes from: optimizers, random numbers, the script's objects and local buffers.

    Raises `TrainerError` with the name of a value that would need pickle.

    user: the objects given as `join(..., state=...)`.
    frozen: provides the local buffers: small tensors that are not exchanged, and parameters that only this node trains.
    late: if given, the optimizers' tensors on a device are not copied. The result has these tensors themselves, and
        their storages are appended to this list, for `write_state`.
    lent: return the optimizers' own host tensors instead of copies. Use it only if no step follows before the state is
        written.
    take_sharded: copies tensors that `fully_shard` has sharded among the ranks.
    averages: the script's moving averages of the weights. called: the other modules that its training calls.
    """
    take = partial(_take, late, lent, take_sharded or _refuse)
    return {
        "version": STATE_VERSION,
        "optimizers": [_capture_optimizer(optimizer, take) for optimizer in optimizers],
        "random": random_states(),
        "steps_follow": not lent,
        "user": {} if user is None else user.capture(),
        "buffers": {} if frozen is None else frozen.buffers(),
        "reshaped": [] if frozen is None else frozen.reshaped(),
        "averages": {} if averages is None else averages.capture(take),
        "called": {} if called is None else called.capture(),
    }


def take_sharded_state(optimizers: Sequence[torch.optim.Optimizer], take_sharded: Take) -> None:
    """Pass the sharded tensors of the optimizers' state to `take_sharded`, in the order in which `capture` does."""
    for optimizer in optimizers:
        _capture_optimizer(optimizer, lambda tensor: take_sharded(tensor.detach()) if is_sharded(tensor) else tensor)


def _refuse(_: torch.Tensor) -> torch.Tensor:
    """Raise `TrainerError` for a sharded tensor, which the ranks can save only together, while they make steps."""
    raise TrainerError("the ranks, which each have a part of it, make no more steps")


def restore(
    path: str,
    optimizers: Sequence[torch.optim.Optimizer],
    user: UserState | None = None,
    frozen: FrozenSaver | None = None,
    keep_random: Callable[[Mapping[str, Any]], None] = set_random_states,
    common: Mapping[str, Any] | None = None,
    *,
    averages: MovingAverages | None = None,
    called: CalledModules | None = None,
) -> bool:
    """Load a saved state into the script's optimizers and other objects; return whether the optimizers resume from it.

    Settings that the script has changed since the checkpoint override the saved ones. If it has changed the learning
    rate or the schedule, its schedulers start from the beginning.

    A file that cannot be read changes nothing, and a warning says why. If the script's optimizers differ from the saved
    ones, they start without state, as do objects that drive them, such as schedulers; everything else is loaded. A
    warning names objects that only the file or only the script has; the other objects are loaded.

    keep_random: gets the saved states of the random number generators. It is not called if the node made further steps
        after the checkpoint, because these steps have already used those random numbers.
    common: a result of `saved_objects`, possibly from another node, to load instead of that part of the file. The file
        then provides only random numbers and local buffers, and may be missing.
    averages, called: get the script's moving averages of the weights, and the buffers of its other modules.
    """
    mapped: list[weakref.ref[torch.Tensor]] = []

    def read() -> dict[str, Any]:
        if common is not None:
            return _own_part(path) | _objects_in(common)
        if any(_is_far(one) or is_sharded(one) for one in _parameters(optimizers)):
            # From a mapped file, the state reaches a device without a copy on the host, and a rank reads only its rows.
            with contextlib.suppress(OSError, RuntimeError):  # some file systems cannot map files
                stored = _read(path, mmap=True)
                mapped.extend(map(weakref.ref, _tensors_in(stored)))
                return stored
        return _read(path)

    source = path if common is None else "the newest checkpoint of the nodes"
    resumes = _load(read, source, optimizers, user, frozen, keep_random, averages, called)
    # What stays on the host, such as Adam's counters, would keep the file mapped, and on the disk after it is deleted.
    for reference in mapped:
        if (tensor := reference()) is not None:
            tensor.data = tensor.clone()
    return resumes


def _tensors_in(value: Any) -> Iterator[torch.Tensor]:
    if type(value) is torch.Tensor:
        yield value
    elif isinstance(value, dict | list | tuple):
        for entry in value.values() if isinstance(value, dict) else value:
            yield from _tensors_in(entry)


def _load(
    read: Callable[[], dict[str, Any]],
    source: str,
    optimizers: Sequence[torch.optim.Optimizer],
    user: UserState | None,
    frozen: FrozenSaver | None,
    keep_random: Callable[[Mapping[str, Any]], None],
    averages: MovingAverages | None,
    called: CalledModules | None,
) -> bool:
    """Load the state that `read` returns, as `restore` describes. source: its name in warnings."""
    remarks: Sequence[str] = ()
    try:
        stored = read()
        pieces, remarks = (user or UserState({})).match(stored.get("user", {}))
        entries = from_plain(stored["optimizers"])
        misfit, changes, rescheduled = _misfit(entries, optimizers), dict[str, str](), False
        scheduled = any(hasattr(piece[0], "optimizer") for piece in pieces)
        for optimizer, entry in zip(optimizers, () if misfit else entries, strict=False):
            changed, other = keep_changes(optimizer, entry, schedulers=scheduled)
            changes, rescheduled = changes | changed, rescheduled or other
        if misfit or rescheduled:
            pieces = [piece for piece in pieces if not hasattr(piece[0], "optimizer")]  # no schedulers
        if not misfit:
            pieces = [*zip(optimizers, map(_state_of_present_groups, entries, optimizers), strict=True), *pieces]
        before = random_states()
        try:
            set_random_states(stored["random"])  # a trial: raises for damaged states, before anything is loaded
        finally:
            set_random_states(before)
        load_all(pieces)
        if not stored.get("steps_follow"):
            keep_random(stored["random"])
        if frozen is not None:
            frozen.load_buffers(stored.get("buffers", {}), stored.get("reshaped", ()))
        if averages is not None:
            averages.restore(stored.get("averages"))
        if called is not None:
            called.restore(stored.get("called"))
    except (TrainerError, *_UNREADABLE) as error:
        misfit = str(error).partition("\n")[0] or type(error).__name__
        remarks = ()
    if remarks:
        warn(
            "not all objects given as join(..., state={...}) are restored from the checkpoint: "
            f"{'; '.join(remarks)} ({source})"
        )
    if misfit:
        warn(f"the model is restored, but the optimizer starts over, without the state saved in {source}: {misfit}")
        return False
    if changes:
        listed = ", ".join(key if key == "schedule" else f"{key} from {change}" for key, change in changes.items())
        print(
            f"adpsgd-node: the script's settings hold, not the checkpoint's: it has changed {listed}", file=sys.stderr
        )
    for optimizer, entry in zip(optimizers, entries, strict=True):
        page_again(optimizer)
        moments_size.loaded(optimizer, entry.get("moments_size"))
        known_copies(optimizer).extend(entry.get("copies", ()))
        restore_last_step(optimizer, entry.get("last_step"), with_rates=not rescheduled)
        if len(entry["shapes"]) > len(optimizer.param_groups):
            PendingParamGroups(optimizer, entry["state"], entry["shapes"])
    return True


def saved_objects(path: str) -> dict[str, Any] | None:
    """Return the saved state of optimizers and of the script's objects; None, with a warning, if it is unreadable."""
    try:
        return _objects_in(_read(path))
    except (TrainerError, *_UNREADABLE) as error:
        why = str(error).partition("\n")[0] or type(error).__name__
        warn(f"the optimizer state saved in {path} cannot be used: {why}")
        return None


def _objects_in(stored: Mapping[str, Any]) -> dict[str, Any]:
    return {"optimizers": stored["optimizers"], "user": stored.get("user", {})}


def _own_part(path: str) -> dict[str, Any]:
    """Return a file's content, for its random numbers and local buffers.

    If there is no readable file, return a state that leaves random numbers and buffers as they are.
    """
    if path:
        with contextlib.suppress(TrainerError, *_UNREADABLE):  # `saved_objects` has warned
            return _read(path, mmap=True)  # its optimizer state is not used, so it is not read
    return {"random": random_states(), "steps_follow": True}


def resume(
    path: str,
    training: Training,
    user: UserState,
    frozen: FrozenSaver,
    common: Mapping[str, Any] | None = None,
    *,
    from_save: bool = False,
) -> Restored:
    """Restore the state saved at `path`, and return what was restored. An empty path means that there is no file.

    The random number generators are not set here. Their saved states are in the result, for the loop to set at its
    first step. For `common`, see `restore`.

    from_save: whether the script has loaded a checkpoint that it wrote in this run.
    """
    optimizers = training.optimizers
    by_script = training.has_resumed
    rates = [[deepcopy(group.get("lr")) for group in optimizer.param_groups] for optimizer in optimizers]
    kept: list[Mapping[str, Any]] = []
    note_given(optimizers, user.objects, resumed=by_script or from_save)
    positions = [getattr(one, "last_epoch", None) for one in user.objects]
    averages = training.copies.averages
    if not (path or common) or not restore(
        path, optimizers, user, frozen, kept.append, common, averages=averages, called=training.called
    ):
        return Restored(by_script=by_script, random=next(iter(kept), None))
    objects = [one for one, was in zip(user.objects, positions, strict=True) if was is None or one.last_epoch != was]
    return Restored(by_script=by_script, rates=rates, objects=objects, random=next(iter(kept), None))


def _read(path: str, *, mmap: bool = False) -> dict[str, Any]:
    """Return a file's content. Raises `TrainerError` unless it has the format that this version reads."""
    stored = read_state(path, mmap=mmap)
    version = stored.get("version") if isinstance(stored, dict) else None
    if version == STATE_VERSION:
        return dict(stored)
    if type(version) is not int or version < STATE_VERSION:
        raise TrainerError("this file is damaged, or not a saved training state")
    raise TrainerError(
        f"a newer adpsgd-node wrote this file, in format version {version}, and the installed one reads only version "
        f"{STATE_VERSION}. To keep an optimizer's state, install the newer adpsgd-node before you restart a node"
    )


def _capture_optimizer(
    optimizer: torch.optim.Optimizer, take: Callable[[torch.Tensor], torch.Tensor]
) -> dict[str, Any]:
    """Return an optimizer's class, the shapes of its parameters and its state, with tensors as `take` copies them."""
    state, shapes = optimizer.state_dict(), shapes_of(optimizer)
    if (pending := PendingParamGroups.of(optimizer)) is not None:
        pending.append_to(state, shapes)
    kind = type(optimizer)
    return {
        "kind": kind.__qualname__,
        "shapes": shapes,
        "state": _copy_nested(state, kind.__name__, 0, take),
        "given": given_of(optimizer),
        "copies": known_copies(optimizer),
        "last_step": stored_last_step(optimizer),
        "moments_size": moments_size.of(optimizer),
    }


def _misfit(entries: Sequence[Mapping[str, Any]], optimizers: Sequence[torch.optim.Optimizer]) -> str:
    """Return why saved optimizer state does not fit the script's optimizers; empty if it does.

    An optimizer may have fewer parameter groups than were saved: the script may add the others later.
    """
    if len(entries) != len(optimizers):
        return f"the number of optimizers was {len(entries)} when this state was saved, and is {len(optimizers)} now"
    for optimizer, entry in zip(optimizers, entries, strict=True):
        kind, shapes = type(optimizer).__qualname__, shapes_of(optimizer)
        if entry["kind"] != kind:
            return f"the saved state is for the optimizer {entry['kind']}, but the script now uses {kind}"
        if entry["shapes"][: len(shapes)] != shapes:
            return f"the script gives {kind} other parameters or parameter groups than before"
    return ""


def _state_of_present_groups(entry: Mapping[str, Any], optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """Return the saved state of the parameter groups that the optimizer already has."""
    state: dict[str, Any] = entry["state"]
    count = len(optimizer.param_groups)
    if count < len(entry["shapes"]):
        state = leading(state, count)
    parameters = list(_parameters([optimizer]))
    if not any(map(is_sharded, parameters)):
        return state
    own = {
        place: {name: _like(value, parameters[place]) for name, value in values.items()}
        for place, values in state["state"].items()
    }
    return {**state, "state": own}


def _like(value: Any, parameter: torch.Tensor) -> Any:
    """Return this rank's rows of a value that has the shape of a sharded parameter; return other values unchanged."""
    if not (is_sharded(parameter) and isinstance(value, torch.Tensor) and value.shape == parameter.shape):
        return value
    return shard_like(value, parameter)


def _parameters(optimizers: Sequence[torch.optim.Optimizer]) -> Iterator[torch.Tensor]:
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            yield from group["params"]


def _copy_nested(value: Any, where: str, depth: int, take: Callable[[torch.Tensor], torch.Tensor]) -> Any:
    """Copy an optimizer's nested state as tensors and plain values; `take` is applied to the tensors."""
    if type(value) in (str, int, float):
        return value
    if type(value) is dict and _is_usual_state(value):
        taken = map(take, _values_in(value))  # each `zip` below draws as many of these as its dict has keys
        return {place: dict(zip(own, taken, strict=False)) for place, own in value.items()}
    if isinstance(value, torch.Tensor):
        return take(value)
    if isinstance(value, np.generic):  # such as a learning rate from a schedule that is computed with numpy
        value = value.item()
    if depth < MAX_DEPTH:
        if isinstance(value, Mapping):
            pairs = [
                (_copy_nested(key, where, depth + 1, take), _copy_nested(entry, f"{where}[{key!r}]", depth + 1, take))
                for key, entry in value.items()
            ]
            return plain_dict(pairs)
        if isinstance(value, list | tuple):
            copies = [_copy_nested(entry, where, depth + 1, take) for entry in value]
            return copies if isinstance(value, list) else tuple(copies)
    return to_plain(value, where, depth)


def _is_usual_state(state: dict[Any, Any]) -> bool:
    """Return whether a dict has, for the number of each parameter, a dict of plain tensors by name.

    Such a state is copied in one pass, as the training loop waits meanwhile, and a model may have a thousand tensors.
    """
    return (
        {*map(type, state)} == {int}
        and {*map(type, state.values())} == {dict}
        and {*map(type, chain.from_iterable(state.values()))} == {str}
        and {*map(type, _values_in(state))} == {torch.Tensor}
    )


def _values_in(state: dict[int, dict[str, Any]]) -> Iterator[Any]:
    return chain.from_iterable(map(dict.values, state.values()))


def _is_far(tensor: torch.Tensor) -> bool:
    """Return whether a tensor is on a device, not in host memory."""
    return not tensor.is_cpu or (bool(tensor.__dict__) and is_paged(tensor))  # most tensors have no attribute at all


def _take(late: list[torch.Tensor] | None, lent: bool, take_sharded: Take, tensor: torch.Tensor) -> torch.Tensor:
    """Return a copy of a tensor on the CPU, or the tensor itself. For the other arguments, see `capture`."""
    if type(tensor) is torch.Tensor and not (lent or tensor.__dict__ or tensor.requires_grad or _is_far(tensor)):
        return tensor.clone()  # the usual tensor, which no library has marked with an attribute
    own = tensor.detach()
    if is_sharded(tensor):
        return take_sharded(own)
    if type(own) is not torch.Tensor or own.layout is not torch.strided or not own.numel():  # it has no single storage
        return own.to("cpu", copy=not lent)
    if late is not None and _is_far(tensor):
        late.append(storage_bytes(tensor))
        return own
    # A view of a larger storage is never lent: the file would get the whole storage.
    return own.to("cpu", copy=not lent or own.untyped_storage().nbytes() != own.nbytes)


def read_state(path: str, *, mmap: bool = False) -> Any:
    """Return the content of the file, with its tensors on the CPU. Raises what `torch.load` raises.

    A file may have pickled numpy scalars in an optimizer's state, such as a learning rate computed by `numpy.cos`.
    With `weights_only`, torch refuses such a file, so the few functions that rebuild these scalars are allowed while
    the file is read.

    mmap: read each tensor only when it is used.
    """
    # torch pickles bytes and complex numbers as calls, which not all of its versions allow.
    allowed: list[Any] = [bytes, complex, codecs.encode, np.dtype, *map(_scalar_reader, _SCALAR_MODULES)]
    allowed += {type(np.dtype(code)) for code in _SCALAR_CODES}
    # `safe_globals` is missing in torch 2.4, and would also remove the entries that the script has allowed itself.
    of_script = list(serialization.get_safe_globals())
    serialization.add_safe_globals(allowed)
    try:
        with utf8_path(path) as opened:
            return torch.load(opened, map_location="cpu", weights_only=True, mmap=mmap)
    finally:
        serialization.clear_safe_globals()
        serialization.add_safe_globals(of_script)


def _scalar_reader(module: str) -> Callable[[Any, Any], Any]:
    """Return a stand-in for the function `scalar` of this numpy module, which unpickles to a plain Python value."""

    def scalar(dtype: Any, data: Any = b"") -> Any:
        if not isinstance(dtype, np.dtype) or dtype.char not in _SCALAR_CODES:
            raise pickle.UnpicklingError("the file has a numpy value that is neither a number nor a text")
        if not dtype.itemsize:
            return "" if dtype.kind == "U" else b""
        return np.frombuffer(data, np.dtype(dtype.str))[0].item()

    # torch finds an allowed function by its module and name.
    scalar.__module__, scalar.__qualname__ = module, "scalar"
    return scalar

"""Remember the settings that a script gives its optimizers, so that its changes outweigh a checkpoint."""

from __future__ import annotations

import hashlib
import sys
import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.optim import Optimizer

from adpsgd_node.trainer.checkpoint.plain_value import MAX_DEPTH

_RATES = ("lr", "initial_lr", "max_lr", "min_lr")
"""Settings of a group that belong to its schedule."""
_SCHEDULE = "whole schedule"
"""Key of a digest of the schedulers' settings."""
_SCHEDULE_NUMBERS = "schedule"
"""Key of a digest of their numbers alone, without lists and texts. Releases up to 0.3.0 stored only this one."""
_PARAMETERS = ("params", "param_names")
"""Entries of a group that are no settings."""
_CONSTANT = ("weight_decay", "eps")
"""Settings that no scheduler or optimizer of torch changes."""

_given: weakref.WeakKeyDictionary[Optimizer, list[dict[str, str]]] = weakref.WeakKeyDictionary()


def note_given(optimizers: Sequence[Optimizer], objects: Sequence[Any]) -> None:
    """Note the settings of each group, and of the schedulers among `objects`, before a checkpoint changes them."""
    for optimizer in optimizers:
        schedulers = [one for one in objects if hasattr(one, "optimizer")]
        states = [one.state_dict() for one in schedulers]
        numbers = [{key: value for key, value in state.items() if _is_numeric(value)} for state in states]
        schedule = {_SCHEDULE: _digest(_text(states)), _SCHEDULE_NUMBERS: _digest(repr(numbers))}
        _given[optimizer] = [_settings(group) | schedule for group in optimizer.param_groups]


def given_of(optimizer: Optimizer) -> list[dict[str, str]]:
    """Return what `note_given` has noted, for a checkpoint."""
    return _given.get(optimizer, [])


def keep_changes(optimizer: Optimizer, entry: Mapping[str, Any], *, schedulers: bool) -> tuple[dict[str, str], bool]:
    """Put the settings that the script has changed into an optimizer's saved state.

    schedulers: whether any is restored with it. Returns the changes by name, and whether the schedule is another.
    """
    saved, changes = entry["state"].get("param_groups", []), dict[str, str]()
    earlier = entry.get("given") or [_given_before(group, schedulers=schedulers) for group in saved]
    for before, now, group, own in zip(earlier, given_of(optimizer), saved, optimizer.param_groups, strict=False):
        changed = {key for key in now if before.get(key, now[key]) != now[key]}
        if not changed.isdisjoint((_SCHEDULE, _SCHEDULE_NUMBERS)):
            changes["schedule"] = ""
        changed -= {_SCHEDULE, _SCHEDULE_NUMBERS}
        changes |= {key: f"{before[key]} to {now[key]}" for key in sorted(changed)}
        added = own.keys() - group.keys() - {*_RATES, *_PARAMETERS}  # `load_state_dict` would drop them
        group.update({key: own[key] for key in changed | added})
    if rescheduled := not changes.keys().isdisjoint((*_RATES, "schedule")):
        for group, own in zip(saved, optimizer.param_groups, strict=False):
            for key in _RATES:
                group.pop(key, None)
            group.update({key: own[key] for key in _RATES if key in own})
    return changes, rescheduled


def compared(optimizers: Sequence[Optimizer]) -> str:
    """Return what nodes compare, as `name=value; ...`: the script's file, and its optimizers as it gave them."""
    values: dict[str, list[str]] = {"script": _script_digest(), "optimizer": [type(one).__name__ for one in optimizers]}
    for optimizer in optimizers:
        resumed = any(float(state.get("step", 1)) > 0 for state in list(optimizer.state.values())[:1])
        for group in optimizer.param_groups:
            now = {**({} if resumed else group), "lr": group.get("initial_lr", None if resumed else group.get("lr"))}
            for key in ("lr", "momentum", "betas", *_CONSTANT):
                if now.get(key) is not None:
                    values.setdefault(key, []).append(_text(now[key]))
    return "; ".join(f"{key}={'/'.join(dict.fromkeys(each))}" for key, each in values.items() if each)


def _given_before(group: Mapping[str, Any], *, schedulers: bool) -> dict[str, str]:
    """Return what a checkpoint without the script's settings shows of them."""
    rate = "initial_lr" if "initial_lr" in group or schedulers else "lr"
    return {key: value for key, value in _settings(group).items() if key in (rate, *_CONSTANT)}


def _settings(group: Mapping[str, Any]) -> dict[str, str]:
    return {key: _text(value) for key, value in group.items() if key not in _PARAMETERS}


def _is_numeric(value: Any) -> bool:
    return isinstance(value, int | float) or (isinstance(value, tuple) and all(map(_is_numeric, value)))


def _text(value: Any, depth: int = 0) -> str:
    """Return a setting as a text that is the same at each start of an unchanged script."""
    if isinstance(value, torch.Tensor) and value.numel() == 1 and not value.requires_grad:
        value = value.item()
    elif isinstance(value, np.ndarray | np.generic):
        value = value.tolist()
    if value is None or isinstance(value, bool | str):
        return str(value)
    if isinstance(value, int | float):
        return f"{float(value):.6g}"
    if depth < MAX_DEPTH:
        if isinstance(value, tuple | list):
            return ",".join(_text(entry, depth + 1) for entry in value)
        if isinstance(value, set | frozenset | Mapping):  # sorted, as their order may differ between two starts
            entries = value.items() if isinstance(value, Mapping) else value
            return "{" + " ".join(sorted(_text(entry, depth + 1) for entry in entries)) + "}"
    return str(value) if isinstance(value, torch.dtype) else type(value).__name__  # a `repr` may have an address


def _digest(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=4).hexdigest()


def _script_digest() -> list[str]:
    """Return a digest of the script's file, whatever its line endings; nothing without a file."""
    try:
        text = Path(sys.modules["__main__"].__file__ or "").read_bytes()
    except (AttributeError, OSError):
        return []
    return [hashlib.sha256(text.replace(b"\r\n", b"\n")).hexdigest()[:8]]

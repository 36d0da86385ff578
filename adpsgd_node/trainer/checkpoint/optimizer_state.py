"""Keep what an optimizer's `state_dict` lacks for resuming a script that starts again.

- The *given* settings: those with which the script created the optimizer. `load_state_dict` would overwrite a setting
  that the user has edited since the checkpoint. So checkpoints store the given settings, and `keep_changes` lets the
  script's changes override the saved values.
- The state of parameter groups that the script adds only later, while it trains (`PendingParamGroups`).
- The paging of a paged optimizer of bitsandbytes (`page_again`).
- The last step that changed the model (`LastStep`), so that the script can be brought back to that step.
"""

from __future__ import annotations

import hashlib
import sys
import weakref
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.optim import Optimizer

from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.checkpoint.user_state import MAX_DEPTH, same_groups
from adpsgd_node.trainer.device.reader import is_paged
from adpsgd_node.trainer.reporting.warning import warn

_RATES = ("lr", "initial_lr", "max_lr", "min_lr")
"""Settings of a group that belong to its schedule."""
_SCHEDULE = "whole schedule"
"""Key, among the given settings, of a digest of the schedulers' settings."""
_SCHEDULE_NUMBERS = "schedule"
"""Key of a digest of only the schedulers' numbers, without lists and texts. A checkpoint may have only this
digest."""
_RESUMED = "resumed by the script"
"""Key that marks given settings which come from a checkpoint of the script's own, and so from within its schedule."""
_PARAMETERS = ("params", "param_names")
"""Entries of a parameter group that are not settings."""
_CONSTANT = ("weight_decay", "eps")
"""Settings that no scheduler or optimizer of torch changes."""
_HAND_SET = ("momentum", "betas", "dampening", *_CONSTANT)
"""Settings that scripts change by hand. In other entries of a group, some optimizers keep their own state."""

_hand_set: weakref.WeakKeyDictionary[Optimizer, list[dict[str, object]]] = weakref.WeakKeyDictionary()
_given: weakref.WeakKeyDictionary[Optimizer, list[dict[str, str]]] = weakref.WeakKeyDictionary()
"""The given settings of each optimizer: for each parameter group, the text of each setting by name."""

Shapes = list[list[list[int]]]
"""Shapes of an optimizer's parameters, group by group."""

_steps: weakref.WeakKeyDictionary[Optimizer, LastStep] = weakref.WeakKeyDictionary()
"""The last step of each optimizer."""


def note_given(optimizers: Sequence[Optimizer], objects: Sequence[Any], *, resumed: bool = False) -> None:
    """Note the settings of each group, and of the schedulers among `objects`, before a checkpoint changes them.

    resumed: whether the script has loaded a checkpoint of its own.
    """
    for optimizer in optimizers:
        _hand_set[optimizer] = [
            {key: group[key] for key in _HAND_SET if _is_numeric(group.get(key))} for group in optimizer.param_groups
        ]
        schedulers = [one for one in objects if hasattr(one, "optimizer")]
        states = [one.state_dict() for one in schedulers]
        numbers = [{key: value for key, value in state.items() if _is_numeric(value)} for state in states]
        schedule = {_SCHEDULE: _digest(_text(states)), _SCHEDULE_NUMBERS: _digest(repr(numbers))}
        schedule |= {_RESUMED: ""} if resumed else {}
        _given[optimizer] = [_settings(group) | schedule for group in optimizer.param_groups]


def hand_set_of(optimizer: Optimizer) -> list[dict[str, object]]:
    """Return each group's momentum, weight decay and the like, as they were at `note_given`."""
    return _hand_set.get(optimizer, [])


def given_of(optimizer: Optimizer) -> list[dict[str, str]]:
    """Return the settings that `note_given` has noted for each parameter group, for a checkpoint."""
    return _given.get(optimizer, [])


def settings_of(optimizer: Optimizer) -> list[dict[str, str]]:
    """Like `given_of`, but the same whether or not the script has loaded a checkpoint of its own."""
    return [{key: value for key, value in settings.items() if key != _RESUMED} for settings in given_of(optimizer)]


def keep_changes(optimizer: Optimizer, entry: Mapping[str, Any], *, schedulers: bool) -> tuple[dict[str, str], bool]:
    """Write the settings that the script has changed since the checkpoint into an optimizer's saved state.

    Returns a description of each change by the setting's name, and whether the learning rate or its schedule has
    changed. In that case, all rates in the saved state are replaced by those of the script.

    entry: the optimizer's entry in the checkpoint, which is changed in place.
    schedulers: whether any scheduler is restored with the optimizer.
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
    if any(_RESUMED in settings for settings in (*earlier, *given_of(optimizer))):
        # The script's values hold, as they belong to the position of its schedule. But they show no edit.
        changes = {key: change for key, change in changes.items() if key in _RATES and key != "lr"}
    return changes, rescheduled


def compared(optimizers: Sequence[Optimizer]) -> str:
    """Return the settings that nodes compare with each other, as `name=value; ...`.

    These are a digest of the script's file, and the classes and settings of the optimizers as the script created them.
    If the script has loaded a state into an optimizer, only that optimizer's initial learning rate is included.
    """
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
    """Infer the given settings from a saved parameter group, for a checkpoint that does not store them.

    Only settings that training leaves unchanged can be inferred.
    """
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
    """Return a digest of the script's file, whatever its line endings; nothing without a file.

    Nodes compare this digest if they cannot compare all of `trainer.reporting.imported_code`.
    """
    try:
        text = Path(sys.modules["__main__"].__file__ or "").read_bytes()
    except (AttributeError, OSError):
        return []
    return [hashlib.sha256(text.replace(b"\r\n", b"\n")).hexdigest()[:8]]


class PendingParamGroups:
    """The saved state of parameter groups that an optimizer does not have yet.

    A script that unfreezes layers restarts with the groups of its first step, but its checkpoint may hold more groups.
    This object replaces the optimizer's `add_param_group`, and restores a group's state when the script adds the group.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, state: Mapping[str, Any], shapes: Shapes) -> None:
        """Keep the saved groups that the optimizer lacks, and replace its `add_param_group`.

        state, shapes: as stored in the checkpoint. Their first groups are those that the optimizer already has.
        """
        count = len(optimizer.param_groups)
        self._optimizer = optimizer
        self._state: Mapping[int, Any] = state["state"]
        self._groups = list(zip(state["param_groups"][count:], shapes[count:], strict=True))
        self._add_group = optimizer.add_param_group
        Patch.LATE_GROUPS.put(optimizer, "add_param_group", self._add)

    @classmethod
    def of(cls, optimizer: torch.optim.Optimizer) -> PendingParamGroups | None:
        """Return the stored groups that this optimizer still lacks, or None."""
        pending = getattr(vars(optimizer).get("add_param_group"), "__self__", None)  # set by the constructor
        return pending if isinstance(pending, cls) else None

    def append_to(self, state: dict[str, Any], shapes: Shapes) -> None:
        """Append the groups still missing to a state about to be saved: the script may restart before it adds them."""
        at = sum(len(group["params"]) for group in state["param_groups"])
        for group, group_shapes in self._groups:
            places = range(at, at + len(group["params"]))
            self._put(state, group, places)
            state["param_groups"].append({**group, "params": list(places)})
            shapes.append(group_shapes)
            at = places.stop

    def _add(self, param_group: dict[str, Any]) -> None:
        """Add a group to the optimizer, and load the stored state of a group with the same shapes, if there is one."""
        optimizer = self._optimizer
        self._add_group(param_group)
        wanted = shapes_of(optimizer)[-1]
        found = next((place for place, (_, shapes) in enumerate(self._groups) if shapes == wanted), None)
        if found is None:
            warn(
                f"the checkpoint has no optimizer state for the {len(wanted)} parameters that add_param_group() has "
                "added. Training goes on, and the optimizer starts without state for these parameters. If they were "
                "not trained before, this is normal"
            )
            return
        group, _ = self._groups.pop(found)
        state = optimizer.state_dict()
        own = state["param_groups"][-1]
        self._put(state, group, own["params"])
        state["param_groups"][-1] = {**own, **group, "params": own["params"]}
        with same_groups([optimizer]):
            optimizer.load_state_dict(state)
        page_again(optimizer)
        if not self._groups:
            del optimizer.add_param_group

    def _put(self, state: dict[str, Any], group: Mapping[str, Any], places: Sequence[int]) -> None:
        """Copy the stored state of a group's parameters into `state`, where they have the indices `places`."""
        for stored, place in zip(group["params"], places, strict=True):
            if stored in self._state:  # a parameter has no state before its first step
                state["state"][place] = self._state[stored]


def page_again(optimizer: Optimizer) -> None:
    """Move the loaded moments of a paged optimizer of bitsandbytes back to paged memory; ignore other optimizers.

    Its `load_state_dict` puts them into plain GPU memory, for which a script that needs paging may have no room later.
    """
    allocate = getattr(optimizer, "get_state_buffer", None)
    if allocate is None or not getattr(optimizer, "is_paged", False):
        return
    for parameter, state in optimizer.state.items():
        moments = {key: state[key] for key in ("state1", "state2") if key in state}
        # The optimizer expects both moments to be paged, or neither. AdEMAMix's first moment has another shape.
        if all(moment.shape == parameter.shape and not is_paged(moment) for moment in moments.values()):
            for key, moment in moments.items():
                if is_paged(buffer := allocate(parameter, dtype=moment.dtype)):  # small tensors are never paged
                    state[key] = buffer.copy_(moment)


def leading(state: Mapping[str, Any], count: int) -> dict[str, Any]:
    """Return the optimizer state of the first `count` parameter groups only."""
    groups = state["param_groups"][:count]
    further = {number for group in state["param_groups"][count:] for number in group["params"]}
    kept = {key: value for key, value in state["state"].items() if key not in further}
    return {**state, "state": kept, "param_groups": groups}


def shapes_of(optimizer: torch.optim.Optimizer) -> Shapes:
    """Return the shapes of an optimizer's parameters, group by group."""
    return [[list(parameter.shape) for parameter in group["params"]] for group in optimizer.param_groups]


@dataclass(slots=True)
class LastStep:
    """What a checkpoint keeps of the script's last step that changed the model."""

    epoch: int
    """The run's epoch in which the step was made."""
    rates: list[float]
    """The learning rate of each group; empty if one of them is a tensor."""
    pause_s: float
    """Seconds that the script last spent between two training passes over its loader; 0 if it has had no such pause."""


def note_last_step(optimizer: Optimizer, step: LastStep) -> None:
    """Keep a step for the optimizer's next checkpoint."""
    _steps[optimizer] = step


def last_step_of(optimizer: Optimizer) -> LastStep | None:
    """Return the step that was noted or restored last; None if there is none."""
    return _steps.get(optimizer)


def stored_last_step(optimizer: Optimizer) -> dict[str, Any]:
    """Return the last step as plain values; empty if there is none."""
    step = _steps.get(optimizer)
    return {} if step is None else asdict(replace(step, rates=[float(rate) for rate in step.rates]))


def restore_last_step(optimizer: Optimizer, stored: Any, *, with_rates: bool) -> None:
    """Restore a result of `stored_last_step`. Anything else is ignored, as a checkpoint may have no such step.

    with_rates: False if the script's learning rate has changed since the checkpoint. The saved rates are then dropped.
    """
    match stored:
        case {"epoch": int(epoch), "rates": list(rates), "pause_s": float(pause_s)} if 0 <= pause_s < 1e9:
            fits = with_rates and all(isinstance(rate, float) for rate in rates)
            _steps[optimizer] = LastStep(epoch, rates if fits else [], pause_s)

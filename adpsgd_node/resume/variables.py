"""Read and set the variables that a plain loop carries; `source/loop_data.py` chooses them."""

from __future__ import annotations

import contextlib
import io
import os
import time
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from typing import Any

import numpy as np
import torch

from adpsgd_node.resume.model_copy import has_weight, weight_shapes
from adpsgd_node.resume.plain_json import Encoder, ModelAliasError, NotPlainError, decode
from adpsgd_node.resume.snapshot import MAX_DATA_BYTES, Value
from adpsgd_node.source.loop_data import CONTAINERS, LoopData, Role, Variable
from adpsgd_node.source.places import Place, Places
from adpsgd_node.source.values import UNKNOWN

TOGETHER = "changes together with"
SET_UP_S = 3600.0
"""How long before it joins a script may have read a clock."""
LEAST_CLOCK_S = 10.0
"""No script trains that soon after its machine has booted, so a smaller value is rather a loss."""
MAX_COMPARED_ITEMS = 64

_WORKING_DIRECTORY = "working directory"
"""Stands among the names of the script's constants. Hydra changes to a new folder at each start."""


class LoopVariables:
    """The variables of one plain loop."""

    def __init__(
        self,
        data: LoopData,
        model: torch.nn.Module,
        began_s: float,
        scores: Collection[Place] = (),
        earlier: LoopVariables | None = None,
    ) -> None:
        """Create it during an optimizer step.

        began_s: when the script has joined, by `time.monotonic`. scores: see `HiddenScores.places`.
        earlier: the variables as they were read in an earlier step.
        """
        self.data, self._model, self._began_s = data, model, began_s
        self._scores = scores
        self._first_items: dict[Place, list[int] | None] = {} if earlier is None else earlier._first_items
        """The result of `_items_of` for each variable at the script's first step."""
        self._first_shapes: dict[Place, tuple[int, ...] | None] = {} if earlier is None else earlier._first_shapes
        """The same for `_table_shape`."""
        if earlier is None:
            for variable, value in data.variables(Places()):
                self._first_items[variable.place] = _items_of(value)
                self._first_shapes[variable.place] = _table_shape(value)

    def capture(self) -> list[Value]:
        """Return the present values. Scores come first and long lists last, in case not all of them fit."""
        found = [(one, value) for one, value in self.data.variables(Places()) if self._is_worth_keeping(one, value)]
        found.sort(key=lambda each: (each[0].role is not Role.SCORE, _length(each[1])))
        plain = (one for one in self._model.parameters() if type(one) is torch.nn.Parameter)
        weights = {one.data_ptr() for one in plain} if found else set()
        values, room, lost = list[tuple[Value, object]](), MAX_DATA_BYTES, dict[object, str]()
        for variable, present in found:
            value = Value(place=list(variable.place), role=variable.role.value, in_place=variable.in_place)
            if variable.role is Role.OTHER and variable.place in self._scores:
                value.role = Role.SCORE.value
            # The script may plot one history over another of the same length, or look its entries up there.
            group: object = _length(present) if variable.role is Role.HISTORY else variable.group
            encoder = Encoder(room, weights)
            try:
                value.data, room = encoder.encode(present), encoder.room_bytes
                has_items = _length(present) > 0 or isinstance(present, tuple)
                value.is_model = variable.role is Role.DECIDED and has_items and self._is_model(present)
            except ModelAliasError:
                continue
            except NotPlainError as error:
                if self._is_no_result(variable, present):
                    continue
                if not isinstance(present, torch.nn.Module) or self._is_model(present):  # else it is the run's model
                    lost[group] = value.name
                if not self._is_missed(variable, present):
                    continue
                value.lost = str(error)
            values.append((value, group))
        for value, group in values:
            if group and group in lost and not value.lost and value.role != Role.SCORE.value:
                value.data, value.lost = None, f"{TOGETHER} `{lost[group]}`, which cannot be kept"
        return [value for value, _ in values]

    def restore(self, values: Iterable[Value], *, is_edited: bool = False) -> list[Value]:
        """Set the script's variables, and return the values that stay as they are, each with its reason in `lost`.

        Variables that change together are set together or not at all, and so are all that go with a score.
        """
        places, device = Places(), next(self._model.parameters()).device
        known = {variable.place: variable for variable, _ in self.data.variables(places)}
        present = {tuple(value.place): value.data for value in self.capture() if not value.lost}
        # A variable that is right already keeps its object, to which other variables may refer.
        due = [value for value in values if present.get(tuple(value.place), UNKNOWN) != value.data]
        due = [value for value in due if value.place[-1] not in self.data.counters]
        due = [value for value in due if not _is_yet_to_come(value, places)]
        stored, groups, blocked = dict[Place, Any](), dict[Place, list[object]](), dict[object, str]()
        for value in due:
            variable = known.get(place := tuple(value.place))
            groups[place] = [(variable and variable.group) or place, *[Role.SCORE] * value.is_of_best]
            with contextlib.suppress(ValueError):
                stored[place] = decode(value.data, device)
            is_other = place not in stored or (is_edited and not _are_alike(stored[place], places.get(place)))
            if is_other or places.get(place[:-1]) is UNKNOWN:
                blocked |= dict.fromkeys(groups[place], f"`{value.name}` has another form than before")
            elif variable is not None and variable.guards:
                blocked[variable.group] = f"`{value.name}` stands for a change that the replay has not made alike"
        failed = []
        for value in due:
            place = tuple(value.place)
            if why := next((blocked[group] for group in groups[place] if group in blocked), ""):
                failed.append(replace(value, lost=f"is left as it is, as {why}"))
            elif not ((value.in_place and _fill(places.get(place), stored[place])) or places.set(place, stored[place])):
                failed.append(replace(value, lost="cannot be set"))
        return failed

    def texts_in(self, paths: list[str]) -> dict[str, str]:
        """Return those of the script's constants, and its working directory, that are a part of these paths."""
        if not paths:
            return {}
        texts = {"\n".join(place): text for place, text in self.data.constant_texts(Places())}
        return texts_of(paths, texts | {_WORKING_DIRECTORY: _working_directory()})

    def setup_places(self) -> set[Place]:
        """Return the variables that change between passes, and are neither a history nor decided by a score."""
        found = (variable for variable, _ in self.data.variables(Places()))
        return {one.place for one in found if one.role is Role.OTHER and not one.in_step}.difference(self._scores)

    def patience(self) -> dict[Variable, Any]:
        """Return the counts of validations without an improvement, and the flags that they may set."""
        found = self.data.variables(Places()) if self.data.counted_exits else ()
        return {
            one: value
            for one, value in found
            if one.role in (Role.SCORE, Role.DECIDED) and (value is False or (one.counts and type(value) is int))
        }

    def give_patience_back(self, before: dict[Variable, Any], *, counts: bool = True) -> None:
        """Undo what has counted toward an early stop since `patience` has returned `before`.

        counts: False undoes only the flags, as the counts are those of the other nodes' scripts.
        """
        places = Places()
        for variable, value in before.items():
            present = places.get(variable.place)
            if value is False or (counts and type(present) is int and (present - value) * variable.counts > 0):
                places.set(variable.place, value)

    def _is_worth_keeping(self, variable: Variable, value: Any) -> bool:
        """Return False for the reading of a clock, and for a store of data or weights that each step fills."""
        if variable.reads_clock and type(value) is float:
            age_s = time.monotonic() - self._began_s + SET_UP_S
            if any(max(now - age_s, LEAST_CLOCK_S) <= value <= now for now in (time.time(), time.monotonic())):
                return False
        return not (variable.in_step and variable.role in (Role.HISTORY, Role.OTHER) and _has_arrays(value))

    def _is_no_result(self, variable: Variable, value: Any) -> bool:
        """Return whether a value is seen to hold nothing of the training, whatever the source suggests.

        That is true of an iterator, and of a list that is as the script's setup has made it, such as its optimizers.
        It is also true of a table that the script replaces by one of the same shape, as when it shuffles its data.
        """
        shape = _table_shape(value)
        if shape is not None and not variable.in_place and shape == self._first_shapes.get(variable.place):
            return variable.role is Role.HISTORY
        items = _items_of(value)
        return isinstance(value, Iterator) or (items is not None and items == self._first_items.get(variable.place))

    def _is_missed(self, variable: Variable, value: Any) -> bool:
        """Return whether the user must hear that a value cannot be kept: it is a history, or goes with a score."""
        if variable.role is not Role.DECIDED:
            return variable.role is not Role.OTHER and (_length(value) > 0 or _table_shape(value) is not None)
        return self._is_model(value) or not (callable(value) or isinstance(value, torch.optim.Optimizer))

    def _is_model(self, value: Any) -> bool:
        """Return whether a value is a copy of the model or of its weights."""
        if isinstance(value, torch.nn.Module):
            return set(self._model.parameters()).isdisjoint(value.parameters())
        return isinstance(value, io.BytesIO | bytes) or has_weight(value, weight_shapes(self._model))


def _is_yet_to_come(value: Value, places: Places) -> bool:
    """Return whether a resumed script has yet to create what holds a value, as by `totals = {}` in each epoch."""
    return value.role == Role.OTHER.value and places.get(tuple(value.place[:-1])) is UNKNOWN


def texts_of(paths: list[str], texts: dict[str, str]) -> dict[str, str]:
    """Return those of these named texts that are a part of one of the paths."""
    joined = "\n".join(paths)

    def is_part(name: str, text: str) -> bool:
        # Hydra's folder for the first job of a sweep is `DATE/0`. A single character is in a path by chance.
        forms = os.path.normpath(text), os.path.basename(text.rstrip(os.sep))
        end = os.sep if name == _WORKING_DIRECTORY else ""  # a folder `a` is no part of the file `a.pt`
        return any(len(form) > 1 and form + end in joined for form in forms)

    return {name: text for name, text in texts.items() if is_part(name, text)}


def changed_texts(texts: dict[str, str]) -> dict[str, str]:
    """Return the present value for each result of `texts_in` that has another, as a dated folder has."""
    places, changed = Places(), {}
    for name, text in texts.items():
        present = _working_directory() if name == _WORKING_DIRECTORY else places.get(tuple(name.split("\n")))
        if present is not UNKNOWN and str(present) != text:
            changed[text] = str(present)
    return changed


def _working_directory() -> str:
    with contextlib.suppress(OSError):  # the script may have removed it
        return os.getcwd()
    return ""


def _length(value: Any) -> int:
    return len(value) if issubclass(type(value), CONTAINERS) else 0


def _items_of(value: Any) -> list[int] | None:
    """Return the `id` of each item of a short list; None for other values, or if an item may have entries itself."""
    if type(value) is not list or len(value) > MAX_COMPARED_ITEMS:
        return None
    has_data = any(issubclass(type(item), (*CONTAINERS, tuple, torch.Tensor, np.ndarray)) for item in value)
    return None if has_data else list(map(id, value))


def _table_shape(value: Any) -> tuple[int, ...] | None:
    """Return the rows and columns of a DataFrame; None for other values."""
    return tuple(getattr(value, "shape", ())) if type(value).__name__ == "DataFrame" else None


def _has_arrays(value: Any, depth: int = 0) -> bool:
    """Return whether the first entry of a container has an array or a tensor of several numbers."""
    if isinstance(value, torch.Tensor | np.ndarray):
        return bool(np.prod(value.shape) > 1) and (depth > 0 or value.ndim > 1)
    if depth > 2 or not isinstance(value, (*CONTAINERS, tuple)):
        return False
    entries = zip(range(8 if depth else 1), value.values() if isinstance(value, dict) else value, strict=False)
    return any(_has_arrays(one, depth + 1) for _, one in entries)


def _fill(present: Any, stored: Any) -> bool:
    """Give a container the stored content; return False if it is of another kind."""
    if type(present) is not type(stored):
        return False
    if isinstance(present, dict):
        content = {key: present[key] if _fill(present.get(key), one) else one for key, one in stored.items()}
        present.clear()
        present.update(content)
    elif isinstance(present, list | deque | set):
        present.clear()
        present.update(stored) if isinstance(present, set) else present.extend(stored)
    elif isinstance(present, np.ndarray) and present.shape == stored.shape and present.flags.writeable:
        present[...] = stored
    else:
        return False
    return True


def _are_alike(stored: Any, present: Any) -> bool:
    """Return whether an edited script's history has entries of the same form as the stored one."""
    if type(stored) is not type(present):
        return False
    if isinstance(stored, dict):
        is_record = bool(present) and all(isinstance(key, str) for key in present)
        shared = stored.keys() & present.keys()
        has_same_keys = not is_record or stored.keys() == present.keys()
        return has_same_keys and all(_are_alike(stored[key], present[key]) for key in shared)
    if isinstance(stored, tuple):
        return len(stored) == len(present)
    if isinstance(stored, list | deque) and stored and present:
        old, new = stored[0], present[0]
        return _are_alike(old, new) and (not isinstance(old, list) or len(old) == len(new))
    return getattr(stored, "shape", None) == getattr(present, "shape", None)

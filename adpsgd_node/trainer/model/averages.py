"""Make the script's moving averages of the weights (EMAs) follow the run, whoever has written them.

`twins.py` finds the containers that have the model's shapes. Before each step, a few coordinates of each twin and of
the model are read, without waiting for the device. A twin that moves toward the weights is an average, and `decay.py`
says how much of that move one machine would have added. This file adds that part, saves the average in checkpoints, and
restarts it when the node takes over another node's model. A twin that does anything else is never written to.

A script that makes all its iterations misses no update, so its averages are only saved, restarted, and updated with the
final model.

Each node has its own averages. The nodes agree on one only where their scripts validate it (`model_uses.py`).
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer

from adpsgd_node.trainer.device.readback import Readback
from adpsgd_node.trainer.model.decay import COPY_RATE, MissingUpdates, Position, Values, fitted_rate, is_update
from adpsgd_node.trainer.model.twins import Twin, TwinSearch, is_weight
from adpsgd_node.trainer.reporting.warning import warn
from adpsgd_node.trainer.search import own_instances
from adpsgd_node.trainer.tensors.sharded import is_sharded, local_part

MAX_TWINS = 16
"""Most twins that are watched."""
TENSORS = 4
"""Most parameters of a twin that are read. One buffer is read, too."""
COORDINATES = 64
"""Most elements that are read of each tensor."""
CLOSE = 0.3
"""Relative distance from the weights below which a twin has something to do with them."""
LEAST_CORRECTION = 0.01
"""The missing updates are collected until they move the average by this fraction, as each move reads the whole model.
"""
IDLE_STEPS = 32
"""A twin that has not changed in so many first steps is read only once in so many."""
FAST_UPDATES = 3
"""Steps in a row with an update that is nearly a copy, which show an average whose decay still warms up."""
UNEXPLAINED = 32
"""Number of changes after which a twin is given up, if most of its changes are no moves toward the weights."""
SEARCH_EVERY_S, SEARCH_PART = 20.0, 0.002
"""New twins are searched for at steps 1, 2, 4, 8 and so on, and in between after so many seconds, unless the searches
would take more than this fraction of the time."""

Number = int | float | bool


class MovingAverages:
    """Watches the twins of one model. Create it before the model is replaced by the run's model."""

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer], objects: Sequence[Any]) -> None:
        """Search for twins. objects: those that the script has passed to `join` as `state`, which checkpoints have."""
        self._given = {f"state[{number}]": one for number, one in enumerate(objects)}
        self._search = TwinSearch(model, optimizers, self._given)
        self._watched: dict[str, _Watched] = {}
        self._rejected: set[str] = set()
        """Names of twins that have turned out to be no averages."""
        self._stored: dict[str, Mapping[str, Any]] = {}
        """The averages of a checkpoint that are still to be loaded, by name. A script may create its average late."""
        self._steps, self._search_at_step, self._search_at_s = 0, 1, 0.0
        self._script_position: float | None = None
        """The samples of one machine at the script's present step; None unless the script makes all its iterations."""
        self._find(self._search)
        # No variable on the stack may lead to a copy of the model, as when only a hook's closure has it.
        if others := [one for one in own_instances(type(model)) if one is not model]:
            names = {f"{type(one).__name__} {number}": one for number, one in enumerate(others)}
            self._find(TwinSearch(model, optimizers, names), only_copies=True)

    def took_model(self) -> None:
        """Restart the averages from the model, which has been replaced, each once the script is seen to update it."""
        for one in self._watched.values():
            one.took_model(at_join=not self._steps)

    def restart_non_finite(self) -> None:
        """Restart at once, from the model, the averages that have NaN or infinite values. Waits for the device."""
        for one in self._watched.values():
            one.restart_if_non_finite()

    def joined(self) -> None:
        """Note the end of `join`: an average that nothing has restored restarts if `join` has replaced the model."""
        for one in self._watched.values():
            one.joined()

    def agreed(self) -> None:
        """Update the averages once with the model on which the nodes have agreed, as the script makes no further step.

        An average with a short memory would otherwise be this node's own model, and some scripts save nothing else.
        """
        for one in self._watched.values():
            one.repeat_update()

    def reach(self, position: float) -> None:
        """Note the position of a script that makes all its iterations, and load the averages that were saved there.

        The script's dry iterations from there on make the updates that its node has missed.
        """
        self._script_position = position
        if not self._stored:
            return
        for name in self._stored.keys() & self._watched.keys():
            saved_at = self._stored[name].get("progress")
            if isinstance(saved_at, int) and position >= saved_at:
                self._watched[name].load(self._stored.pop(name), None)

    def before_step(self, locate: Callable[[], Position] | None = None) -> None:
        """Read the twins, and correct the averages. Call it before optimizers or deltas change the weights.

        locate: returns the present position; None if the script misses no updates.
        """
        self._steps += 1
        if self._steps == self._search_at_step or time.monotonic() > self._search_at_s:
            self._search_at_step *= 2 if self._steps == self._search_at_step else 1
            self._find(self._search)
        if not (self._watched or self._stored):
            return
        position = locate() if locate and self._watched else None
        if self._stored:
            self._load(position, final=True)
        addresses = set()
        for name, one in sorted(self._watched.items(), key=lambda item: -item[1].updates):
            # After `best = ema.state_dict()`, two twins are one average, which must be corrected only once.
            if one.address in addresses:
                del self._watched[name]
                continue
            addresses.add(one.address)
            one.before_step(self._steps, position)
            if one.is_given_up:
                self._rejected.add(name)
                del self._watched[name]

    def updated(self) -> set[str]:
        """Return the names of the twins that the script has been seen to move toward the weights."""
        return {name for name, watched in self._watched.items() if watched.updates}

    def counterparts_in(self, module: nn.Module, *, is_proven: bool) -> dict[int, torch.Tensor]:
        """Return the tensors of the average that a module has, by the `id` of the model's; nothing if it has none.

        is_proven: whether the script must have been seen to move that twin a part of the way toward the weights.
        """
        for watched in self._watched.values():
            twin = watched.twin
            if twin.in_model or (is_proven and not watched.is_average) or any(map(is_sharded, twin.weights)):
                continue
            if not twin.addresses().isdisjoint(one.data_ptr() for one in module.parameters() if is_weight(one)):
                return dict(zip(map(id, twin.weights), twin.tensors(), strict=False))
        return {}

    def coordinates(self, name: str) -> list[list[float]]:
        """Return some present values of a twin; none if it is gone. Waits for the device."""
        return self._watched[name].coordinates() if name in self._watched else []

    def capture(self, take: Callable[[torch.Tensor], torch.Tensor]) -> dict[str, Any]:
        """Return the averages for a checkpoint, as tensors and plain values. take: copies a tensor to the CPU."""
        states = {name: one.capture(take, self._script_position) for name, one in self._watched.items()}
        return {name: state for name, state in states.items() if state} | self._stored

    def tensors(self) -> list[torch.Tensor]:
        """Return the tensors of the averages that checkpoints have."""
        return [tensor for watched in self._watched.values() if watched.is_stored for tensor in watched.twin.tensors()]

    def restore(self, stored: Any) -> None:
        """Load a result of `capture`; anything else is ignored.

        The averages are loaded again before the first step, as the script also updates them in epochs that it skips.
        """
        if isinstance(stored, dict):
            self._stored = {name: state for name, state in list(stored.items())[:MAX_TWINS] if isinstance(state, dict)}
            self._load(None, final=False)

    def _load(self, position: Position | None, *, final: bool) -> None:
        for name in self._stored.keys() & self._watched.keys():
            if not self._watched[name].load(self._stored[name], position) or final:
                del self._stored[name]

    def _find(self, search: TwinSearch, *, only_copies: bool = False) -> None:
        """Watch the twins that are new, and forget those that the script has dropped.

        only_copies: leave out twins that are far from the weights.
        """
        began_s = time.monotonic()
        self._watched = {name: one for name, one in self._watched.items() if one.twin.tensors([0])}
        for twins in search.run():
            name = twins[0].name
            if name in self._watched or name in self._rejected or len(self._watched) >= MAX_TWINS:
                continue
            # The script may reach the same tensors in several ways, as by a module and by a list of its parameters.
            if all(one.twin.addresses().isdisjoint(twins[0].addresses()) for one in self._watched.values()):
                # Parts of a model may have equal shapes, as two critics have. Only values tell them apart, so this is
                # the one place that waits for the device.
                saved = name.startswith(tuple(self._given))
                best = min((_Watched(twin, search, saved=saved) for twin in twins), key=lambda one: one.lag)
                if best.lag < (CLOSE if only_copies or best.twin.in_model else math.inf):
                    self._watched[name] = best
                else:
                    self._rejected.add(name)
        self._search_at_s = began_s + max(SEARCH_EVERY_S, (time.monotonic() - began_s) / SEARCH_PART)


@dataclass(frozen=True, slots=True)
class _Reading:
    """Some coordinates of a twin and of the model, before one step."""

    step: int
    position: Position | None
    own: Values
    weights: Values
    own_buffer: Values
    buffer: Values
    counters: dict[str, float]


class _Watched:
    """One twin, and what its changes have shown."""

    def __init__(self, twin: Twin, search: TwinSearch, *, saved: bool) -> None:
        """Read a twin that `search` has found. saved: whether checkpoints have the twin anyway."""
        self.twin = twin
        self.is_given_up = False
        self.address: object = self
        """Where one of the twin's tensors was at the last reading."""
        self.updates = 0
        """Number of changes that were moves toward the weights, or copies of them."""
        self._saved = saved or twin.in_model
        filled = [place for place, one in enumerate(twin.weights) if local_part(one).numel()]
        places = [place for place in filled if id(twin.weights[place]) in search.trained]
        places = [place for place in places if twin.weights[place].dim() > 1] or places
        self._parameters = [place for place in filled if isinstance(twin.weights[place], nn.Parameter)]
        self._buffers = [place for place in filled if id(twin.weights[place]) in search.statistics]
        self._parameters_read = places[:: -(len(places) // TENSORS + 1)]
        self._read = self._parameters_read + self._buffers[-1:]
        self._indices: dict[tuple[int, torch.device], torch.Tensor] = {}
        self._epsilon = self._weight_epsilon = 0.0
        self._first_numbers = {name: _plain(value) for name, value in _numbers(twin.wrapper()).items()}
        self._under_way = deque[tuple[Readback, Callable[[], _Reading], bool]]()
        """The readings that have not arrived, each with whether it follows a write of ours."""
        self._last: _Reading | None = None
        self._missing = MissingUpdates()
        self._unexplained = self._buffer_votes = 0
        self._rate = self._stored_rate = 0.0
        """The rate of the last update that was no copy, and the one in the checkpoint from which the twin is loaded."""
        self._final_rate = 0.0
        """The rate of `repeat_update`; 0 for a twin that is left alone."""
        self._updated_at = 0
        """The step before which the last update was seen."""
        self._fast_updates = 0
        """The updates other than exact copies in the latest steps in a row. It stays once it is `FAST_UPDATES`."""
        self._rises: dict[str, float] = {}
        """How far each integer of the wrapper has risen since the last update."""
        self._counters: dict[str, int] = {}
        """The wrapper's counters of updates or of steps, each with its rise for one update."""
        self._has_changed = self._is_outdated = self._restarts = self._is_restored = False
        self.lag, self._from_zero = math.inf, False
        """The twin's first distance from the weights, relative to their norm; and whether it began as zeros."""
        if self._parameters_read and self._start_reading(0, None, own_write=True):
            first = self._last = self._under_way.pop()[1]()
            self.lag = _distance(first)
            self._from_zero = not first.own.any()

    @property
    def is_average(self) -> bool:
        return self._rate > 0 or self._fast_updates == FAST_UPDATES

    def took_model(self, *, at_join: bool) -> None:
        """Mark the twin as outdated, unless it is restored, by a checkpoint or by the script, or is in the model."""
        is_resumed = self._is_restored or self.lag > max(self._epsilon, self._weight_epsilon)
        self._is_outdated = not self.twin.in_model and not (at_join and is_resumed)

    def restart_if_non_finite(self) -> None:
        """Copy the model to a twin that has followed it into NaN, from which no update of the script leads back."""
        if self.updates and not all(one.isfinite().all() for one in self.twin.tensors()):
            self._move(1.0)
            self._under_way.clear()
            self._last, self._is_outdated = None, False

    def joined(self) -> None:
        """Mark the twin as outdated if the model has changed since the first reading, and the twin has not."""
        if (first := self._last) is not None and self._start_reading(0, None, own_write=True):
            now = self._last = self._under_way.pop()[1]()
            if np.array_equal(first.own, now.own) and not np.array_equal(first.weights, now.weights):
                self.took_model(at_join=True)

    def coordinates(self) -> list[list[float]]:
        return [self._coordinates(tensor).tolist() for tensor in self.twin.tensors(self._parameters_read)]

    def repeat_update(self) -> None:
        """Update an average that follows the run. One inside the model is exchanged, and must stay as it is."""
        if self._final_rate and self.updates > 2 * self._unexplained and not self.twin.in_model:
            self._move(self._final_rate)

    def before_step(self, step: int, position: Position | None) -> None:
        """Start a reading, judge those that have arrived, and write to the twin if it is an average that needs it."""
        if self._has_changed or step <= IDLE_STEPS or not step % IDLE_STEPS:
            self._start_reading(step, position, own_write=False)
        while self._under_way and self._under_way[0][0].has_arrived:
            _, finish, own_write = self._under_way.popleft()
            last, self._last = self._last, finish()
            if last is not None and not own_write:
                self._judge(last, self._last)
        if self.updates <= 2 * self._unexplained:  # a single change may look like an update by chance
            return
        missing, wrote = self._missing, False
        if self._restarts or missing.log_decay >= LEAST_CORRECTION:
            self._move(1.0 if self._restarts else -math.expm1(-missing.log_decay))
            missing.log_decay, self._restarts, wrote = 0.0, False, True
        if (count := int(missing.count)) > 0:
            missing.count -= count
            wrote |= self._advance_counters(count)
        if wrote:
            self._start_reading(step, position, own_write=True)

    @property
    def is_stored(self) -> bool:
        """Whether the twin has proven to be an average that checkpoints keep."""
        return bool(self._rate) and not (self._is_outdated or self._from_zero)

    def capture(self, take: Callable[[torch.Tensor], torch.Tensor], script_position: float | None) -> dict[str, Any]:
        """Return the state of an average; nothing for any other twin."""
        if not self.is_stored or not (tensors := self.twin.tensors()):
            return {}
        position = self._last and self._last.position
        numbers = {name: _plain(value) for name, value in _numbers(self.twin.wrapper()).items()}
        is_whole = not any(map(is_sharded, self.twin.weights))
        return {
            "tensors": [take(one) for one in tensors] if is_whole and not self._saved else [],
            # Numbers that have not changed are settings, which the user may edit before a restart.
            "numbers": {name: value for name, value in numbers.items() if value != self._first_numbers.get(name)},
            "rate": self._rate,
            "progress": position.progress if position else int(script_position or 0),
        }

    def load(self, state: Mapping[str, Any], position: Position | None) -> bool:
        """Load a result of `capture`, or warn and return False if it does not fit."""
        own = [] if self._saved else self.twin.tensors()
        match state:
            case {
                "tensors": list(tensors),
                "numbers": dict(numbers),
                "rate": float(rate),
                "progress": int(progress),
            } if [getattr(one, "shape", None) for one in tensors] == [one.shape for one in own] and 0 < rate < 1:
                with torch.inference_mode():  # in which the script may have made its tensors
                    for target, value in zip(own, tensors, strict=True):
                        target.copy_(value)
                    for name in numbers.keys() & _numbers(self.twin.wrapper()).keys():
                        _set_number(self.twin.wrapper(), name, numbers[name])
                self._rate = self._stored_rate = rate
                self._is_restored, self._is_outdated, self._has_changed = True, False, True
                self._missing.unseen = max(0, position.progress - progress) if position and progress else 0
                self._under_way.clear()
                self._last = None
                return True
        self._warn("begins again from the run's model, as this node's checkpoint does not have it")
        return False

    def _start_reading(self, step: int, position: Position | None, *, own_write: bool) -> bool:
        """Start to read the twin and the model; return False if the script does not have the twin at the moment."""
        if not (own := self.twin.tensors(self._read)):
            return False
        self.address = own[0].data_ptr()
        weights, count = [local_part(self.twin.weights[place]) for place in self._read], len(self._parameters_read)
        self._epsilon, self._weight_epsilon = (torch.finfo(one[0].dtype).eps for one in (own, weights))
        integers = {name: one for name, one in _numbers(self.twin.wrapper()).items() if _is_integer(one)}
        tensors = {name: one.reshape(1) for name, one in integers.items() if isinstance(one, torch.Tensor)}
        readback = Readback([*map(self._coordinates, (*own, *weights)), *tensors.values()])

        def finish() -> _Reading:
            values, half = readback.values(), len(self._read)
            ranges = ((0, count), (half, half + count), (count, half), (half + count, 2 * half))
            mine, theirs, my_buffer, buffer = (np.concatenate([np.empty(0), *values[a:b]]) for a, b in ranges)
            counters = integers | {name: one[0] for name, one in zip(tensors, values[2 * half :], strict=True)}
            return _Reading(step, position, mine, theirs, my_buffer, buffer, counters)

        self._under_way.append((readback, finish, own_write))
        return True

    def _coordinates(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return evenly spread elements of a tensor: the same ones in any memory format."""
        key = tensor.numel(), tensor.device
        if key not in self._indices:
            # An odd stride reaches all columns of a matrix whose width is a power of 2.
            self._indices[key] = torch.arange(0, key[0], -(-key[0] // COORDINATES) | 1, device=tensor.device)
        return tensor.take(self._indices[key])

    def _judge(self, last: _Reading, now: _Reading) -> None:
        """Find out what the script has done to the twin between two readings."""
        for name, value in now.counters.items():
            self._rises[name] = self._rises.get(name, 0) + value - last.counters.get(name, value)
        if np.array_equal(last.own, now.own, equal_nan=True) or not np.isfinite(now.own + now.weights).all():
            return
        self._has_changed = True
        if now.step > last.step + 1:  # the weights have changed in between
            return
        # Master weights equal the model after rounding, and a script may also keep the weights of the step before.
        is_rounded = (np.abs(now.own - now.weights) <= self._weight_epsilon / 2 * np.abs(now.weights)).all()
        is_copy = bool(is_rounded) or np.array_equal(now.own, last.weights)
        follows = now.position is not None and now.position.has_gain
        rate = 1.0 if is_copy else min(1.0, fitted_rate(last.own, now.own, now.weights))
        if not is_copy and not is_update(last.own, now.own, now.weights, rate, self._epsilon):
            self._unexplained += 1
            if self._unexplained >= UNEXPLAINED + self.updates:
                self.is_given_up = True
                if follows and _distance(now) < CLOSE and not self.twin.in_model:
                    self._warn("may lag behind the run: it changes, but not by a move toward the weights")
            return
        self.updates += 1
        if self._from_zero and rate < COPY_RATE:
            # The script probably divides it by 1 - decay^n, which further updates would make wrong.
            self.is_given_up = True
            if follows:
                self._warn("lags behind the run, as it begins at 0. Let it begin as a copy of the weights")
            return
        # With dry iterations, a change between two real steps stands for any number of updates.
        if self._stored_rate and now.position is not None and rate > 10 * self._stored_rate:
            self._warn("begins again, as its decay does. Compute the decay from the script's counter of steps")
        self._stored_rate, self._from_zero = 0.0, False
        if rate < COPY_RATE:
            self._rate = rate
            self._restarts |= self._is_outdated
            # Some scripts average BatchNorm's statistics, others copy them, and a teacher computes its own.
            self._buffer_votes += (
                1 if 0.25 < fitted_rate(last.own_buffer, now.own_buffer, now.buffer) / rate < 4 else -1
            )
        self._is_outdated = False
        if now.position is not None:
            lag = self._missing.log_decay
            self._missing.updated(now.step, now.position, rate)
            if rate >= COPY_RATE:  # a decay that still warms up, unless it is an exact copy
                self._final_rate = float(follows and not is_copy and self._missing.gap == 1)
            elif self._final_rate or self._missing.log_decay > lag:
                self._final_rate = rate
        elif not is_copy:
            self._final_rate = rate if now.step == self._updated_at + 1 else 0.0
        if self._fast_updates < FAST_UPDATES:
            earlier = self._fast_updates if now.step == self._updated_at + 1 else 0
            self._fast_updates = earlier + (not is_copy)
        self._updated_at = now.step
        steady = {1, self._missing.gap} - {0}
        self._counters, self._rises = {name: int(rise) for name, rise in self._rises.items() if rise in steady}, {}

    def _move(self, fraction: float) -> None:
        """Move the average toward the weights by this fraction of its distance."""
        moved = self._parameters + self._buffers * (self._buffer_votes > 0)
        places = range(len(self.twin.keys)) if fraction == 1 else moved
        pairs = list(zip(self.twin.tensors(places), (local_part(self.twin.weights[at]) for at in places), strict=False))
        with torch.inference_mode():  # in which the script may have made its tensors
            # A tied tensor has several names, and must move only once. `data` hides the write from autograd, as
            # the backward pass of another optimizer may still go through a target network.
            for own, weight in {own.data_ptr(): (own, weight) for own, weight in pairs}.values():
                if fraction == 1:
                    own.data.copy_(weight)
                else:
                    own.data.lerp_(weight.to(own.device, own.dtype), fraction)

    def _advance_counters(self, updates: int) -> bool:
        """Add missing updates to the wrapper's counters, from which a decay warms up; return whether there are any."""
        wrapper = self.twin.wrapper()
        numbers = _numbers(wrapper)
        with torch.inference_mode():
            for name in self._counters.keys() & numbers.keys():
                _set_number(wrapper, name, numbers[name] + updates * self._counters[name])
        return bool(self._counters)

    def _warn(self, problem: str) -> None:
        warn(f"the moving average of the weights in `{self.twin.name}` {problem}")


def _distance(reading: _Reading) -> float:
    """Return the distance of a twin from the weights, relative to their norm."""
    distance = float(np.linalg.norm(reading.own - reading.weights) / (np.linalg.norm(reading.weights) or 1.0))
    return distance if math.isfinite(distance) else math.inf


def _numbers(wrapper: Any) -> dict[str, Any]:
    """Return the numbers among an object's attributes and buffers, which may be tensors without dimensions."""
    attributes = getattr(wrapper, "__dict__", {})
    return {
        name: value
        for name, value in (*attributes.items(), *attributes.get("_buffers", {}).items())
        if name != "training"
        and (type(value) in (int, float, bool, np.float64) or (type(value) is torch.Tensor and not value.dim()))
    }


def _is_integer(number: Any) -> bool:
    return type(number) is int or getattr(number, "dtype", None) in (torch.int32, torch.int64)


def _plain(number: Any) -> Any:
    """Return a Python number."""
    return number.item() if isinstance(number, torch.Tensor | np.generic) else number


def _set_number(wrapper: Any, name: str, value: Any) -> None:
    """Set one of the `_numbers` of an object; a tensor is changed in place."""
    if not isinstance(value, Number | torch.Tensor):
        return
    if isinstance(present := getattr(wrapper, name), torch.Tensor):
        present.fill_(value)
    else:
        vars(wrapper)[name] = value

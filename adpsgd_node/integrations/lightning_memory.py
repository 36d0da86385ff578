"""Give a restarted Trainer of Lightning its step, its metrics, and the checkpoints and patience of its callbacks."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from typing import Any

import torch

from adpsgd_node.integrations.common import numbers
from adpsgd_node.integrations.lightning_package import callbacks_of
from adpsgd_node.integrations.paced_count import PacedCount
from adpsgd_node.integrations.resumed_count import ResumedCount, stored_data
from adpsgd_node.resume.plain_json import Encoder, decode
from adpsgd_node.resume.snapshot import MAX_DATA_BYTES, Snapshot, Value
from adpsgd_node.source.loop_data import Role
from adpsgd_node.trainer.loop import Loop

COUNTERS = ("step", "epoch")
"""What a `ModelCheckpoint` monitors to keep the newest checkpoints instead of the best."""

_PATHS = ("best_model_path", "kth_best_model_path", "last_model_path")
_OF_SAVER = ("best_model_score", "best_k_models", "kth_value", *_PATHS)
_OF_STOPPER = ("best_score", "wait_count")
_METRICS = ["trainer", "metrics"]
_IS_VALIDATING = ["trainer", "is_validating"]


class FitMemory:
    """Restores the state of one Trainer, and keeps it from here on. A Trainer with a `ckpt_path` has its state."""

    def __init__(self, trainer: Any, loop: Loop, paced: PacedCount) -> None:
        """Read the stored count and metrics. All ranks must call this."""
        self.resumed = ResumedCount(loop, paced)
        self._paced = paced
        self._trainer = trainer
        self._loop = loop
        self._savers = callbacks_of(trainer, "ModelCheckpoint")
        self._best_savers = [saver for saver in self._savers if saver.monitor not in (None, *COUNTERS)]
        self._newest_savers = [saver for saver in self._savers if saver not in self._best_savers]
        self._stoppers = callbacks_of(trainer, "EarlyStopping")
        self._count = 0
        self._is_validating = False
        snapshot = self._snapshot = loop.memory.follow_trainer(self._capture)
        self.resumed.resume(snapshot)
        self.stored_position = paced.position(self.resumed.stored)
        """The samples for which the stored count stands."""
        self.was_validating = bool(stored_data(snapshot, _IS_VALIDATING))
        """Whether the earlier start has ended in the validation of the step after its stored count."""
        stored = stored_data(snapshot, _METRICS, {})
        self.metrics = {name: torch.tensor(float(text), device="cpu") for name, text in stored.items()}
        """The Trainer's `callback_metrics` after its last validation."""
        trainer.callback_metrics.update(self.metrics)

    def been_through(self, count: int) -> None:
        """Note that the Trainer has logged, validated and saved all that belongs to so many steps."""
        self._count, self._is_validating = count, False

    def validation_began(self) -> None:
        self._is_validating = True

    def validation_ended(self) -> None:
        self.metrics = numbers(self._trainer.callback_metrics)
        self._loop.memory.is_due = True  # so that a start after a kill does not repeat this validation

    def restore_callbacks(self) -> bool:
        """Restore each `ModelCheckpoint` and `EarlyStopping`; return whether they have got their best scores."""
        snapshot = self._snapshot
        if snapshot is None or self._trainer.ckpt_path:
            return False
        states: dict[str, dict[str, Any]] = {}
        try:
            for value in snapshot.values:
                if value.place[0] == "lightning":
                    state = states.setdefault(value.place[1], {})
                    state[value.place[-1]] = decode(value.data, self._trainer.strategy.root_device)
        except ValueError as error:
            self._loop.memory.warn_of_best(snapshot, str(error))
            return False
        for saver in self._newest_savers:
            # In the same folder, it would otherwise write `last-v1.ckpt`, and leave a stale `last.ckpt`.
            state = states.get(saver.state_key, {})
            if state and all(_moved(state[name], str(saver.dirpath)) == state[name] for name in _PATHS):
                vars(saver).update(state)
        return any(value.is_of_best for value in snapshot.values) and self._restore_best(snapshot, states)

    def _restore_best(self, snapshot: Snapshot, states: dict[str, dict[str, Any]]) -> bool:
        def has_files() -> int:
            try:
                for saver in self._best_savers:
                    _bring_files(states.get(saver.state_key, {}), str(saver.dirpath))
            except OSError as error:
                self._loop.memory.warn_of_best(snapshot, f"{error.filename} cannot be used ({error.strerror})")
                return 0
            return 1

        if not self._loop.decide(has_files):
            return False
        for saver in self._best_savers:
            if state := states.get(saver.state_key):
                folder = str(saver.dirpath)
                state["best_k_models"] = {_moved(path, folder): score for path, score in state["best_k_models"].items()}
                vars(saver).update(state | {name: _moved(state[name], folder) for name in _PATHS})
        for stopper in self._stoppers:
            vars(stopper).update(states.get(stopper.state_key, {}))
        return True

    def _capture(self) -> list[Value]:
        if self._snapshot is not None and self._paced.position(self._count) < self.stored_position:
            return self._snapshot.values
        metrics = {name: str(float(value)) for name, value in self.metrics.items()}  # JSON has no NaN
        return [
            *self.resumed.capture(self._count),
            Value(place=_IS_VALIDATING, role=Role.HISTORY.value, data=self._is_validating),
            Value(place=_METRICS, role=Role.HISTORY.value, data=metrics),
            *_values(self._newest_savers, _OF_SAVER, Role.HISTORY),
            *_values(self._best_savers, _OF_SAVER, Role.DECIDED),
            *_values(self._stoppers, _OF_STOPPER, Role.DECIDED),
        ]


def _values(callbacks: list[Any], names: tuple[str, ...], role: Role) -> Iterator[Value]:
    for callback in callbacks:
        for name in names:
            is_score = role is Role.DECIDED and name == "best_model_score"
            data = Encoder(MAX_DATA_BYTES).encode(getattr(callback, name))
            place = ["lightning", callback.state_key, name]
            yield Value(place=place, role=Role.SCORE.value if is_score else role.value, data=data)


def _moved(path: str, folder: str) -> str:
    """Return the path of a checkpoint in the Trainer's present folder. By default, each start has a new one."""
    stays = not path or "://" in path or "://" in folder or path.startswith(os.path.join(folder, ""))
    return path if stays else os.path.join(folder, os.path.basename(path))


def _bring_files(state: dict[str, Any], folder: str) -> None:
    """Copy the best checkpoints of an earlier start to the present folder. Raises `OSError` if one is missing."""
    for path in state.get("best_k_models", ()):
        if "://" not in path and not os.path.exists(new := _moved(path, folder)):
            os.makedirs(folder, exist_ok=True)
            shutil.copytree(path, new) if os.path.isdir(path) else shutil.copy2(path, new)

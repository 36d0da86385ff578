"""Give a restarted Trainer of Lightning its count of steps, and the checkpoints and the patience of its callbacks."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from typing import Any

from adpsgd_node.integrations.lightning_package import callbacks_of
from adpsgd_node.integrations.step_count import StepCount, stored_data
from adpsgd_node.resume.plain_json import Encoder, decode
from adpsgd_node.resume.snapshot import MAX_DATA_BYTES, Snapshot, Value
from adpsgd_node.source.loop_data import Role
from adpsgd_node.trainer.loop import Loop

COUNTERS = ("step", "epoch")
"""What a `ModelCheckpoint` monitors to keep the newest checkpoints instead of the best."""

_PATHS = ("best_model_path", "kth_best_model_path", "last_model_path")
_OF_SAVER = ("best_model_score", "best_k_models", "kth_value", *_PATHS)
_OF_STOPPER = ("best_score", "wait_count")
_GLOBAL_STEP = ["trainer", "global_step"]


class FitMemory:
    """Restores the state of one Trainer, and keeps it from here on. A Trainer with a `ckpt_path` has its state."""

    def __init__(self, trainer: Any, loop: Loop) -> None:
        self.count = StepCount(loop)
        self._trainer = trainer
        self._loop = loop
        self._savers = callbacks_of(trainer, "ModelCheckpoint")
        self._best_savers = [saver for saver in self._savers if saver.monitor not in (None, *COUNTERS)]
        self._newest_savers = [saver for saver in self._savers if saver not in self._best_savers]
        self._stoppers = callbacks_of(trainer, "EarlyStopping")
        self._is_automatic = trainer.lightning_module.automatic_optimization
        self._snapshot = loop.memory.follow_trainer(self._capture)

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

    def restore_count(self) -> None:
        """Give the Trainer the `global_step` that it had, and its loggers their step."""
        has_own_count = self._trainer.ckpt_path or self._trainer.global_step
        if not has_own_count:
            self._set_count(self.count.resume(self._snapshot))

    def correct_count(self, *, is_over: Callable[[], bool]) -> None:
        """Correct the count after a batch or an epoch, and prevent a second checkpoint under an earlier number."""
        if not (self.count.is_held or self.count.is_repeating):
            return
        self._set_count(self.count.correct(self._steps(), is_over=is_over))
        if self.count.is_held or self.count.is_repeating:
            for saver in self._savers:
                saver._last_global_step_saved = self._trainer.global_step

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

    def _steps(self) -> int:
        """Return the count. With manual optimization, that is of batches, as `global_step` counts each optimizer."""
        if self._is_automatic:
            return int(self._trainer.global_step)
        return int(self._trainer.fit_loop.epoch_loop.batch_progress.total.processed)

    def _set_count(self, count: int) -> None:
        if not (change := count - self._steps()):
            return
        epoch_loop = self._trainer.fit_loop.epoch_loop
        epoch_loop._batches_that_stepped += change  # the step of the loggers
        if self._is_automatic:
            _advance(epoch_loop.automatic_optimization.optim_progress.optimizer.step.total, change)
            return
        _advance(epoch_loop.batch_progress.total, change)
        batches = self.count.stored.steps
        steps_per_batch = stored_data(self._snapshot, _GLOBAL_STEP, batches) / batches if batches else 1
        global_step = round(count * steps_per_batch)
        _advance(epoch_loop.manual_optimization.optim_step_progress.total, global_step - self._trainer.global_step)

    def _capture(self) -> list[Value]:
        if self.count.is_repeating and self._snapshot is not None:
            return self._snapshot.values
        return [
            self.count.capture(self._steps()),
            Value(place=_GLOBAL_STEP, role=Role.HISTORY.value, data=self._trainer.global_step),
            *_values(self._newest_savers, _OF_SAVER, Role.HISTORY),
            *_values(self._best_savers, _OF_SAVER, Role.DECIDED),
            *_values(self._stoppers, _OF_STOPPER, Role.DECIDED),
        ]


def _advance(tracker: Any, change: int) -> None:
    """Add to all counts of one of Lightning's trackers, such as `ready` and `completed`."""
    vars(tracker).update({name: count + change for name, count in vars(tracker).items()})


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

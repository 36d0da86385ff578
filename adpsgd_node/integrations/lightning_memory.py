"""Give a restarted Trainer of Lightning the best checkpoints and the patience that its callbacks had."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from typing import Any

from adpsgd_node.integrations.lightning_package import callbacks_of
from adpsgd_node.resume.plain_json import Encoder, decode
from adpsgd_node.resume.snapshot import MAX_DATA_BYTES, Value
from adpsgd_node.source.loop_data import Role
from adpsgd_node.trainer.loop import Loop

COUNTERS = ("step", "epoch")
"""What a `ModelCheckpoint` monitors to keep the newest checkpoints instead of the best."""

_PATHS = ("best_model_path", "kth_best_model_path", "last_model_path")
_OF_SAVER = ("best_model_score", "best_k_models", "kth_value", *_PATHS)
_OF_STOPPER = ("best_score", "wait_count")


def keep_callbacks(trainer: Any, loop: Loop) -> bool:
    """Restore each `ModelCheckpoint` of a metric and each `EarlyStopping`, and keep their state from here on.

    Returns whether the Trainer has got an earlier start's state.
    """
    savers = [one for one in callbacks_of(trainer, "ModelCheckpoint") if one.monitor not in (None, *COUNTERS)]
    stoppers = callbacks_of(trainer, "EarlyStopping")
    snapshot = loop.memory.follow_trainer(lambda: [*_values(savers, _OF_SAVER), *_values(stoppers, _OF_STOPPER)])
    if snapshot is None or trainer.ckpt_path:  # the Trainer's own checkpoint has the state of its callbacks
        return False
    states: dict[str, dict[str, Any]] = {}

    def has_files() -> int:
        try:
            for saver in savers:
                _bring_files(states.get(saver.state_key, {}), str(saver.dirpath))
        except OSError as error:
            loop.memory.warn_of_best(snapshot, f"{error.filename} cannot be used ({error.strerror})")
            return 0
        return 1

    try:
        for value in snapshot.values:
            states.setdefault(value.place[1], {})[value.place[-1]] = decode(value.data, trainer.strategy.root_device)
    except ValueError as error:
        loop.memory.warn_of_best(snapshot, str(error))
        return False
    if not loop.decide(has_files):
        return False
    for saver in savers:
        if state := states.get(saver.state_key):
            folder = str(saver.dirpath)
            state["best_k_models"] = {_moved(path, folder): score for path, score in state["best_k_models"].items()}
            vars(saver).update(state | {name: _moved(state[name], folder) for name in _PATHS})
    for stopper in stoppers:
        vars(stopper).update(states.get(stopper.state_key, {}))
    return True


def _values(callbacks: list[Any], names: tuple[str, ...]) -> Iterator[Value]:
    for callback in callbacks:
        for name in names:
            role = Role.SCORE if name == "best_model_score" else Role.DECIDED
            data = Encoder(MAX_DATA_BYTES).encode(getattr(callback, name))
            yield Value(place=["lightning", callback.state_key, name], role=role.value, data=data)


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

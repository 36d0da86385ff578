"""Give a restarted Trainer of Transformers its count of steps, its history, its best score and its patience."""

from __future__ import annotations

import copy
import json
import os
from contextlib import ExitStack
from typing import Any

from transformers.trainer_callback import EarlyStoppingCallback, PrinterCallback, ProgressCallback

from adpsgd_node.integrations.paced_count import PacedCount
from adpsgd_node.integrations.resumed_count import ResumedCount, stored_data
from adpsgd_node.integrations.transformers_division import follows_metric
from adpsgd_node.integrations.transformers_totals import TRL_TOKENS
from adpsgd_node.resume.snapshot import MAX_FILE_BYTES, Value
from adpsgd_node.source.loop_data import Role
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.loop import Loop

MAX_HISTORY_BYTES = MAX_FILE_BYTES // 4
"""Most of `log_history` that is kept, as JSON: about 100,000 entries. The oldest are left out."""

_SAVED_AT = ["transformers", "saved_at"]
_HISTORY = ["transformers", "log_history"]
_TOTALS = ["transformers", "totals"]
_TRL_TOKENS = ["transformers", "trl_tokens"]
_LOSSES = ["transformers", "losses"]
"""The sum of losses from which the Trainer computes `train_loss`, and the number of steps in that sum."""
_BEST = ["transformers", "best"]
_PATIENCE = ["transformers", "patience"]

_OF_TOTALS = ("total_flos", "num_input_tokens_seen")
_OF_BEST = ("best_metric", "best_global_step", "best_model_checkpoint")


class TrainerMemory:
    """Restores the state of one Trainer, and keeps it from here on."""

    def __init__(self, trainer: Any, state: Any, loop: Loop, paced: PacedCount, own_callback: Any) -> None:
        """trainer: None if another loop calls the callback."""
        self.count = ResumedCount(loop, paced)
        self.first: int = state.global_step
        """The count at which the Trainer makes its first step."""
        self.saved_at = -1
        """The step of the Trainer's last checkpoint; -1 if it has none."""
        self.knows_best = False
        """Whether the Trainer gets the best score of an earlier start."""
        self._trainer = trainer
        self._state = state
        self._loop = loop
        self._is_repeating = False
        """Whether the count is below the stored one, so that the rest of the state is yet to be restored."""
        self._unmute = ExitStack()
        callbacks = [] if trainer is None else trainer.callback_handler.callbacks
        self._stoppers = [callback for callback in callbacks if isinstance(callback, EarlyStoppingCallback)]
        self._snapshot = loop.memory.follow_trainer(self._capture)
        if trainer is None:
            return

        saved_at = stored_data(self._snapshot, _SAVED_AT, -1)
        has_loaded_last_checkpoint = state.global_step > 0 and state.global_step >= saved_at
        if not has_loaded_last_checkpoint:
            self.saved_at = saved_at
            self.knows_best = self._snapshot is not None and bool(loop.decide(self._has_best))
            self.count.resume(self._snapshot)
        self.first = self.count.first_count(state.global_step)
        if self.first < self.count.stored:
            self._is_repeating = True
            self._mute_trackers(own_callback)
        elif not has_loaded_last_checkpoint:
            self._restore(self.first)

    def after_step(self) -> None:
        """Restore the rest of the state once the count has reached the stored one."""
        if self._is_repeating and self._state.global_step >= self.count.stored:
            self._is_repeating = False
            self.close()
            self._restore(self._state.global_step)

    def withhold(self, args: Any, control: Any) -> None:
        """Keep the Trainer from doing again what an earlier start has done at the present count."""
        count, history = self._state.global_step, self._state.log_history
        if not self.count.is_repeated(count):
            # An earlier start may have been stopped between its log and its checkpoint.
            control.should_log &= not (history and history[-1].get("step") == count and "loss" in history[-1])
            return
        control.should_save = False
        control.should_log &= self._is_repeating  # only on the console
        # A plateau scheduler has gone back with the model, and needs the evaluations. They must lead to no checkpoint.
        is_needed = self._is_repeating and follows_metric(self._trainer.lr_scheduler) and args.save_strategy != "best"
        control.should_evaluate &= is_needed

    def saved(self) -> None:
        """Note a checkpoint, so that not even a kill lets a later start use its number."""
        self.saved_at = self._state.global_step
        self._loop.memory.remember(always=True)

    def close(self) -> None:
        """Let the trackers have the Trainer's logs again."""
        self._unmute.close()

    def _mute_trackers(self, own_callback: Any) -> None:
        """Show the logs only on the console and to the node. A curve in TensorBoard would otherwise fold back."""
        handler = self._trainer.callback_handler
        console = copy.copy(handler)
        shown = PrinterCallback, ProgressCallback, type(own_callback)
        console.callbacks = [callback for callback in handler.callbacks if isinstance(callback, shown)]
        Patch.REPEATED_LOGS.put(handler, "on_log", console.on_log)
        self._unmute.callback(delattr, handler, "on_log")

    def _has_best(self) -> bool:
        """Return whether there is a best score, and the checkpoint that goes with it still exists."""
        best = self._stored(_BEST, {})
        checkpoint = best.get("best_model_checkpoint")
        return bool(best) and (checkpoint is None or os.path.isdir(checkpoint))

    def _restore(self, count: int) -> None:
        state = self._state
        state.log_history = self._stored(_HISTORY, state.log_history)
        vars(state).update(self._stored(_TOTALS, {}))
        self._trainer._initial_num_input_tokens_seen = state.num_input_tokens_seen  # for the tokens per second
        if (tokens := self._stored(_TRL_TOKENS, None)) is not None:
            setattr(self._trainer, TRL_TOKENS, tokens)
        self._restore_losses(count)
        # Without the earlier best, forget that of repeated steps, too: it has no checkpoint.
        vars(state).update(self._stored(_BEST, {}) if self.knows_best else dict.fromkeys(self._fields(_OF_BEST)))
        if self.knows_best:
            for stopper, waited in zip(self._stoppers, self._stored(_PATIENCE, []), strict=False):
                stopper.early_stopping_patience_counter = waited

    def _restore_losses(self, count: int) -> None:
        """Restore the sum of losses, so that `train_loss` is the mean over the steps of all starts."""
        trainer, state = self._trainer, self._state
        if not hasattr(trainer, "_initial_global_step"):
            # Transformers 4 divides its sum of losses by all steps, not by those of this start.
            losses = [entry["loss"] for entry in state.log_history if isinstance(entry.get("loss"), float)]
            trainer._total_loss_scalar = sum(losses) / max(1, len(losses)) * count
        elif stored := self._stored(_LOSSES, None):
            total, steps = stored
            # The stored sum replaces that of repeated steps, of which the Trainer has yet to add the unlogged ones.
            trainer._total_loss_scalar = total - self._unlogged_loss()
            trainer._initial_global_step = state.global_step - steps

    def _losses(self) -> tuple[float, int] | None:
        """Return the value of `_LOSSES`; None if the Trainer does not show it."""
        trainer = self._trainer
        if not hasattr(trainer, "_initial_global_step"):
            return None
        steps = self._state.global_step - trainer._initial_global_step
        return trainer._total_loss_scalar + self._unlogged_loss(), steps

    def _unlogged_loss(self) -> float:
        return float(getattr(self._trainer, "_tr_loss", 0.0))

    def _stored(self, place: list[str], default: Any) -> Any:
        text = stored_data(self._snapshot, place)
        return default if text is None else json.loads(text)

    def _capture(self) -> list[Value]:
        if self._is_repeating and self._snapshot is not None:
            return self._snapshot.values
        history = self._state.log_history
        while len(history_text := _as_json(history)) > MAX_HISTORY_BYTES:
            history = history[len(history) // 4 + 1 :]
        waited = [stopper.early_stopping_patience_counter for stopper in self._stoppers]
        # Without a metric to compare, a Trainer keeps no best model.
        of_best = Role.HISTORY if self._state.best_metric is None else Role.DECIDED
        return [
            *self.count.capture(self._completed_count()),
            Value(place=_SAVED_AT, role=Role.HISTORY.value, data=self.saved_at),
            Value(place=_HISTORY, role=Role.HISTORY.value, data=history_text),
            Value(place=_TOTALS, role=Role.HISTORY.value, data=_as_json(self._fields(_OF_TOTALS))),
            Value(place=_TRL_TOKENS, role=Role.HISTORY.value, data=_as_json(getattr(self._trainer, TRL_TOKENS, None))),
            Value(place=_LOSSES, role=Role.HISTORY.value, data=_as_json(self._losses())),
            Value(place=_BEST, role=of_best.value, data=_as_json(self._fields(_OF_BEST))),
            Value(place=_PATIENCE, role=of_best.value, data=_as_json(waited)),
        ]

    def _completed_count(self) -> int:
        """Return the latest count that has had its evaluation and its checkpoint, which a stop may have prevented."""
        control = getattr(self._trainer, "control", None)
        is_open = control is not None and bool(control.should_evaluate or control.should_save)
        return max(int(self._state.global_step) - is_open, self.first)

    def _fields(self, names: tuple[str, ...]) -> dict[str, Any]:
        return {name: value for name, value in vars(self._state).items() if name in names}


def _as_json(data: Any) -> str:
    """Return data as JSON. A Trainer that never saves may have logged anything, such as tensors or images."""
    return json.dumps(data, skipkeys=True, default=lambda value: value.tolist() if hasattr(value, "tolist") else None)

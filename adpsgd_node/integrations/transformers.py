"""Train with Hugging Face's Trainer as a node: `Trainer(..., callbacks=[AdpsgdCallback()])`.

The callback joins the run, and makes the Trainer's data, schedule and end those of the run. The Trainer's `global_step`
takes every value, so it logs, evaluates and saves at the steps of one machine. The callback uses three classes:

- `PacedTrainer`, in `transformers_steps`, makes the steps of other nodes dry, and divides those of this node.
- `TrainerMemory`, in `transformers_memory`, keeps the count of steps, the history and the best score through a restart.
- `EarlyStop` turns early stopping into a vote: the run ends when most of its nodes want to stop.
"""

from __future__ import annotations

import functools
import math
import sys
from contextlib import ExitStack
from typing import Any

from transformers.trainer import Trainer
from transformers.trainer_callback import CallbackHandler, DefaultFlowCallback, TrainerCallback

from adpsgd_node.checkpoint.models.best_file import BEST_FILE, read_best
from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.core.loop.pace import LEAST_SPREAD
from adpsgd_node.core.loop.steps import RunSteps, StepUnit
from adpsgd_node.integrations.common import (
    OwnBestWarning,
    ScriptLimit,
    epoch_samples,
    follow_loader,
    numbers,
    stretch_schedule,
)
from adpsgd_node.integrations.own_folder import own_folder
from adpsgd_node.integrations.paced_count import PacedCount
from adpsgd_node.integrations.transformers_division import follows_metric
from adpsgd_node.integrations.transformers_memory import TrainerMemory
from adpsgd_node.integrations.transformers_steps import PacedTrainer
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.drivers.framework import TrainerDriver
from adpsgd_node.trainer.join import join
from adpsgd_node.trainer.model.save import is_model_of
from adpsgd_node.trainer.node import Node, finish_for, loop_of, noticed_pause
from adpsgd_node.trainer.rate.override import give_back_type, override
from adpsgd_node.trainer.rate.schedule import catch_up, fit_length, follow, has_own_factors, plain_scheduler
from adpsgd_node.trainer.reporting.warning import warn
from adpsgd_node.trainer.search import callers

__all__ = ["AdpsgdCallback"]

_FIELD = "should_training_stop"

_INTERVALS = ("logging_steps", "eval_steps", "save_steps")
"""The options that may be a fraction of the training."""

_BARS = ("training_bar", "training_tracker")
"""The attributes in which callbacks of Transformers keep their progress bars: for a terminal, and for a notebook."""


class AdpsgdCallback(TrainerCallback):  # type: ignore[misc]
    """Joins the run when training starts. Training ends at the run's target, or at the Trainer's limit before that.

    Without a target, the run trains what the Trainer would on one machine. Warm-up and decay of the learning rate count
    the steps of the whole run. `callback.node` is the node that `join` returned, None before. If `train()` raises in a
    notebook, the node stays in the run until `callback.node.detach()`, or the next `train()` with this callback.
    """

    def __init__(self, **options: Any) -> None:
        """`options` are those of `adpsgd_node.join`, such as `adascale=True`, or `model` if more than the Trainer's
        model is trained.
        """
        self.node: Node | None = None
        self._options = options
        self._evaluating = ExitStack()
        self._unpatch = ExitStack()
        self._until_first_epoch = ExitStack()
        self._early_stop: EarlyStop | None = None
        self._steps: PacedTrainer | None = None
        """None if another loop than a Trainer's calls the callback."""
        self._keeps_best = False
        """Whether the script has set `load_best_model_at_end`, and `on_epoch_end` has hidden that from the Trainer."""
        self._evaluated_at = -1
        """The Trainer's step at the last evaluation; -1 if it has made none."""
        self._callbacks: list[Any] = []
        """All callbacks of the Trainer."""
        self._epochs = 0
        """The epochs that the Trainer has derived from `max_steps`; see `_lift_epoch_limit`."""
        _lift_epoch_limit()

    def __reduce__(self) -> Any:
        """Pickle only the options: a DataLoader worker may get the whole Trainer, but must not get its node."""
        return functools.partial(type(self), **self._options), ()

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """Join the run, and make data, schedule and the Trainer's end those of the run."""
        if self.node is not None:
            self.node.detach()
        self._unpatch.close()
        optimizer, loader = given["optimizer"], given["train_dataloader"]
        options = {
            "batch_size": args.train_batch_size * args.gradient_accumulation_steps,
            "dataset_size": epoch_samples(loader),
            "staged": True,  # Trainer's checkpoints then store the model's own tensors, not parts of the model buffer
            **self._options,
        }
        node = self.node = self._join(given["model"], [getattr(optimizer, "optimizer", optimizer)], loader, options)
        loop = self._loop = loop_of(node)
        args.output_dir = own_folder(node, str(args.output_dir))
        follow_loader(node, loader, args.gradient_accumulation_steps)
        args.ignore_data_skip = True  # a Trainer that resumes would skip samples that no node has trained on
        driver = loop.drive_by(TrainerDriver(loop, 0))
        if self._epochs:
            state.num_train_epochs = self._epochs
        setting = f"max_steps={args.max_steps}" if args.max_steps > 0 else f"num_train_epochs={args.num_train_epochs:g}"
        self._limit = ScriptLimit(
            loop, state.max_steps, setting, by_steps=args.max_steps > 0, most_samples=self._most_samples(state)
        )
        self._args, self._most_steps, self._scheduler = args, state.max_steps, given.get("lr_scheduler")
        self._paced = paced = PacedCount(loop, self._limit)
        self._unpatch.callback(paced.close)
        begins_run_at_checkpoint = state.global_step > 0 and not loop.progress().samples
        driver.begin_at(loop.steps.samples_at(state.global_step))
        # The run has not moved to the script's checkpoint. Other nodes soon make up for a small lead.
        if (lead := state.global_step - paced.run_count()) > (LEAST_SPREAD if loop.nodes() > 1 else 0):
            paced.head_start = lead
        driver.epoch = loop.passes.epochs_at(paced.position(state.global_step) + 1) - 1 if loop.epoch_samples else 0
        # A callback is given neither its Trainer nor the other callbacks, but their handler is on the stack.
        self._callbacks = next((one.callbacks for one in callers() if isinstance(one, CallbackHandler)), [])
        trainer = next((one for one in callers() if isinstance(one, Trainer)), None)
        if trainer is None:
            loop.way.keep_repeating()
        self._memory = TrainerMemory(trainer, state, loop, paced, self)
        self._unpatch.callback(self._memory.close)
        self._own_best = OwnBestWarning(
            loop,
            f"metric_for_best_model={args.metric_for_best_model!r}",
            "To end with the run's best model on all nodes, give TrainingArguments load_best_model_at_end=True",
            remembers=self._memory.knows_best or self._memory.count.sees_kept or begins_run_at_checkpoint,
        )
        self._unpatch.callback(self._own_best.close)
        paced.follow(lambda: self._count(state))
        self._limit.warn_if_below_target()
        self._early_stop = EarlyStop(control, state, node)
        self._first_samples = loop.progress().samples
        self._steps = None if trainer is None else PacedTrainer(trainer, loader, loop, paced, self)
        if self._steps is not None:
            self._unpatch.callback(self._steps.close)
            self._steps.begin_at(self._memory.first, known=self._memory.count.stored)
        if self._memory.count.stored and getattr(args, "eval_on_start", False):
            args.eval_on_start = False  # an earlier start has made that evaluation
            self._until_first_epoch.callback(setattr, args, "eval_on_start", True)
        self._follow(args, state)
        self._show_length(state)

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """Give Trainer back its `load_best_model_at_end`, which was hidden at the end of the last epoch."""
        self._until_first_epoch.close()
        if self._keeps_best:
            args.load_best_model_at_end, self._keeps_best = True, False
        self._early_stop_over()

    def on_step_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        self._early_stop_over()

    def before_callbacks(self, state: Any) -> None:
        """Set the count, the length and the rates that the Trainer's callbacks see after a step."""
        assert self._steps is not None, "it calls this"
        if self._is_over(state) and not self._loop.is_leaving:
            self._steps.set_count(self._memory.count.final_count(state.global_step))
        self._memory.after_step()
        self._show_length(state)
        catch_up(self._scheduler)

    def on_step_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """End training if the run has ended, and leave out what this node has been through or has missed."""
        if self.node is None:
            return
        self._leave_if_told(self.node)
        if self._is_passing:
            return
        self._limit.warn_if_below_target()
        self._withhold(args, state, control)
        if self._is_over(state):
            control.should_training_stop = True

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **given: Any) -> None:
        """Pass the logs to the node. In the summary at the end, report the speed of all nodes together."""
        if self.node is None or logs is None:
            return
        if "train_samples_per_second" in logs and (seconds := logs.get("train_runtime")):
            first, last = self._first_samples, self._loop.progress().samples
            steps = self._loop.steps.steps_at(last) - self._loop.steps.steps_at(first)
            speeds = {"train_samples_per_second": (last - first) / seconds, "train_steps_per_second": steps / seconds}
            for summary in (logs, *state.log_history[-1:]):  # `train()` returns the first, and files store the second
                summary.update({name: round(speed, 3) for name, speed in speeds.items()})
        self.node.log(**numbers(logs))
        self._loop.memory.is_due = True  # the history has grown

    def on_save(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """Note the checkpoint, and warn if Trainer keeps a best one that is not the run's best."""
        if self.node is None:
            return
        self._memory.saved()
        if state.best_model_checkpoint is None or args.load_best_model_at_end or self._keeps_best:
            return
        # A plateau scheduler needs `metric_for_best_model` too, so it does not show that a best checkpoint is wanted.
        if args.save_strategy == "best" or not follows_metric(self._scheduler):
            best = state.best_metric
            self._own_best.chose(best if best is None or args.greater_is_better else -best)

    def on_prediction_step(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """Mark the node as busy, so that an evaluation does not look like a stall. Called after each of its batches."""
        if self.node is not None:
            self._leave_if_told(self.node)
        if self._early_stop is not None:
            self._early_stop.evaluating = True
        if self.node is not None and not self.node.should_stop:
            self._evaluating.close()
            self._evaluating.enter_context(noticed_pause(self.node, "evaluation"))

    def on_evaluate(self, args: Any, state: Any, control: Any, metrics: Any = None, **given: Any) -> None:
        """Note the end of an evaluation. With `load_best_model_at_end`, save the model if it is this node's best."""
        self._evaluating.close()
        self._evaluated_at = state.global_step
        if self.node is None or not (args.load_best_model_at_end or self._keeps_best):
            return
        name = args.metric_for_best_model
        value = (metrics or {}).get(name if name.startswith("eval_") else f"eval_{name}")
        if value is not None:  # None: this evaluation was of another dataset
            self.node.keep_best(value, greater_is_better=bool(args.greater_is_better))

    def on_epoch_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """End training if the run has ended, which may have happened since this node's last step."""
        if self.node is None or self._is_passing:
            return
        if args.load_best_model_at_end:
            # Trainer would load this node's best model before the nodes agree; `finish` loads the run's best.
            args.load_best_model_at_end, self._keeps_best = False, True
        self._early_stop_over()
        self._withhold(args, state, control)
        # The Trainer's own index may lack epochs, and its limit may be lifted.
        is_last = self._steps is not None and self._steps.epoch + 1 >= state.num_train_epochs
        if self._is_over(state) or (is_last and self._loop.steps.scale == 1):
            self._request_last_checkpoint(args, state, control)

    def on_train_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """Finish the node, and save the tokenizer or processor beside the model."""
        self._evaluating.close()
        self._unpatch.close()
        if self._keeps_best:
            args.load_best_model_at_end, self._keeps_best = True, False
        if self._early_stop is not None:
            self._early_stop.close()
        if self.node is None:
            return
        result = finish_for(self.node, FinishReason.TRAINER_ENDED)
        path = result.path
        if result.best and (best := read_best(self.node.output / BEST_FILE, self.node.run_id)) is not None:
            state.best_metric = best.score if args.greater_is_better else -best.score
            state.best_model_checkpoint = str(self.node.output if path is None else path.parent)
        processor: Any = given.get("processing_class") or given.get("tokenizer")
        written = path is not None and is_model_of(path.parent, path) and state.is_world_process_zero
        if written and path is not None and hasattr(processor, "save_pretrained"):
            try:
                processor.save_pretrained(path.parent)
            except Exception as error:  # a processor may raise anything; the model is saved
                warn(
                    f"the trained model is saved in {path.parent}, but its tokenizer or processor is not: {error}. To "
                    "save the tokenizer or processor too, call its method save_pretrained() with this folder"
                )

    def _join(self, model: Any, optimizers: list[Any], loader: Any, options: dict[str, Any]) -> Node:
        """Join the run with the Trainer's model, unless the options name another. `--auto` replaces this method."""
        del loader
        return join(options.pop("model", model), optimizers, **options)

    def _leave_if_told(self, node: Node) -> None:
        """Raise `SystemExit` if the node leaves the run, after storing the step at which a restart resumes."""
        if self._loop.is_leaving:
            self._loop.memory.remember(always=True)
        node.leave_if_told()

    def _most_samples(self, state: Any) -> int:
        """Return the samples in the Trainer's epochs; 0 if their number does not limit the training."""
        return 0 if self._epochs else int(state.num_train_epochs * self._loop.epoch_samples)

    def _early_stop_over(self) -> None:
        """Note that the evaluation, if any, is over: a stop that is requested after this is not early stopping."""
        if self._early_stop is not None:
            self._early_stop.evaluating = False

    @property
    def _is_passing(self) -> bool:
        return self._steps is not None and self._steps.is_passing

    @property
    def _has_dry_steps(self) -> bool:
        return self._steps is not None and not self._steps.has_own_loop

    def _count(self, state: Any) -> int:
        """Return the count for which the Trainer stands. A loop without dry steps has only its own in `global_step`."""
        return int(state.global_step) if self._has_dry_steps else self._paced.run_count()

    def _is_over(self, state: Any) -> bool:
        """Return whether the Trainer has made the last step of the run or of its own limit, or this node leaves."""
        assert self.node is not None, "it has joined"
        has_left = self.node.should_stop and (self._loop.is_leaving or self._loop.steps.detached)
        return has_left or self._paced.is_over(self._count(state))

    def _withhold(self, args: Any, state: Any, control: Any) -> None:
        """Leave out the logs, evaluations and checkpoints of an earlier start, and those of a long catching up.

        All steps before the first real one have the same model, which early stopping would take for a lack of progress.
        But a Trainer that gets the other nodes' kept models evaluates these.
        """
        self._memory.withhold(args, control)
        loop = self._loop
        is_behind = loop.no_ops.has_fallen_behind if self._has_dry_steps else loop.skipping
        if is_behind and not loop.steps.made and not self._is_over(state):
            control.should_log = False
            if not self._memory.count.sees_kept:
                control.should_evaluate = control.should_save = False

    def _request_last_checkpoint(self, args: Any, state: Any, control: Any) -> None:
        """End training, with the checkpoint and the evaluation that Trainer makes after the last of its steps."""
        last, length, state.max_steps = type(control)(), state.max_steps, state.global_step
        DefaultFlowCallback().on_step_end(args, state, last)
        state.max_steps = length
        is_evaluated = self._evaluated_at == state.global_step or self._memory.count.is_repeated(state.global_step)
        control.should_save |= last.should_save and self._memory.saved_at < state.global_step
        control.should_evaluate |= last.should_evaluate and not is_evaluated
        control.should_training_stop = True

    def _follow(self, args: Any, state: Any) -> None:
        """Make the learning-rate schedule follow the Trainer's count, and rebuild it for the run's length."""
        written_for, scheduler = self._most_steps, self._scheduler

        def where() -> RunSteps:
            return self._paced.schedule(self._count(state))

        if has_own_factors(scheduler):
            stretch_schedule(scheduler, where, written_for, "TrainingArguments(max_steps={})")
            return
        made_by_trainer = _warm_up(scheduler) == args.get_warmup_steps(written_for)
        if made_by_trainer:  # then `warmup_steps` are steps of the reference batch, even in a training by epochs
            self._loop.set_step_unit(StepUnit.REFERENCE_BATCH)

        def fit(one: Any, steps: int) -> None:
            fit_length(one, steps, args.get_warmup_steps(steps) if made_by_trainer else None)

        follow(scheduler, where, fit)

    def _show_length(self, state: Any) -> None:
        """Make the Trainer's length that of the run, if that is another than on one machine."""
        if (steps := self._paced.last_count()) in (0, state.max_steps):
            return
        state.max_steps = steps
        for name in _INTERVALS:
            if 0 < (fraction := getattr(self._args, name) or 0) < 1:
                setattr(state, name, math.ceil(steps * fraction))
        # The progress bars read the length only when they open.
        for bar in (getattr(callback, name, None) for callback in self._callbacks for name in _BARS):
            if bar is not None and hasattr(bar, "total"):
                bar.total = steps


@functools.cache
def _lift_epoch_limit() -> None:
    """Remove the limit on the epochs of a Trainer that has the callback and `max_steps`.

    The Trainer derives its epochs from `max_steps` and its own batch, before any callback is called. They are too few
    if that batch differs from the run's reference batch. Otherwise the callback ends the training after these epochs.
    """
    if (derive := getattr(Trainer, "set_initial_training_values", None)) is None:  # an early version of Transformers
        return

    @Patch.EPOCH_LIMIT.over(Trainer, "set_initial_training_values")
    def without_limit(trainer: Any, args: Any, *given: Any, **named: Any) -> tuple[Any, ...]:
        epochs, *others = derive(trainer, args, *given, **named)
        callbacks = [one for one in trainer.callback_handler.callbacks if isinstance(one, AdpsgdCallback)]
        for callback in callbacks:
            callback._epochs = epochs if args.max_steps > 0 else 0
        return sys.maxsize if callbacks and args.max_steps > 0 else epochs, *others


def _warm_up(scheduler: Any) -> int | None:
    """Return the warm-up steps of a Transformers schedule; None if it has no such setting."""
    factors = getattr(plain_scheduler(scheduler), "lr_lambdas", ())
    return next((factor.keywords.get("num_warmup_steps") for factor in factors if hasattr(factor, "keywords")), None)


class EarlyStop:
    """Turns early stopping into a vote to end the run, while this node trains on.

    Callbacks stop a Trainer by setting `control.should_training_stop`. That field is replaced by a property, which
    turns a stop that is set during an evaluation into a vote. A stop that is set at another time, such as at the
    Trainer's own limit of steps, ends only this node's training.
    """

    def __init__(self, control: Any, state: Any, node: Node) -> None:
        self._evaluating = self._asked = False
        """`_evaluating` backs the property `evaluating`; `_asked` is whether that evaluation has led to a vote."""
        self._node = node
        self._control = control

        def read_stop(this_control: Any) -> bool:
            return bool(vars(this_control).get(_FIELD, False))

        def set_stop(this_control: Any, stop: bool) -> None:
            if stop and self._evaluating and not node.should_stop and state.global_step < state.max_steps:
                self._asked = True
                vars(this_control)[_FIELD] = loop_of(node).vote_to_stop() or read_stop(this_control)
            else:
                vars(this_control)[_FIELD] = stop

        override(control, Patch.EARLY_STOPPING, **{_FIELD: property(read_stop, set_stop)})

    @property
    def evaluating(self) -> bool:
        """Whether the Trainer's last event was an evaluation, so that a stop counts as early stopping."""
        return self._evaluating

    @evaluating.setter
    def evaluating(self, evaluating: bool) -> None:
        if self._evaluating and not evaluating and not self._asked:
            self._node.withdraw_vote()  # an earlier evaluation asked to stop, and this one did not
        self._asked = self._asked and evaluating
        self._evaluating = evaluating

    def close(self) -> None:
        """Restore the original `control`."""
        give_back_type(self._control)

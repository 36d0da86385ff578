"""Train with Hugging Face's Trainer as a node: `Trainer(..., callbacks=[AdpsgdCallback()])`."""

from __future__ import annotations

import warnings
from contextlib import ExitStack
from typing import Any

from transformers import TrainerCallback

from adpsgd_node.integrations.data import epoch_samples, follow_loader
from adpsgd_node.integrations.early_stop import EarlyStop
from adpsgd_node.integrations.numbers import numbers
from adpsgd_node.integrations.own_steps import OwnSteps
from adpsgd_node.integrations.run_parts import RunParts
from adpsgd_node.integrations.schedule import follow_fraction
from adpsgd_node.trainer.join import join
from adpsgd_node.trainer.model.save import is_model_of
from adpsgd_node.trainer.node import Node, loop_of
from adpsgd_node.trainer.rate.schedule import (
    RunSteps,
    fit_length,
    follow,
    has_own_factors,
    plain_scheduler,
)

__all__ = ["AdpsgdCallback"]


class AdpsgdCallback(TrainerCallback):  # type: ignore[misc]
    """Joins the run when training starts. Training ends at the run's target, or at the Trainer's limit before that.

    Without a target, the run trains what the Trainer would on one machine. Warm-up and decay of the learning rate count
    the steps of the whole run. `callback.node` is the node that `join` returned, None before. If `train()` raises in a
    notebook, the node stays in the run until `callback.node.detach()`, or the next `train()` with this callback.
    """

    def __init__(self, **options: Any) -> None:
        """`options` are those of `adpsgd_node.join`, such as `scale_lr=True`."""
        self.node: Node | None = None
        self._options = options
        self._evaluating = ExitStack()
        self._early_stop: EarlyStop | None = None
        self._keeps_best = False
        """Whether `load_best_model_at_end` was set, and is hidden from Trainer for now."""

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """Join the run, and make data, schedule and the Trainer's end those of the run."""
        if self.node is not None:
            self.node.detach()
        optimizer, loader = given["optimizer"], given["train_dataloader"]
        options = {
            "batch_size": args.train_batch_size * args.gradient_accumulation_steps,
            "dataset_size": epoch_samples(loader),
            "staged": True,  # Trainer's checkpoints then store the model's own tensors, not parts of the plane
            **self._options,
        }
        node = self.node = join(given["model"], getattr(optimizer, "optimizer", optimizer), **options)
        loop = self._loop = loop_of(node)
        follow_loader(node, loader, args.gradient_accumulation_steps)
        args.ignore_data_skip = True  # a Trainer that resumes would skip samples that no node has trained on
        loop.resumed_at = state.global_step // max(1, loop.steps_at(loop.epoch_samples))
        loop.suggest_target(loop.samples_at(state.max_steps))
        self._step_samples = options["batch_size"] * args.world_size
        self._most_steps = state.max_steps
        """The user's own limit, at which Trainer ends even before the run does."""
        self._early_stop = EarlyStop(control, state, node)
        self._follow(args, given.get("lr_scheduler"))
        progress = loop.progress()
        self._own_steps = OwnSteps(self._step_samples, node.step, progress)
        self._parts = RunParts(args, state, self._over(state)) if progress.target_samples else None
        self._show_length(state)
        control.should_training_stop = node.should_stop

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """Give Trainer back its `load_best_model_at_end`, which was hidden at the end of the last epoch."""
        if self._keeps_best:
            args.load_best_model_at_end, self._keeps_best = True, False
        self._early_stop_over()

    def on_step_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        self._early_stop_over()

    def on_step_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """End training if the run ends or this node leaves it; otherwise update the length that is shown."""
        if self.node is None:
            return
        self.node.leave_if_told()
        state.epoch = self._loop.progress().epoch or state.epoch
        control.should_epoch_stop |= self._loop.void and self._loop.catching_up
        if self._parts is not None:
            self._parts.look(args, state, control, self._over(state))
        if self.node.should_stop:
            control.should_training_stop = True
            state.max_steps = state.global_step
        else:
            self._show_length(state)

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **given: Any) -> None:
        if self.node is not None:
            self.node.log(**numbers(logs))

    def on_prediction_step(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """Mark the node as busy with an evaluation, of which this is one batch."""
        if self.node is not None:
            self.node.leave_if_told()
        if self._early_stop is not None:
            self._early_stop.evaluating = True
        if self.node is not None and not self.node.should_stop:
            self._evaluating.close()
            self._evaluating.enter_context(self.node.busy("evaluation"))

    def on_evaluate(self, args: Any, state: Any, control: Any, metrics: Any = None, **given: Any) -> None:
        """Note the end of an evaluation; save the model if it is this node's best and the best one is wanted."""
        self._evaluating.close()
        if self.node is None or not (args.load_best_model_at_end or self._keeps_best):
            return
        name = args.metric_for_best_model
        value = (metrics or {}).get(name if name.startswith("eval_") else f"eval_{name}")
        if value is not None:  # None: this evaluation was of another dataset
            self.node.keep_best(value, greater_is_better=bool(args.greater_is_better))

    def on_epoch_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        if self.node is not None and args.load_best_model_at_end:
            # Trainer would load this node's best model before the nodes agree; `finish` loads the run's best.
            args.load_best_model_at_end, self._keeps_best = False, True
        self._early_stop_over()
        if self.node is not None and self.node.should_stop:  # the run has ended since this node's last step
            control.should_training_stop = True  # the next pass would be empty, and Trainer would warn of that
        if self.node is not None and control.should_training_stop:
            state.max_steps = self._most_steps  # Trainer computes samples per second from it

    def on_train_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        """Finish the node, and save the tokenizer or processor beside the model."""
        self._evaluating.close()
        if self._keeps_best:
            args.load_best_model_at_end, self._keeps_best = True, False
        if self._early_stop is not None:
            self._early_stop.close()
        if self.node is None:
            return
        path = self.node.finish().path
        processor: Any = given.get("processing_class") or given.get("tokenizer")
        written = path is not None and is_model_of(path.parent, path) and state.is_world_process_zero
        if written and path is not None and hasattr(processor, "save_pretrained"):
            try:
                processor.save_pretrained(path.parent)
            except Exception as error:  # a processor may raise anything; the model is saved
                warnings.warn(
                    f"the trained model is saved in {path.parent}, but its tokenizer or processor is not: {error}. To "
                    "save the tokenizer or processor too, call its method save_pretrained() with this folder",
                    RuntimeWarning,
                    stacklevel=2,
                )

    def _early_stop_over(self) -> None:
        """Note that the last event was no evaluation, so a stop set from now on has another cause."""
        if self._early_stop is not None:
            self._early_stop.evaluating = False

    def _run_steps(self) -> RunSteps | None:
        return self._loop.run_steps()

    def _follow(self, args: Any, scheduler: Any) -> None:
        """Make the learning-rate schedule count the run's steps, and rebuild it for the run's length."""
        written_for = self._most_steps
        if has_own_factors(scheduler):
            setting = "TrainingArguments(max_steps={})"
            follow_fraction(scheduler, self._loop.progress, written_for, self._run_steps(), setting)
            return
        made_by_trainer = _warm_up(scheduler) == args.get_warmup_steps(written_for)

        def fit(one: Any, steps: int) -> None:
            fit_length(one, steps, args.get_warmup_steps(steps) if made_by_trainer else None)

        follow(scheduler, self._run_steps, fit)

    def _over(self, state: Any) -> float:
        """Return the completed fraction of the training, which ends with the run or at the user's own limit."""
        return float(max(self._loop.progress().fraction, state.global_step / self._most_steps))

    def _show_length(self, state: Any) -> None:
        """Set the length that progress bars and logs show, in steps of this node.

        Trainer would also stop there, so the value stays ahead of the current step until the run ends.
        """
        assert self.node is not None, "it has joined"
        left = self._own_steps.left(self.node.step, self._loop.progress())
        if left is not None:
            state.max_steps = min(self._most_steps, state.global_step + max(left, 2))


def _warm_up(scheduler: Any) -> int | None:
    """Return the warm-up steps of a Transformers schedule; None if it has no such setting."""
    factors = getattr(plain_scheduler(scheduler), "lr_lambdas", ())
    return next((factor.keywords.get("num_warmup_steps") for factor in factors if hasattr(factor, "keywords")), None)

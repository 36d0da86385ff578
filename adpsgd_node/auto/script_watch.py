"""Patch torch, and pass what an unchanged script does to its present training.

torch has no hook for the creation of an optimizer, for a backward pass, or for the start of a pass (see `loaders`), so
these three are patched. Their events go to a `PlainLoop`, of which each training gets a new one, unless the Trainer of
a framework runs. They also show when the script goes on to its next training; see `trainings/sequence`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.data import DataLoader

from adpsgd_node.auto import children
from adpsgd_node.auto.choice import has_model, note_added, note_created, parameters_of
from adpsgd_node.auto.data.loaders import Iterate, patch_loaders
from adpsgd_node.auto.data.without_loader import FirstStep
from adpsgd_node.auto.loops import hooks
from adpsgd_node.auto.losses.backward_loss import BackwardLoss
from adpsgd_node.auto.losses.summed_loss import SummedLoss
from adpsgd_node.auto.plain_loop import LoopParts, PlainLoop
from adpsgd_node.auto.saves.saved_models import SAVED
from adpsgd_node.auto.trainings.sequence import Trainings
from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.source.outer_loops import Calls, present_calls, round_of_call
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.compiler import not_compiled
from adpsgd_node.trainer.data.prefetching import note_training
from adpsgd_node.trainer.dry import patches as dry_patches
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.hooks.hook import except_for
from adpsgd_node.trainer.join import has_joined
from adpsgd_node.trainer.loader import plain_loader
from adpsgd_node.trainer.node import finish_for


class ScriptWatch:
    """Watches one script from its import of torch to its end."""

    def __init__(self) -> None:
        self.trainings = Trainings()
        self.trainer_call: tuple[Calls, str] = (), ""
        """The calls that have started the running Trainer, and the round of the loops around them."""
        self._trainers = 0
        """The number of Trainers that are running. Their callback joins the run, and not a `PlainLoop`."""
        self._has_had_trainer = self._joins_itself = self._has_waiting = False
        self._open_backwards = 0
        """Number of calls of `torch.autograd.backward` that have not returned yet."""
        self._waiting_step = FirstStep(not_compiled(self._before_waiting_step))
        self._parts = LoopParts(
            trainings=self.trainings,
            loss=BackwardLoss(),
            summed=SummedLoss(),
            may_join=self._may_join,
            joined=self._watch_waiting,
            begin_pass=self.begin_pass,
        )
        self._plain = PlainLoop(self._parts)

    def install(self, run: str) -> None:
        """Patch torch, so that this object sees optimizers, passes, backward passes and steps.

        run: the run's name, from which the order of the data follows.
        """
        self._parts.run = run
        dry_patches.install()
        create, add_group = Optimizer.__init__, Optimizer.add_param_group
        backward = torch.autograd.backward

        @Patch.OPTIMIZERS.over(Optimizer, "__init__")
        def created(optimizer: Optimizer, *args: Any, **kwargs: Any) -> None:
            create(optimizer, *args, **kwargs)
            note_created(optimizer)
            note_training()
            if has_model(optimizer) and not children.is_fork():
                self._optimizer_created(optimizer)

        @Patch.OPTIMIZERS.over(Optimizer, "add_param_group")
        def added(optimizer: Optimizer, *args: Any, **kwargs: Any) -> None:
            add_group(optimizer, *args, **kwargs)
            note_added(optimizer)
            if not (self._trainers or children.is_fork()):
                self._group_added(optimizer)

        @Patch.BACKWARD.over(torch.autograd, "backward")
        @not_compiled
        def went_backward(tensors: Any, *args: Any, **kwargs: Any) -> None:
            self._open_backwards += 1
            try:
                backward(tensors, *args, **kwargs)
            finally:
                self._open_backwards -= 1
            # Reentrant checkpointing makes further calls inside the script's own, on a GPU in another thread.
            if not (self._open_backwards or self._trainers):
                self._plain.after_backward(tensors, args[0] if args else kwargs.get("grad_tensors"))

        self._parts.loss.install()
        self._parts.summed.install()
        patch_loaders(self.begin_pass)
        hooks.is_compiling = torch.compiler.is_compiling
        hooks.is_loader = lambda thing: isinstance(plain_loader(thing), DataLoader)
        register_optimizer_step_pre_hook(except_for(self._parts.unchecked, not_compiled(self._before_step)))

    def failed(self, error: BaseException) -> None:
        """Note the error that ends the script. If a dry iteration may have caused it, see `Way.ended_by`."""
        if self.trainings.present is not None and not children.is_fork():
            self.trainings.present.loop.way.ended_by(error)

    def end(self, *, succeeded: bool) -> bool:
        """Finish the node if the script has succeeded, else detach it. Return whether the script has begun to train."""
        self._plain.script_ended(succeeded=succeeded)
        if (training := self.trainings.present) is not None and not training.loop.driver.by_framework:
            if succeeded and not training.loop.host.header.wants_restart:
                finish_for(training.node, FinishReason.SCRIPT_ENDED)
            else:
                training.node.detach()
        SAVED.report(succeeded=succeeded)
        if succeeded:
            self.trainings.own_steps.report()
        return bool(self.trainings.count) or self._has_had_trainer or not self._may_join()

    @contextlib.contextmanager
    def in_trainer(self, callbacks: list[Any], kind: type[Any]) -> Iterator[bool]:
        """Enclose the training of a framework's Trainer; yield whether it needs a callback of class `kind` to join.

        The Trainer needs none if the script has given it such a callback, or if it runs within another training.

        callbacks: the Trainer's list of callbacks, which may be changed in place.
        """
        children.stop_watching()
        self._has_had_trainer = True
        is_inner = self._trainers > 0 or (self.trainings.present is not None and self.trainings.present.is_in_loop())
        if not is_inner:
            # If the same Trainer trains again, it still has the callback that --auto has added.
            callbacks[:] = [one for one in callbacks if not type(one).__module__.startswith(f"{__package__}.")]
            self._joins_itself |= any(isinstance(callback, kind) for callback in callbacks)
            self._end_training()
            self.trainer_call = present_calls(), round_of_call()
        needs_callback = not is_inner and self._may_join()
        self._trainers += 1
        try:
            yield needs_callback
        finally:
            self._trainers -= 1
        if not is_inner and self.trainings.present is not None:
            self.trainings.present.trainer_returned()
            self._watch_waiting()

    def begin_pass(self, loader: DataLoader[Any], iterate: Iterate, to_train: Iterate | None = None) -> Iterator[Any]:
        """Return the iterator for a pass that the script begins; see `PlainLoop.begin_pass`."""
        if self._has_waiting and torch.is_grad_enabled() and not (self._trainers or children.is_fork()):
            training = self.trainings.present
            if training is not None and training.optimizers.pass_is_for_waiting() and not training.is_in_loop():
                self._end_training()
        return self._plain.begin_pass(loader, iterate, to_train)

    def _may_join(self) -> bool:
        """Return whether the script is before a training with which `--auto` is to join."""
        self._joins_itself |= not self.trainings.count and has_joined()
        is_between = self.trainings.present is None and not self._trainers
        return is_between and not (self._joins_itself or children.is_fork())

    # The end of a training

    def _optimizer_created(self, optimizer: Optimizer) -> None:
        if self._trainers:
            return
        if self.trainings.present is None:
            self._plain.optimizer_created(optimizer)
        elif self.trainings.ends_by(optimizer):
            self._end_training()
        elif ITERATIONS.is_on:
            ITERATIONS.other_model_trains()

    def _group_added(self, optimizer: Optimizer) -> None:
        """End the training if its optimizer has got parameters that the nodes do not exchange."""
        if (training := self.trainings.present) is None or optimizer not in training.optimizers.own:
            return
        if not training.exchanged.issuperset(map(id, optimizer.param_groups[-1]["params"])):
            group = optimizer.param_groups.pop()  # the last checkpoint of the training must not have it
            try:
                self._end_training(optimizer)
            finally:
                optimizer.param_groups.append(group)

    def _watch_waiting(self) -> None:
        """End the present training at the first step of an optimizer that it has left out."""
        assert self.trainings.present is not None, "the script has joined"
        self._waiting_step.watch(waiting := self.trainings.present.optimizers.waiting)
        self._has_waiting = bool(waiting)

    def _before_waiting_step(self, optimizer: Optimizer) -> None:
        training = self.trainings.present
        if training is None or optimizer not in training.optimizers.waiting or self._trainers or children.is_fork():
            return
        if ITERATIONS.is_on and ITERATIONS.step_is_dry:  # its gradients only stand in for true ones
            for parameter in parameters_of(optimizer):
                parameter.grad = None
        self._end_training(optimizer)

    def _end_training(self, stepping: Optimizer | None = None) -> None:
        """End the present training, if there is one, and wait for the next. For `stepping`, see `Trainings.end`."""
        self._waiting_step.close()
        if self.trainings.present is not None:
            self.trainings.end(stepping)
        self._plain = self._plain.next_loop()

    def _before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Check a step of any optimizer but those that a plain loop has joined with."""
        if children.is_fork():
            return
        if self._may_join():
            closure = kwargs.get("closure") or args[-1]
            self._plain.before_step(optimizer, closure, is_in_backward=self._open_backwards > 0)
        if (training := self.trainings.present) is not None:
            if optimizer not in training.optimizers.own and has_model(optimizer):
                self.trainings.own_steps.note(optimizer)
        elif self._joins_itself:
            children.stop_watching()


WATCH = ScriptWatch()
"""The watch of this process, which all patches and callbacks of `--auto` share."""

"""Make a plain training loop, also one of Accelerate, join the run at its first backward pass.

By then the script has built, loaded and resumed everything, and the open *pass* (iteration over a loader) shows which
loader has the training data. Until then, each pass has the order of the run's first epoch. So on the node that starts
the run, the batches that the script has taken are the very ones that the daemon would have assigned. On other nodes,
the first step is a *no-op step*, which changes nothing. A script that has no loader joins a moment later, at its first
optimizer step (`without_loader`).

torch has no hook for the creation of an optimizer, for a backward pass, or for the start of a pass (see `loaders`), so
these three are patched. `ScriptWatch` receives their events. From the backward passes, it also learns the loss to
report (`BackwardLoss`), and notices training without an optimizer of torch (`ForeignUpdates`).
"""

from __future__ import annotations

import contextlib
import functools
import gc
import itertools
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.data import DataLoader, IterableDataset

from adpsgd_node.auto import children
from adpsgd_node.auto.choice import (
    choose,
    creation_of,
    described,
    has_model,
    join_with,
    live_optimizers,
    note_created,
    parameters_of,
    stepping,
)
from adpsgd_node.auto.data.batch_reader import READERS
from adpsgd_node.auto.data.early_pass import EarlyPass
from adpsgd_node.auto.data.loader_snapshot import script_loader
from adpsgd_node.auto.data.loaders import Iterate, check_epochs, patch_loaders, why_not_seen
from adpsgd_node.auto.data.training_pass import enclosing_pass, zipped_with
from adpsgd_node.auto.data.without_loader import FirstStep, check_shareable
from adpsgd_node.auto.foreign_updates import ForeignUpdates
from adpsgd_node.auto.loops import hooks
from adpsgd_node.auto.loops.driver import PlainDriver
from adpsgd_node.auto.loops.stack import Reading
from adpsgd_node.auto.losses.backward_loss import BackwardLoss
from adpsgd_node.auto.losses.summed_loss import SummedLoss
from adpsgd_node.auto.lost_features import LOST
from adpsgd_node.auto.pace.batch_cadence import BatchCadence
from adpsgd_node.auto.pace.paced_batches import PacedBatches, SideBatches
from adpsgd_node.auto.saves.missed_epochs import MissedEpochs
from adpsgd_node.auto.saves.saved_models import SAVED
from adpsgd_node.auto.second_model import SecondModel
from adpsgd_node.auto.summary import Subject, Summary, subject_of
from adpsgd_node.auto.trainings import Trainings
from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.core.loop.passes import USUAL_READ_AHEAD
from adpsgd_node.core.loop.steps import Steps
from adpsgd_node.errors import ConfigError
from adpsgd_node.source import syntax
from adpsgd_node.source.outer_loops import Calls, Repetition, present_calls, repetition_of_call, set_aside
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.data.order import length_of
from adpsgd_node.trainer.data.pass_iterator import PassIterator
from adpsgd_node.trainer.data.prefetching import note_training
from adpsgd_node.trainer.data.rest_order import RestOrder
from adpsgd_node.trainer.dry import patches as dry_patches
from adpsgd_node.trainer.dry.batch_copies import BatchCopies
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.dry.patches import disable_dynamo
from adpsgd_node.trainer.hook import except_for, not_compiled, plain_optimizers
from adpsgd_node.trainer.join import has_joined
from adpsgd_node.trainer.loader import AssignedLoader, Batches, index_sampler, indexed_by, plain_loader
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.node import (
    Node,
    announce_epochs,
    before_load,
    finish_for,
    loop_of,
    note_loss,
    noticed_pause,
    when_agreed,
)
from adpsgd_node.trainer.rate.reference import stream_batch
from adpsgd_node.trainer.reporting.unchanged_script import LOOP_LINES, mark_unchanged
from adpsgd_node.trainer.reporting.warning import log_decision

_ASSIGNED = "_adpsgd_assigned"
"""Name of the attribute in which a training loader keeps its `AssignedLoader`."""


class ScriptWatch:
    """Watches one script, joins the run when the script begins to train, and finishes the node after the last pass."""

    def __init__(self) -> None:
        self._left_to_framework = False
        """Whether a framework's Trainer has begun, so that a callback joins the run instead of this class."""
        self._run = ""
        self._passes: list[weakref.ref[EarlyPass]] = []
        """The passes that have yielded a batch before the script joined, ordered by the time of their latest batch."""
        self._latest: tuple[DataLoader[Any], Iterate, int] | None = None
        """The `loader`, `iterate` and `handed` of the last of `_passes`, as the script may drop that iterator."""
        self._has_read_all = False
        """Whether that pass has yielded all its batches, outside any loop of the script."""
        self._node: Node | None = None
        self._finished = False
        self._data: Any = None
        """The data set of the training loader, once the script has joined."""
        self._busy, self._is_busy = contextlib.ExitStack(), False
        self._open_backwards = 0
        """Number of calls of `torch.autograd.backward` that have not returned yet."""
        self._first_step = FirstStep(_lazily_not_compiled(self._join_without_loader))
        self._foreign_updates = ForeignUpdates()
        self._loss, self._summed = BackwardLoss(), SummedLoss(_lazily_not_compiled)
        self._of_run: list[Optimizer] = []
        """The optimizers of a plain loop, while the node trains. Their steps need no check by `_before_step`."""
        self._in_pass: list[Optimizer] = []
        """The run's optimizers that have stepped before, and need no `_after_step` as long as the pass goes on."""
        self._second: SecondModel | None = None
        """Watches for training outside the run, once a plain loop or a Trainer has joined."""
        self._loop: Loop | None = None
        """The loop of a plain script or of a Trainer, once it has joined."""
        self._driver: PlainDriver | None = None
        """The driver of a plain loop, once it has joined."""
        self._copies: weakref.WeakKeyDictionary[DataLoader[Any], BatchCopies] = weakref.WeakKeyDictionary()
        self._trainings = Trainings()
        self._origins: list[Calls] = []
        """The calls that have created the run's optimizers, or started its Trainer."""
        self._repetition = Repetition()
        self._side_loaders: weakref.WeakSet[DataLoader[Any]] = weakref.WeakSet()
        """The loaders that the script reads within its steps, as for noise. The nodes do not share them."""

    def install(self, run: str) -> None:
        """Patch torch, so that this object sees optimizers, passes, backward passes and steps.

        run: the run's name, from which the order of the data follows.
        """
        self._run = run
        dry_patches.install()
        create, backward = Optimizer.__init__, torch.autograd.backward

        @Patch.OPTIMIZERS.over(Optimizer, "__init__")
        def created(optimizer: Optimizer, *given: Any, **named: Any) -> None:
            create(optimizer, *given, **named)
            note_created(optimizer)
            note_training()
            if self._driver is not None and ITERATIONS.is_on and has_model(optimizer):
                ITERATIONS.other_model_trains()
            if not self._left_to_framework and not children.is_fork() and has_model(optimizer):
                self._training_begins(creation_of(optimizer))
            if self._node is not None and self._second is not None and not children.is_fork():
                self._second.note_created(optimizer, lambda: self._finish(FinishReason.NEW_OPTIMIZER))

        @Patch.BACKWARD.over(torch.autograd, "backward")
        @disable_dynamo
        def went_backward(tensors: Any, *given: Any, **named: Any) -> None:
            self._open_backwards += 1
            try:
                backward(tensors, *given, **named)
            finally:
                self._open_backwards -= 1
            # Reentrant checkpointing makes further calls inside the script's own, on a GPU in another thread.
            # A backward pass on the meta device only counts operations, as litgpt's does before it trains.
            if not self._open_backwards and (self._node is not None or not _is_on_meta(tensors)):
                if self._node is None:
                    self._after_backward(tensors)
                if self._node is not None:
                    self._note_loss(tensors, given[0] if given else named.get("grad_tensors"))
                elif not self._waits and torch.autograd.backward is went_backward:
                    # The script has joined in another way, or this is a fork: the patch has no further use.
                    Patch.BACKWARD.put(torch.autograd, "backward", backward)

        self._loss.install(_lazily_not_compiled)
        self._summed.install()
        patch_loaders(self.begin_pass)
        hooks.is_compiling = torch.compiler.is_compiling
        hooks.is_loader = lambda thing: isinstance(plain_loader(thing), DataLoader)
        register_optimizer_step_pre_hook(except_for(self._of_run, _lazily_not_compiled(self._before_step)))

    def _note_loss(self, tensors: Any, gradients: Any) -> None:
        if weight := ITERATIONS.backward_weight:
            self._loss.backward(tensors, gradients, weight)
            if self._summed.steps_left:
                self._summed.backward(tensors)

    def end(self, *, succeeded: bool) -> bool:
        """Finish the node if the script has succeeded, else detach it. Return whether the script has begun to train."""
        self._end_busy()
        if self._node is not None:
            self._report(self._loss.read() if succeeded else None)
            if succeeded:
                finish_for(self._node, FinishReason.SCRIPT_ENDED)
            else:
                self._node.detach()
        SAVED.report(succeeded=succeeded)
        return not self._waits

    def leave_to_framework(self, callbacks: list[Any], kind: type[Any]) -> bool:
        """Note that a framework's Trainer begins; return whether it needs a callback of class `kind` to join the run.

        The Trainer needs none if the script has given it such a callback. Nor does it if the script has trained before,
        as the run has only the first training.

        callbacks: the Trainer's list of callbacks, which may be changed in place.
        """
        self._training_begins(calls := present_calls())
        self._left_to_framework = True
        children.stop_watching()
        if self._second is None:
            self._origins = [calls]
            self._repetition = repetition_of_call()
            joins_itself = has_joined() or any(isinstance(callback, kind) for callback in callbacks)
            return not joins_itself and not self._trainings.stays_outside
        # If the same Trainer trains again, it still has the callback that --auto has added.
        callbacks[:] = [one for one in callbacks if not type(one).__module__.startswith(f"{__package__}.")]
        if self._node is None:
            self._second.forget_optimizers()
            self._release()
        return False

    def framework_joined(self, node: Node, model: torch.nn.Module, optimizers: Sequence[Any], subject: Subject) -> None:
        """Note that the callback of a Trainer has joined the run with this model and these optimizers."""
        self._watch_run(node, model, plain_optimizers(optimizers), subject)
        self._trainings.joined(loop_of(node), self._origins, self._repetition)

    def describe(self, model: torch.nn.Module, optimizers: Sequence[object], loader: object) -> Subject:
        """Log and return what `--auto` has chosen to join with."""
        subject = subject_of(model, optimizers, script_loader(loader), self._repetition)
        log_decision("the script joins the run", subject)
        return subject

    def _watch_run(self, node: Node, model: torch.nn.Module, optimizers: Sequence[Optimizer], subject: Subject) -> None:
        """Begin what plain loops and Trainers have in common, once the script has joined."""
        self._loop = loop_of(node)
        self._second = SecondModel(node, model, optimizers)
        SAVED.watch(node, model)
        when_agreed(node, lambda _: self._trainings.ended())
        if self._loop.rank.index == 0:
            self._loop.summarize = Summary(self._loop, subject).update
            self._loop.pass_watcher = SAVED.missed = MissedEpochs(self._loop, functools.partial(announce_epochs, node))

    def _training_begins(self, calls: Calls) -> None:
        """Note that the script creates an optimizer for a model, or starts a Trainer."""
        if self._waits:
            self._trainings.began(calls)
        elif self._loop is not None:
            self._trainings.began_later(calls)
            if self._loop.driver.has_left_loop or calls in self._origins:
                self._release()

    def _release(self) -> None:
        """Let a later model train as under plain Python, if the node has finished."""
        if self._loop is not None and self._loop.steps.detached:
            self._loop.release()
            SAVED.is_closed = True

    def handed_out(self, early: EarlyPass) -> None:
        """Note that a pass has yielded a batch before the script joined."""
        self._passes = [one for one in self._passes if one() not in (None, early)] + [weakref.ref(early)]
        self._latest = early.loader, early.iterate, early.handed
        self._has_read_all = not early.around and USUAL_READ_AHEAD < early.handed == length_of(early.loader)

    @property
    def _waits(self) -> bool:
        """Whether this object still has to join the run: nothing else has joined or will, and this is no fork."""
        if self._node is not None or self._left_to_framework or self._trainings.stays_outside:
            return False
        return not has_joined() and not children.is_fork()

    def begin_pass(self, loader: DataLoader[Any], iterate: Iterate, to_train: Iterate | None = None) -> Iterator[Any]:
        """Return the iterator for a pass that the script begins.

        Before the script has joined, any pass with gradients enabled may turn out to train. Afterwards, a pass over the
        training data yields this node's part of the epoch, and other passes are left as they are.

        iterate: begins the pass as it would begin without `--auto`.
        to_train: if given, replaces `iterate` for a pass on which the script may train.
        """
        has_gradients = torch.is_grad_enabled()
        if self._waits and has_gradients:
            return EarlyPass(loader, to_train or iterate, self._run, self.handed_out)
        if self._node is None or self._second is None or children.is_fork():
            return iterate(loader)
        if self._second.replaced:
            return _own_pass(loader, iterate)
        if loader in self._side_loaders:
            return SideBatches(loader, _own_pass(loader, iterate), self._cadence)
        if has_gradients and self._second.begins_own_pass(finished=self._finished):
            return _own_pass(loader, iterate)
        if not has_gradients:
            self._finish_if_due(any_batches_left=True)
            self._mark_busy("evaluation")
        if vars(loader).get(_ASSIGNED) is None and not (has_gradients and self._is_alike(loader.dataset)):
            if has_gradients:
                loop_of(self._node).check.other_pass(length_of(loader.dataset) or 0)
            return iterate(loader)
        batches = self._paced(loader, to_train or iterate)
        if self._second.has_successor:
            return PassIterator(loader, _until_replaced(batches, self._second, loader, iterate))
        return batches

    def _is_alike(self, data: Any) -> bool:
        """Return whether a data set may be the training data. Scripts also make a new one for each epoch."""
        assert self._loop is not None, "the script has joined"
        length, shape = length_of(data), self._loop.passes.shape
        # The first pass may have had a `Subset` of the remaining rows, and an epoch may lack its last, short batch.
        if isinstance(shape, RestOrder) and shape.size <= (length or 0) < shape.size + shape.batch:
            self._data = data
        return type(data) is type(self._data) and length == length_of(self._data)

    def _assigned(self, loader: DataLoader[Any], iterate: Iterate) -> AssignedLoader:
        """Return the object that makes a loader yield this node's part of the data; create it on first use."""
        assert self._node is not None, "the script has joined"
        if vars(loader).get(_ASSIGNED) is None:
            vars(loader)[_ASSIGNED] = AssignedLoader(loader, loop_of(self._node), iterate)
        return vars(loader)[_ASSIGNED]  # type: ignore[no-any-return]

    def _paced(self, loader: DataLoader[Any], iterate: Iterate) -> PacedBatches:
        """Return the iterator for a pass over the training data."""
        assert self._driver is not None, "a plain loop has joined"
        copies = self._copies.setdefault(loader, BatchCopies())
        return PacedBatches(self._assigned(loader, iterate), self._cadence, self._driver.planner, copies)

    @property
    def _cadence(self) -> BatchCadence:
        assert self._driver is not None, "a plain loop has joined"
        assert isinstance(self._driver.cadence, BatchCadence), "it has a loader"
        return self._driver.cadence

    def _after_backward(self, losses: Any) -> None:
        """Join if this was the first backward pass on a loader's batch, and an optimizer exists."""
        if self._has_read_all and not any(reference() for reference in self._passes):
            self._latest = None  # the script takes its batches elsewhere, as after `batches = list(loader)`
        if self._waits and self._latest is not None and live_optimizers():
            with torch.enable_grad():  # the script may call backward() under no_grad, where no pass is a training pass
                self._join()
        elif self._waits:
            self._foreign_updates.after_backward(losses)
            self._first_step.watch(live_optimizers())

    def _join_without_loader(self, optimizer: Optimizer) -> None:
        """Join just before the first optimizer step of a script that has taken no batch from a loader."""
        if self._waits and self._latest is None and any(one.grad is not None for one in parameters_of(optimizer)):
            check_shareable(described(optimizer))
            gc.collect()  # optimizers and models that the script has replaced
            loop = self._join_run(stepping(live_optimizers()), None)
            loop.count_by_steps()
            self._trainings.joined(loop, self._origins, self._repetition)
            self._drive([])

    def _join_run(
        self, optimizers: list[Optimizer], loader: DataLoader[Any] | None, around_pass: Sequence[syntax.Loop] = ()
    ) -> Loop:
        """Join the run with the model that these optimizers train, and return the node's loop."""
        self._first_step.close()
        LOST.check()
        choice = choose(optimizers)
        self._origins = list(map(creation_of, optimizers))
        self._repetition = set_aside(self._origins, around_pass)
        subject = self.describe(choice.model, optimizers, loader)
        mark_unchanged(LOOP_LINES)
        self._node, model = join_with(choice, optimizers, loader)
        # Only now: rank 0 waits in `join` for ranks that the script has started itself, until one of them is refused.
        children.stop_watching()
        self._watch_run(self._node, model, optimizers, subject)
        self._summed.watch(optimizers[0])
        self._of_run += optimizers
        register_optimizer_step_post_hook(except_for(self._in_pass, not_compiled(self._after_step)))
        loop = loop_of(self._node)
        loop.listener = self
        self._driver = loop.drive_by(PlainDriver(loop, has_loader=loader is not None))
        before_load(self._node, lambda: self._report(self._loss.read()))
        READERS.joined(loop, has_loader=loader is not None)
        return loop

    def _drive(self, reading: Reading) -> None:
        assert self._driver is not None, "a plain loop has joined"
        self._driver.begin(reading)

    def _join(self) -> None:
        """Join the run after the first backward pass, and let the open pass go on with assigned batches."""
        assert self._latest is not None, "a loader has handed out a batch"
        gc.collect()  # optimizers and models that the script has replaced
        optimizers = stepping(live_optimizers())
        passes = [early for reference in reversed(self._passes) if (early := reference()) is not None]
        loader, iterate, handed = self._latest
        within_step: list[EarlyPass] = []
        if (enclosing := enclosing_pass(passes)) is not None:
            loader, iterate, handed = enclosing.loader, enclosing.iterate, enclosing.handed
            within_step = passes[: passes.index(enclosing)]
            passes.sort(key=lambda early: early is not enclosing)
        reason = "has yielded the latest batch" if enclosing is None else "has its loop around the step"
        log_decision(f"the training loader is the one that {reason}", [early.reading[:1] for early in passes])
        zipped = zipped_with(loader, passes)
        if len(zipped) > 1:
            loader, iterate, handed = zipped[0].loader, zipped[0].iterate, zipped[0].handed
        if any(value is early for early in passes for value in vars(script_loader(loader)).values()):
            check_epochs(script_loader(loader))
        around_pass = zipped[0].around if zipped else []
        loop = self._join_run(optimizers, loader, around_pass)
        loop.place.around_pass = around_pass
        self._data = loader.dataset
        loop.own_batch.stream_batch = stream_batch(loader, loop.rank.count)
        # A `Subset` of an epoch's remaining rows may be as long as a loader for noise by chance.
        may_be_chance = all(
            early in within_step and type(early.loader.dataset) is not type(loader.dataset) for early in zipped[1:]
        )
        if may_be_chance and self._keep_epoch_size(self._assigned(loader, iterate)):
            zipped = zipped[:1]
        self._side_loaders |= {early.loader for early in within_step} - {early.loader for early in zipped}
        rest = self._paced(loader, iterate)
        holds_none = enclosing is not None and enclosing.is_read_directly and len(zipped) == 1
        rest.adopt(handed, holds_none=holds_none)
        for early in (early for early in within_step if early.loader in self._side_loaders):
            early.rest = SideBatches(early.loader, early.batches, self._cadence)
        for early in zipped:
            if early.loader is loader and (len(zipped) > 1 or early is passes[0]):
                early.rest = rest
            elif early.loader is not loader:
                early.rest = partner = self._paced(early.loader, early.iterate)
                partner.go_along(rest, early.handed)
        loop.passes.backward()
        earlier_lead = self._trainings.earlier_lead(loop.restored.edits) if loop.restored.by_script else 0
        self._cadence.joined(rest.script_pass(handed), lead=1 if holds_none else earlier_lead)
        self._cadence.on_lead = self._trainings.note_lead
        self._trainings.joined(loop, self._origins, self._repetition)
        self._drive(zipped[0].reading if zipped else [])
        if loop.passes.current is not None:
            loop.driver.before_first_batch(loop.passes.current, at_join=True)

    def _keep_epoch_size(self, assigned: AssignedLoader) -> bool:
        """Keep the size of the run's epochs if this loader has only an epoch's remaining rows; return whether so."""
        loop = assigned.loop
        has_resumed = loop.restored.by_script or loop.restored.saved_epochs is not None
        if not has_resumed or not assigned.has_indices:
            return False
        size = self._trainings.earlier_epoch_samples(loop.restored.edits)
        # On a new machine, only a sampler that leaves out rows of the run's data set shows such a rest.
        if size is None and length_of(assigned.loader.dataset) == loop.host.view.dataset_size:
            size = loop.host.view.dataset_size
        if not size or assigned.order().size >= size:
            return False
        evidence = {"pass_samples": assigned.order().size, "epoch_samples": size}
        log_decision("the first pass has only the rest of an epoch", evidence)
        assigned.stand_for_epoch(size)
        return True

    def _before_step(self, optimizer: Optimizer, given: tuple[Any, ...], named: dict[str, Any]) -> None:
        """Refuse a step that comes before the script could join; after it has joined, warn of steps outside the run."""
        if children.is_fork():
            return
        # With a closure, the backward pass is yet to come.
        if self._waits and self._latest is not None and callable(closure := named.get("closure") or given[-1]):
            closure()
        if self._second is not None:
            self._second.before_step(optimizer, finished=self._finished)
        elif not self._waits:  # the script has called `join` itself
            children.stop_watching()
        elif any(one.grad is not None for one in parameters_of(optimizer)):
            raise ConfigError(
                f"--auto cannot divide this script's data among the nodes: {described(optimizer)} makes a step, but "
                f"{why_not_seen()}"
            )

    def round_ended(self, steps: Steps) -> None:
        """Report the loss after a step of the run."""
        if self._is_busy:
            self._end_busy()
        if self._trainings.has_later and not steps.no_op:
            self._trainings.went_on()
        if self._summed.steps_left and not steps.is_dry:
            self._summed.step()
        if (loss := self._loss.step(counts=not steps.no_op)) is not None:
            self._report(loss)
        if steps.passes.current is not None and steps.passes.current.exhausted:
            self._in_pass.clear()

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        """Note a step outside the run, or finish the node if a step of the run was the last.

        The node's own hooks cannot do that, as finishing removes them while torch is iterating over them.
        """
        if self._second is None or children.is_fork():
            return
        if self._second.is_outside(optimizer):
            self._mark_busy("training a second model")
            if ITERATIONS.is_on:
                ITERATIONS.other_model_trains()
            SAVED.is_closed |= self._finished and has_model(optimizer)
            return
        self._second.stepped(optimizer)
        self._end_busy()
        self._in_pass.append(optimizer)
        self._finish_if_due()

    def _report(self, loss: float | Tensor | None) -> None:
        if loss is not None and self._node is not None and not self._finished:
            note_loss(self._node, loss, is_sum=self._summed.is_sum)

    def pass_ended(self) -> None:
        assert self._loop is not None, "the script has joined"
        self._trainings.resized(self._loop.epoch_samples)
        self._finish_if_due()
        self._mark_busy("the end of an epoch")

    def _mark_busy(self, what: str) -> None:
        """Note a pause that lasts until the script's next step. `what` says what it does meanwhile."""
        self._end_busy()
        if self._node is not None and not self._finished:
            self._busy.enter_context(noticed_pause(self._node, what))
            self._is_busy = True

    def _end_busy(self) -> None:
        self._is_busy = False
        self._busy.close()

    def _finish_if_due(self, *, any_batches_left: bool = False) -> None:
        """Finish the node if the last training pass has ended, so that the script evaluates and saves the run's model.

        any_batches_left: whether to finish even if a wrapper of the loader has taken batches that no step has used.
        """
        assert self._node is not None, "the script has joined"
        loop = loop_of(self._node)
        if (last := loop.passes.current) and (any_batches_left or not last.pending) and loop.driver.last_pass_has_ended:
            loop.driver.finish(FinishReason.LAST_EPOCH)

    def _finish(self, reason: FinishReason) -> bool:
        assert self._node is not None, "the script has joined"
        return loop_of(self._node).driver.finish(reason)

    def before_finish(self) -> None:
        """Report the last loss, as the nodes are about to agree on the run's model."""
        self._report(self._loss.read())
        self._finished = True
        self._of_run.clear()
        self._end_busy()


def _is_on_meta(tensors: Any) -> bool:
    """Return whether the first argument of `torch.autograd.backward` is on the meta device."""
    first = tensors[0] if isinstance(tensors, list | tuple) and tensors else tensors
    return bool(getattr(first, "is_meta", False))


def _own_pass(loader: DataLoader[Any], iterate: Iterate) -> Iterator[Any]:
    """Begin a whole pass in the script's own order, also over a loader whose earlier passes were those of the run."""
    if vars(loader).get(_ASSIGNED) is None or isinstance(loader.dataset, IterableDataset):
        return iterate(loader)
    with indexed_by(loader, index_sampler(loader)):
        return iterate(loader)


def _until_replaced(batches: Batches, second: SecondModel, loader: DataLoader[Any], iterate: Iterate) -> Iterator[Any]:
    """Yield the run's batches. If a new optimizer ends the node's training, go on in the script's own order."""
    for handed, batch in enumerate(batches, 1):
        yield batch
        if second.replaced:
            yield from itertools.islice(_own_pass(loader, iterate), handed, None)
            return


def _lazily_not_compiled(hook: Callable[..., Any]) -> Callable[..., Any]:
    """Exclude a hook from torch.compile, without importing the compiler while torch itself is being imported."""
    # Unlike a wrapper of our own, that of torch is in a file that the compiler does not trace. It sets an
    # attribute of its function, which a bound method would not accept.
    return disable_dynamo(lambda *given, **named: hook(*given, **named))


WATCH = ScriptWatch()
"""The watch of this process, which all patches and callbacks of `--auto` share."""

"""Make a plain training loop, also one of Accelerate, join the run at its first backward pass.

By then the script has built, loaded and resumed everything, and the open *pass* (iteration over a loader) shows which
loader has the training data. Until then, each pass has the order of the run's first epoch. So on the node that starts
the run, the batches that the script has taken are the very ones that the daemon would have assigned. On other nodes,
the first step is a *no-op step*, which changes nothing. A script that has no loader joins a moment later, at its first
optimizer step (`without_loader`).

From the backward passes, the node also learns the loss to report (`BackwardLoss`), and notices training without an
optimizer of torch (`ForeignUpdates`). What cannot be followed is refused in a script's first training. A later training
then runs as under plain Python.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader, IterableDataset

from adpsgd_node.auto import children
from adpsgd_node.auto.choice import (
    creation_of,
    described,
    has_model,
    parameters_of,
)
from adpsgd_node.auto.data.batch_reader import READERS
from adpsgd_node.auto.data.early_pass import EarlyPass
from adpsgd_node.auto.data.loader_snapshot import script_loader
from adpsgd_node.auto.data.loaders import Iterate, check_epochs, why_not_seen
from adpsgd_node.auto.data.training_pass import enclosing_pass, zipped_with
from adpsgd_node.auto.data.without_loader import FirstStep, check_shareable
from adpsgd_node.auto.foreign_updates import ForeignUpdates
from adpsgd_node.auto.loops.driver import PlainDriver
from adpsgd_node.auto.loops.stack import Reading
from adpsgd_node.auto.losses.backward_loss import BackwardLoss
from adpsgd_node.auto.losses.summed_loss import SummedLoss
from adpsgd_node.auto.pace.batch_cadence import BatchCadence
from adpsgd_node.auto.pace.paced_batches import PacedBatches, SideBatches
from adpsgd_node.auto.pace.true_batches import TrueBatches
from adpsgd_node.auto.trainings.sequence import Trainings, UnsharedError
from adpsgd_node.auto.trainings.training import ScriptTraining
from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.core.loop.passes import USUAL_READ_AHEAD
from adpsgd_node.core.loop.steps import Steps
from adpsgd_node.errors import ConfigError
from adpsgd_node.source import syntax
from adpsgd_node.source.outer_loops import set_aside
from adpsgd_node.source.scope import AROUND_TRAINING
from adpsgd_node.trainer.compiler import not_compiled
from adpsgd_node.trainer.data.order import length_of
from adpsgd_node.trainer.data.rest_order import RestOrder
from adpsgd_node.trainer.dry.batch_copies import BatchCopies
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.hooks.hook import except_for
from adpsgd_node.trainer.loader import AssignedLoader, index_sampler, indexed_by
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.node import (
    Node,
    before_load,
    loop_of,
    note_loss,
    noticed_pause,
)
from adpsgd_node.trainer.rate.reference import stream_batch
from adpsgd_node.trainer.reporting.unchanged_script import LOOP_LINES, mark_unchanged
from adpsgd_node.trainer.reporting.warning import log_decision

_ASSIGNED = "_adpsgd_assigned"
"""Name of the attribute in which a training loader keeps its `AssignedLoader`."""


MAX_UNJOINED_STEPS = 8
"""Steps after which a later training that has not joined is left to each node."""


@dataclass(kw_only=True)
class LoopParts:
    """What all plain loops of a script share."""

    trainings: Trainings
    loss: BackwardLoss
    summed: SummedLoss
    may_join: Callable[[], bool]
    """Returns whether the script is before a training with which `--auto` is to join."""
    joined: Callable[[], None]
    begin_pass: Callable[[DataLoader[Any], Iterate], Iterator[Any]]
    """Begins a pass of whichever training is the present one."""
    run: str = ""
    unchecked: list[Optimizer] = field(default_factory=list)
    """The optimizers of a plain loop, while the node trains. Their steps need no check."""


class PlainLoop:
    """Joins the run when the script begins a training, and finishes the node after that training's last pass."""

    def __init__(self, parts: LoopParts, open_passes: Iterable[PacedBatches] = ()) -> None:
        """open_passes: the passes within which the previous training has ended."""
        self._parts, self._trainings = parts, parts.trainings
        self._loss, self._summed = parts.loss, parts.summed
        self._taken_over = weakref.WeakSet(open_passes)
        self._passes: list[weakref.ref[EarlyPass]] = []
        """The passes that have yielded a batch before the script joined, ordered by the time of their latest batch."""
        self._latest: tuple[DataLoader[Any], Iterate, int] | None = None
        """The `loader`, `iterate` and `handed` of the last of `_passes`, as the script may drop that iterator."""
        self._has_read_all = False
        """Whether that pass has yielded all its batches, outside any loop of the script."""
        self._is_unshared = False
        """Whether the script is in a later training that each node makes alone."""
        self._unjoined_steps = 0
        self._training: ScriptTraining | None = None
        self._node: Node | None = None
        self._driver: PlainDriver | None = None
        """These three are None until the script has joined."""
        self._finished = False
        self._data: Any = None
        """The data set of the training loader, once the script has joined."""
        self._data_length: int | None = None
        """Its length in the first epoch."""
        self._busy, self._is_busy = contextlib.ExitStack(), False
        self._first_step = FirstStep(not_compiled(self._join_without_loader))
        self._foreign_updates = ForeignUpdates()
        self._in_pass: list[Optimizer] = []
        """The run's optimizers that have stepped before, and need no `_after_step` as long as the pass goes on."""
        self._copies: weakref.WeakKeyDictionary[DataLoader[Any], BatchCopies] = weakref.WeakKeyDictionary()
        self._paced_passes: weakref.WeakKeyDictionary[PacedBatches, Iterate] = weakref.WeakKeyDictionary()
        self._side_loaders: weakref.WeakSet[DataLoader[Any]] = weakref.WeakSet()
        """The loaders that the script reads within its steps, as for noise. The nodes do not share them."""

    def next_loop(self) -> PlainLoop:
        """Return the object for the script's next training, which also gets the rest of the open passes."""
        self._first_step.close()
        self._end_busy()
        self._parts.unchecked.clear()
        for batches, iterate in self._paced_passes.items():
            batches.hand_over(functools.partial(self._parts.begin_pass, batches.loader, iterate))
        for loader in self._copies:
            vars(loader).pop(_ASSIGNED, None)
        return PlainLoop(self._parts, (batches for batches in self._paced_passes if batches.is_open))

    def script_ended(self, *, succeeded: bool) -> None:
        self._end_busy()
        if self._node is not None and succeeded:
            self._report(self._loss.read())

    def optimizer_created(self, optimizer: Optimizer) -> None:
        """Note an optimizer for a model that the script creates before this training has joined."""
        self._trainings.note_created()
        self._is_unshared = self._trainings.is_unshared(optimizer)
        self._unjoined_steps = 0

    def handed_out(self, early: EarlyPass) -> None:
        """Note that a pass has yielded a batch before the script joined."""
        self._passes = [one for one in self._passes if one() not in (None, early)] + [weakref.ref(early)]
        self._latest = early.loader, early.iterate, early.handed
        self._has_read_all = not early.around and USUAL_READ_AHEAD < early.handed == length_of(early.loader)

    @property
    def _waits(self) -> bool:
        """Whether this object still has to join the run."""
        return self._node is None and not self._is_unshared and self._parts.may_join()

    def begin_pass(self, loader: DataLoader[Any], iterate: Iterate, to_train: Iterate | None = None) -> Iterator[Any]:
        """Return the iterator for a pass that the script begins.

        Before the script has joined, any pass with gradients enabled may turn out to train. Afterwards, a pass over the
        training data yields this node's part of the epoch, and other passes are left as they are.

        iterate: begins the pass as it would begin without `--auto`.
        to_train: if given, replaces `iterate` for a pass on which the script may train.
        """
        has_gradients = torch.is_grad_enabled()
        if has_gradients and self._waits:
            return EarlyPass(loader, to_train or iterate, self._parts.run, self.handed_out)
        if (training := self._training) is None or children.is_fork():
            return iterate(loader)
        if loader in self._side_loaders:
            return SideBatches(loader, _own_pass(loader, iterate), self._cadence)
        if has_gradients and training.optimizers.pass_is_for_probe(finished=self._finished):
            return _own_pass(loader, iterate)
        if not has_gradients:
            self._finish_if_due(any_batches_left=True)
            self._mark_busy("evaluation")
        if vars(loader).get(_ASSIGNED) is None and not (has_gradients and self._is_alike(loader.dataset)):
            if has_gradients:
                training.loop.check.other_pass(length_of(loader.dataset) or 0)
            return iterate(loader)
        return self._paced(loader, to_train or iterate)

    def _is_alike(self, data: Any) -> bool:
        """Return whether a data set may be the training data. Scripts also make a new one for each epoch."""
        assert self._training is not None, "the script has joined"
        length, shape = length_of(data), self._training.loop.passes.shape
        # The first pass may have had a `Subset` of the remaining rows, and an epoch may lack its last, short batch.
        if isinstance(shape, RestOrder) and shape.size <= (length or 0) < shape.size + shape.batch:
            self._data, self._data_length = data, length
        return type(data) is type(self._data) and length == length_of(self._data)

    def _size_for_changed_data(self, loader: DataLoader[Any]) -> int:
        """Return the positions in the run's epochs if a new loader has the training data at another length; else 0."""
        assert self._training is not None, "the script has joined"
        shape = self._training.loop.passes.shape
        has_changed = loader.dataset is self._data and length_of(self._data) != self._data_length
        return shape.size if shape is not None and has_changed else 0

    def _assigned(self, loader: DataLoader[Any], iterate: Iterate) -> AssignedLoader:
        """Return the object that makes a loader yield this node's part of the data; create it on first use."""
        assert self._node is not None, "the script has joined"
        if vars(loader).get(_ASSIGNED) is None:
            size = self._size_for_changed_data(loader)
            vars(loader)[_ASSIGNED] = AssignedLoader(loader, loop_of(self._node), iterate, size)
        return vars(loader)[_ASSIGNED]  # type: ignore[no-any-return]

    def _paced(self, loader: DataLoader[Any], iterate: Iterate) -> PacedBatches:
        """Return the iterator for a pass over the training data."""
        assert self._driver is not None, "a plain loop has joined"
        copies = self._copies.setdefault(loader, BatchCopies())
        kind = TrueBatches if self._driver.loop.way.is_backward_only else PacedBatches
        batches = kind(self._assigned(loader, iterate), self._cadence, self._driver.scheduler, copies)
        self._paced_passes[batches] = iterate
        return batches

    @property
    def _cadence(self) -> BatchCadence:
        assert self._driver is not None, "a plain loop has joined"
        assert isinstance(self._driver.cadence, BatchCadence), "it has a loader"
        return self._driver.cadence

    def after_backward(self, losses: Any, gradients: Any) -> None:
        """Note a backward pass, given the first two arguments of `torch.autograd.backward`."""
        # A backward pass on the meta device only counts operations, as litgpt's does before it trains.
        if self._node is None and self._waits and not _is_on_meta(losses):
            self._join_if_training(losses)
        if self._training is None or self._training.loop.passes.only_collects:
            return
        if weight := ITERATIONS.backward_weight:
            self._loss.backward(losses, gradients, weight)
            if self._summed.steps_left:
                self._summed.backward(losses)

    def _join_if_training(self, losses: Any) -> None:
        """Join if this was the first backward pass on a loader's batch, and an optimizer exists."""
        if any(batches.awaits_next_training for batches in self._taken_over):  # the batch is of the previous training
            return
        if self._has_read_all and not any(reference() for reference in self._passes):
            self._latest = None  # the script takes its batches elsewhere, as after `batches = list(loader)`
        if self._latest is not None and self._trainings.has_begun(_has_gradient):
            # The script may call backward() under no_grad, where no pass is a training pass.
            with torch.enable_grad(), self._unless_unshared():
                self._join()
            return
        if not self._trainings.count:
            self._foreign_updates.after_backward(losses)
        self._first_step.watch(self._trainings.candidates())

    def _join_without_loader(self, optimizer: Optimizer) -> None:
        """Join just before the first optimizer step of a script that has taken no batch from a loader."""
        if not (self._waits and self._latest is None and _has_gradient(optimizer)):
            return
        with self._unless_unshared():
            with self._refusing([optimizer]):
                check_shareable(described(optimizer))
            gc.collect()  # optimizers and models that the script has replaced
            self._trainings.expect(optimizer)
            self._join_run(self._trainings.optimizers_of_loop(), None).steps.fix_batch_size()
            self._drive([])

    @contextlib.contextmanager
    def _unless_unshared(self) -> Iterator[None]:
        """Enclose an attempt to join, and let the script train on by itself if the nodes do not share its training."""
        try:
            yield
        except UnsharedError as error:
            self._first_step.close()
            self._is_unshared = error.is_final

    @contextlib.contextmanager
    def _refusing(self, optimizers: Sequence[Optimizer]) -> Iterator[None]:
        """Enclose a check whose `ConfigError` ends the script only in its first training."""
        try:
            yield
        except ConfigError as error:
            if not self._trainings.count:
                raise
            raise self._trainings.refused(optimizers, str(error)) from None

    def _join_run(
        self, optimizers: list[Optimizer], loader: DataLoader[Any] | None, around_pass: Sequence[syntax.Loop] = ()
    ) -> Loop:
        """Join the run with the model that these optimizers train, and return the node's loop."""
        self._first_step.close()
        origins, is_first = list(map(creation_of, optimizers)), not self._trainings.count
        AROUND_TRAINING.clear()
        round_of_loops = set_aside(origins, around_pass)
        if round_of_loops is None and not is_first:  # such as a warm-up, or a calibration by one step of LBFGS
            raise self._trainings.without_loop(origins)
        mark_unchanged(LOOP_LINES)
        training = self._training = self._trainings.join(optimizers, loader, origins, round_of_loops or "")
        self._node, loop = training.node, training.loop
        self._summed.watch(optimizers[0])
        self._parts.unchecked += optimizers
        hook = register_optimizer_step_post_hook(except_for(self._in_pass, not_compiled(self._after_step)))
        training.at_end.callback(hook.remove)
        loop.listener = self
        if loader is not None:
            loop.way.note_loader(loader, index_sampler(loader))
        driver = PlainDriver(loop, has_loader=loader is not None, on_loop_end=training.loop_ended)
        self._driver = loop.drive_by(driver)
        training.is_in_loop, training.steps = driver.is_in_loop, lambda: driver.scheduler.position.steps
        before_load(self._node, lambda: self._report(self._loss.read()))
        READERS.joined(loop, has_loader=loader is not None, is_first=is_first)
        self._parts.joined()
        return loop

    def _drive(self, reading: Reading) -> None:
        assert self._driver is not None, "a plain loop has joined"
        self._driver.begin(reading)

    def _join(self) -> None:
        """Join the run after the first backward pass, and let the open pass go on with assigned batches."""
        assert self._latest is not None, "a loader has handed out a batch"
        gc.collect()  # optimizers and models that the script has replaced
        optimizers = self._trainings.optimizers_of_loop()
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
            with self._refusing(optimizers):
                check_epochs(script_loader(loader))
        around_pass = zipped[0].around if zipped else []
        loop = self._join_run(optimizers, loader, around_pass)
        assert self._training is not None, "the script has joined"
        record = self._training.record
        loop.place.around_pass = around_pass
        self._data, self._data_length = loader.dataset, length_of(loader.dataset)
        loop.own_batch.stream_batch = stream_batch(loader, loop.rank.count)
        # A `Subset` of an epoch's remaining rows may be as long as a loader for noise by chance.
        may_be_chance = all(
            early in within_step and type(early.loader.dataset) is not type(loader.dataset) for early in zipped[1:]
        )
        if may_be_chance and _keep_epoch_size(self._assigned(loader, iterate), record.earlier_epoch_samples):
            zipped = zipped[:1]
        self._side_loaders |= {early.loader for early in within_step} - {early.loader for early in zipped}
        rest = self._paced(loader, iterate)
        holds_none = enclosing is not None and enclosing.is_read_directly and len(zipped) == 1
        rest.adopt_early(
            next((early for early in zipped if early.loader is loader), None), handed, holds_none=holds_none
        )
        for early in (early for early in within_step if early.loader in self._side_loaders):
            early.rest = SideBatches(early.loader, early.batches, self._cadence)
        for early in zipped:
            if early.loader is loader and (len(zipped) > 1 or early is passes[0]):
                early.rest = rest
            elif early.loader is not loader:
                early.rest = partner = self._paced(early.loader, early.iterate)
                partner.go_along_early(rest, early.batches, early.handed)
        loop.passes.backward()
        earlier_lead = record.earlier_lead if loop.restored.by_script else 0
        self._cadence.joined(rest.script_pass(handed), lead=1 if holds_none else earlier_lead)
        self._cadence.on_lead = record.note_lead
        record.note_epoch(loop.epoch_samples)
        self._drive(zipped[0].reading if zipped else [])
        if loop.passes.current is not None:
            loop.driver.before_first_batch(loop.passes.current, at_join=True)

    def before_step(self, optimizer: Optimizer, closure: Any, *, is_in_backward: bool) -> None:
        """Check a step that comes before the script has joined. closure: the step's last argument."""
        # With a closure, the backward pass is yet to come.
        if self._waits and self._latest is not None and callable(closure):
            closure()
        if self._node is not None:
            return
        is_later = self._trainings.count > 0
        if is_later and has_model(optimizer) and not self._trainings.is_unshared(optimizer):
            self._trainings.note_step(optimizer)
            self._unjoined_steps += 1
        is_overdue = self._unjoined_steps > MAX_UNJOINED_STEPS if is_later else _has_gradient(optimizer)
        if self._waits and is_overdue:
            with self._unless_unshared(), self._refusing([optimizer]):
                if is_in_backward:
                    raise ConfigError(
                        f"--auto cannot share this script's steps: {described(optimizer)} makes its step in a hook of "
                        "the backward pass, which does not run in the iterations that other nodes train. Call "
                        "`optimizer.step()` after `backward()`, with one optimizer for all parameters"
                    )
                raise ConfigError(
                    f"--auto cannot divide this script's data among the nodes: {described(optimizer)} makes a step, "
                    f"but {why_not_seen()}"
                )

    def step_ended(self, steps: Steps) -> None:
        """Report the loss after a step of the run."""
        if self._is_busy:
            self._end_busy()
        if self._training is not None and self._training.generators.are_equal and not steps.no_op:
            self._training.generators.trains_on()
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
        if self._training is None or children.is_fork():
            return
        if optimizer not in self._training.optimizers.own:
            self._mark_busy("training a probe")
            if ITERATIONS.is_on:
                ITERATIONS.other_model_trains()
            return
        self._end_busy()
        self._in_pass.append(optimizer)
        self._finish_if_due()

    def _report(self, loss: float | Tensor | None) -> None:
        if loss is not None and self._node is not None and not self._finished:
            note_loss(self._node, loss, is_sum=self._summed.is_sum)

    def pass_ended(self) -> None:
        assert self._training is not None, "the script has joined"
        self._training.record.note_epoch(self._training.loop.epoch_samples)
        self._finish_if_due()
        if self._finished:  # the end of a library's loop does not show
            self._training.generators.make_equal()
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

    def before_finish(self) -> None:
        """Report the last loss, as the nodes are about to agree on the run's model."""
        self._report(self._loss.read())
        self._finished = True
        self._parts.unchecked.clear()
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


def _has_gradient(optimizer: Optimizer) -> bool:
    return any(one.grad is not None for one in parameters_of(optimizer))


def _keep_epoch_size(assigned: AssignedLoader, size: int | None) -> bool:
    """Keep the size of the run's epochs if this loader has only an epoch's remaining rows; return whether so.

    size: see `RecordKeeper.earlier_epoch_samples`.
    """
    loop = assigned.loop
    has_resumed = loop.restored.by_script or loop.restored.saved_epochs is not None
    if not has_resumed or not assigned.has_indices:
        return False
    # On a new machine, only a sampler that leaves out rows of the run's data set shows such a rest.
    if size is None and length_of(assigned.loader.dataset) == loop.host.view.dataset_size:
        size = loop.host.view.dataset_size
    if not size or assigned.order().size >= size:
        return False
    evidence = {"pass_samples": assigned.order().size, "epoch_samples": size}
    log_decision("the first pass has only the rest of an epoch", evidence)
    assigned.stand_for_epoch(size)
    return True

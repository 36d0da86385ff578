"""Find the size of the script's steps, and adapt to the run's reference batch; `core/reference.py` has the rule.

The size is the *nominal* one with which the script begins. So a short last batch, batches of varying size, and a later
stage with another batch do not change the ratio to the reference.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from adpsgd_node.core.assignment.same_batches import COMPARED_STEPS, IGNORED_STEPS
from adpsgd_node.core.loop.steps import Steps
from adpsgd_node.core.reference import Adjustment, StepSize, adjustment, batch_ratio, counts_reference_steps
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.trainer.data.chosen_batches import FIRST_STEPS
from adpsgd_node.trainer.data.data_sums import StepInputs
from adpsgd_node.trainer.data.shard import samples_in
from adpsgd_node.trainer.rate.divided import DividedRate
from adpsgd_node.trainer.rate.scaled_rate import is_adaptive
from adpsgd_node.trainer.rate.schedule import parts_of, planned_steps
from adpsgd_node.trainer.reporting.unchanged_script import is_unchanged
from adpsgd_node.trainer.training import Training

_SPANS = ("step_size", "total_iters", "T_0")
"""Attributes in which schedulers of torch keep a number of steps, besides those that `planned_steps` reads."""

_first_stages: weakref.WeakKeyDictionary[nn.Module, StepSize] = weakref.WeakKeyDictionary()
"""For each model, the size with which the script began under a node that it has detached."""


class OwnBatch:
    """Compares one script's batch with the reference, and sets the factors that follow from that."""

    def __init__(self, training: Training, steps: Steps, header: Header, view: Header) -> None:
        """header: where the daemon reads the script's size. view: where this rank reads the reference."""
        self.stream_batch = 0
        """Samples in a batch of the script's stream, over all ranks, as its loader states them; 0 if it does not."""
        self._training, self._steps, self._header, self._view = training, steps, header, view
        self._own = _first_stages.pop(training.model, StepSize())
        self.divided = DividedRate(training.optimizers, steps, header, view)
        self.counts_rows = False
        """Whether `after_step` has work beyond the first step."""
        self._rows: InputRows | None = None
        self._factors: tuple[Adjustment, Adjustment] | None = None
        """The factors for an optimizer such as SGD, and for an adaptive one; None if all are 1."""
        self._inputs: tuple[object, ...] = ()
        """Everything from which the factors were last computed."""
        self._known: tuple[object, ...] = ()
        """The same in a form that is quick to compare, once the script's batch is certain."""
        header.own_step_size, header.own_weight = self._own, 1.0

    @property
    def lacks_reference(self) -> bool:
        """Whether this script shows its batch, but the node that began the run has not done so yet."""
        return not self._view.reference.batch and self._nominal() > 0

    def rate_factor(self, optimizer: Optimizer) -> float:
        """Return the run's factor on the learning rate, lowered if this node's batch is smaller than the reference."""
        gain = self._view.step_factor or 1.0
        if self._steps.has_divided or self.divided.applies:
            gain *= self.divided.factor(optimizer)
        return gain if self._factors is None else gain * self._factors[is_adaptive(optimizer)].rate

    def decay(self, optimizer: Optimizer) -> float:
        """Return the factor on an optimizer's decoupled weight decay."""
        decay = self.divided.decay(optimizer) if self._steps.divisor > 1 else 1.0
        return decay if self._factors is None else decay * self._factors[is_adaptive(optimizer)].decay

    def update(self, *, skipping: bool = False) -> bool:
        """Compare again; return whether anything is new. Call this between two steps, on all ranks alike.

        skipping: whether the script is in an epoch that the run has trained already.
        """
        steps, own, view = self._steps, self._own, self._view
        known = bytes(view.reference_words), view.weighs_samples, steps.length, steps.unit, steps.has_epoch_limit
        if own.batch and (own, known) == self._known:
            return False
        reference = view.reference
        batch = own.batch or self._nominal()
        # A skipped epoch has a single step, which proves no size, and the later epochs may be of another stage.
        if batch and not own.batch and (self._is_certain() or (skipping and batch == reference.batch)):
            rate = _base_rate(self._training.optimizers[0])
            own = own._replace(batch=batch, rate=rate, epoch_steps=steps.epoch_steps(1.0))
            if steps.passes.shape is None:  # else a stream's steps are converted by the mean step of all nodes
                steps.batch_size = batch
        if steps.length and not own.steps:
            own = own._replace(steps=steps.length)
        inputs = own, batch, reference, self._view.weighs_samples, steps.unit, steps.has_epoch_limit
        self._known = own, known
        if inputs == self._inputs:
            return False
        self._inputs, self._own, self._header.own_step_size = inputs, own, own
        factors = adjustment(own, reference, adaptive=False), adjustment(own, reference, adaptive=True)
        self._factors = None if factors == (Adjustment(), Adjustment()) else factors
        weight = factors[is_adaptive(self._training.optimizers[0])].weight if self._view.weighs_samples else 1.0
        self._header.own_weight = weight
        # Steps are converted even by an uncertain batch, as a late node moves its counters in its very first steps.
        likely = own._replace(batch=own.batch or self._likely(batch, reference.batch))
        ratio, shown = batch_ratio(likely, reference), counts_reference_steps(likely, reference)
        steps.compare(ratio, weight, reference.epoch_steps, counts_reference=shown)
        return True

    def after_step(self, *, is_first: bool) -> None:
        """Count the rows of the model's input in the first steps, if the script does not show its batch."""
        if self._rows is not None:
            self._rows.after_step(self._steps.last_divisor)
        elif is_first and not self._nominal():
            self._rows, self.counts_rows = InputRows(self._training.model, self._note_rows), True

    def hand_over(self) -> None:
        """Keep the size for a loop after the next `join` of this model, which is a later stage of the script."""
        _first_stages[self._training.model] = self._own

    def close(self) -> None:
        if self._rows is not None:
            self._rows.close()

    def _nominal(self) -> int:
        """Return the samples in a usual step, as far as the script has shown them; 0 if it has not."""
        passes, training = self._steps.passes, self._training
        if self._steps.set_by_script is not None:  # its steps differ in size
            return 0
        if (shape := passes.shape) is not None:
            varies = abs(shape.size / shape.batch - shape.length) >= 1
            return (round(shape.size / shape.length) if varies else shape.batch) * passes.step_batches
        if training.batch_size_given and training.batch_size > 1 and not any(passes.sizes):
            return training.batch_size
        return self.stream_batch * passes.step_batches

    def _likely(self, seen: int, reference: int) -> int:
        """Return the likely samples in a step, if only one step has been seen, which had `seen` samples.

        That step includes the batches of all steps that a `GradScaler` has skipped before it. So if fewer of its
        batches make the reference batch, the two are taken to be equal.
        """
        each = seen // (self._steps.passes.step_batches or 1)
        return reference if each and 0 < reference < seen and not reference % each else seen

    def _is_certain(self) -> bool:
        """Return whether `_nominal` cannot be due to a first step that is shorter or longer than usual."""
        passes = self._steps.passes
        return passes.step_size_is_known or (self._steps.tried > 0 and passes.current is None)

    def _note_rows(self, rows: int) -> None:
        self._own = self._own._replace(rows=rows)


class InputRows(StepInputs):
    """Adds up the first dimension of the model's input over each of some steps, and reports it if it is constant."""

    def __init__(self, model: nn.Module, report: Callable[[int], None]) -> None:
        # As many steps as `ChosenBatches` reads, so that a compiled model sees its hooks change only once.
        count = IGNORED_STEPS + COMPARED_STEPS if is_unchanged() else FIRST_STEPS
        super().__init__(model, range(count), lambda _: None, thorough=False)
        self._rows, self._report = [0] * count, report

    def after_step(self, divisor: float = 1.0) -> None:
        """divisor: how many times as many rows a whole step would have had."""
        if self._step < len(self._rows):
            self._rows[self._step] = round(divisor * self._rows[self._step])
        super().after_step()
        if self._step == len(self._rows) and len(set(self._rows)) == 1:
            self._report(self._rows[0])

    def _read(self, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if module in self._models and torch.is_grad_enabled():
            self._rows[self._step] += samples_in((*args, *kwargs.values())) or 0


def stream_batch(loader: Any, ranks: int) -> int:
    """Return the samples in a batch of a loader over all ranks; 0 if its data set may make the batches itself."""
    size = getattr(loader, "batch_size", None) or 1
    return size * ranks if size > 1 else 0


def span_of(scheduler: Any) -> int:
    """Return the largest number of steps with which a schedule was written; 0 if it shows none."""
    spans: list[Any] = []
    for part in parts_of(scheduler):
        spans += [planned_steps(part), *(getattr(part, name, 0) for name in _SPANS), *getattr(part, "milestones", ())]
    return max((span for span in spans if type(span) is int), default=0)


def _base_rate(optimizer: Optimizer) -> float:
    """Return the rate that the script has given its optimizer or scheduler, whatever a schedule has made of it."""
    rate = optimizer.param_groups[0].get("initial_lr", optimizer.defaults.get("lr"))
    # A schedule may change a tensor in place, and then only `initial_lr` is a copy from before.
    is_fixed = isinstance(rate, float | int) or "initial_lr" in optimizer.param_groups[0]
    return float(rate) if is_fixed and rate is not None and 0 < rate < math.inf else 0.0

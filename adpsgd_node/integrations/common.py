"""Provide what the callbacks for Transformers and Lightning share.

A framework's Trainer assumes that it trains alone: it knows its loader and its own limit, but not the run's length or
the other nodes. These parts close that gap:

- `epoch_samples` and `follow_loader` connect the Trainer's loader, and the size of its steps, to the run.
- `ScriptLimit` counts the Trainer's own limit of steps or epochs in steps of the whole run.
- `stretch_schedule` fits a learning-rate schedule to the run's length, if the schedule cannot be rebuilt.
- `OwnBestWarning` warns if the Trainer chooses a best checkpoint among the evaluations of one node only.
- `numbers` and `NewNumbers` select from a framework's logs what `node.log` accepts.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from numbers import Number
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from adpsgd_node.core.loop.steps import StepUnit
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.trainer.data.order import ALONE, length_of, order_of
from adpsgd_node.trainer.drivers.framework import TrainerDriver
from adpsgd_node.trainer.loader import assign_loader, index_sampler, plain_loader
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.node import Node, loop_of
from adpsgd_node.trainer.ranks.rank import this_rank
from adpsgd_node.trainer.rate.schedule import RunSteps, follow, plain_scheduler
from adpsgd_node.trainer.reporting.warning import warn

_LONGEST_WARM_UP = 10_000
"""Most steps of a schedule that are searched for the end of its warm-up."""

_TOLERANCE = 1.01
"""A target that is at most this many times the limit counts as equal to it, as both are rounded to whole batches."""


def epoch_samples(loader: Any) -> int | None:
    """Return the samples in an epoch of a loader; None for a stream without a length."""
    plain, rank = plain_loader(loader), this_rank()
    if not isinstance(plain, DataLoader) or isinstance(plain.dataset, IterableDataset):
        return length_of(getattr(plain, "dataset", None)) or None
    return order_of(
        plain, index_sampler(plain), "", ALONE if rank is None else DataParallelRank(rank.number, rank.count)
    ).size


def follow_loader(node: Node, loader: Any, step_batches: int) -> None:
    """Make the first training loader of a framework yield this node's part of the data.

    step_batches: the batches in a step, which are several with gradient accumulation.
    """
    # A loader that Lightning has reloaded may have another length, but all epochs of a run have one size.
    shape = loop_of(node).passes.shape
    assigned = assign_loader(loader, loop_of(node), lenient=True, size=shape.size if shape else 0)
    loop_of(node).passes.expect(
        assigned.order() if assigned is not None and assigned.has_indices else None, step_batches
    )
    loop_of(node).compare_batch()
    if assigned is not None and assigned.has_indices:
        loop_of(node).way.note_loader(assigned.loader, index_sampler(assigned.loader))


def stretch_schedule(scheduler: Any, where: Callable[[], RunSteps], steps: int, setting: str) -> None:
    """Stretch or compress a schedule that cannot be rebuilt, so that its `steps` cover the length of the training.

    Warns if the warm-up becomes much shorter than the script has written it.

    where: returns the position and the length of the training.
    steps: the number of steps for which the schedule was written.
    setting: how the script sets `steps`, as a template for the warning, such as `Trainer(max_steps={})`.
    """
    rising, length = _warm_up(scheduler, steps), where().length
    if rising and 0 < length < steps / 2:
        warn(
            f"the learning rate's warm-up of {rising} steps is cut to {max(1, rising * length // steps)}: its "
            f"schedule was written for {steps} steps, but all nodes together make only {length} steps in this "
            f"run. Set {setting.format(length)}, and write the schedule for {length} steps"
        )

    def stretched() -> RunSteps:
        run = where()
        return RunSteps(run.done * steps // (run.length or steps), steps)

    follow(scheduler, stretched)


def _warm_up(scheduler: Any, steps: int) -> int:
    """Return for how many steps a schedule rises from its start."""
    factors = plain_scheduler(scheduler).lr_lambdas
    longest = 0
    for factor in factors:
        if factor is None:
            continue
        step = 0
        while step < min(steps, _LONGEST_WARM_UP) and factor(step + 1) > factor(step):
            step += 1
        longest = max(longest, step)
    return longest


class ScriptLimit:
    """Finds where a Trainer's training ends: at the run's target, or at the Trainer's own limit if that is lower.

    The limit counts the steps of all nodes together. So a Trainer that ends at its limit has trained as much as it
    would on one machine, with its schedule as written. `max_steps` counts steps of the run's reference batch.
    """

    def __init__(self, loop: Loop, steps: int, setting: str, *, by_steps: bool = False, most_samples: int = 0) -> None:
        """Make the limit the run's target, unless an option of the node gives a target.

        steps: the steps that the Trainer would make on one machine; 0 if it has no limit, or the number is not known.
        setting: how the script sets the limit, such as `max_steps=100`. A warning quotes this text.
        by_steps: whether the script has given `steps`. Otherwise the Trainer has derived them from its epochs.
        most_samples: the samples in the epochs that the Trainer makes at most; 0 if it has no such limit.
        """
        self._loop = loop
        if by_steps and steps:
            loop.set_step_unit(StepUnit.REFERENCE_BATCH, steps, has_epoch_limit=most_samples > 0)
        self._given_steps, self._by_steps = steps, by_steps
        self._of_steps, self._of_own_steps = loop.steps.in_samples(steps), loop.steps.samples_at(steps, 1.0)
        self._most_samples = max(most_samples, self._of_own_steps) if most_samples else math.inf
        self._setting = setting
        self._warned = False
        if steps:
            assert isinstance(loop.driver, TrainerDriver), "the callback has set it"
            loop.driver.set_length(lambda: self._samples)

    @property
    def _samples(self) -> int:
        """The limit in samples; 0 if there is none."""
        return int(min(self._of_steps(), self._most_samples)) if self._by_steps else self._of_own_steps

    @property
    def _steps(self) -> int:
        """The limit in the steps that the schedule counts."""
        steps = self._loop.steps
        return steps.steps_at(self._samples - 1) + 1 if self._given_steps and steps.scale != 1 else self._given_steps

    def own_steps(self, steps: int) -> int:
        """Return how many steps of this node's batch the script's `steps` allow. A larger batch does not lower them."""
        return math.ceil(steps / min(1.0, self._loop.steps.scale)) if self._by_steps else steps

    @property
    def is_cut_short(self) -> bool:
        """Whether the run has a target, and that target is below the Trainer's limit or the limit is not known."""
        target = self._loop.progress().weighted_target
        return target > 0 and (not self._steps or target * _TOLERANCE < self._samples)

    def end(self) -> int:
        """Return the run's progress at which the training ends; 0 if it has no end."""
        return self._samples if self._is_below_target() else self._loop.run().target or self._samples

    def run_steps(self) -> RunSteps | None:
        """Return the run's progress and the length of this training in steps of one machine; None if it has no end."""
        run = self._loop.steps.of_run(self._loop.run())
        return replace(run, length=self._steps) if run is not None and self._is_below_target() else run

    def warn_if_below_target(self) -> None:
        """Warn once if the Trainer will end before the run's target. A user may raise the target during training."""
        if (
            not self._warned
            and self._is_below_target()
            and (run := self._loop.steps.of_run(self._loop.run())) is not None
        ):
            self._warned = True
            warn(
                f"the Trainer's {self._setting} ends the training after {self._steps} steps of all nodes together, "
                f"but the run's target is {run.length} steps, so the run will stay unfinished. Raise the Trainer's "
                "limit, or leave out --epochs, --samples and --steps"
            )

    def _is_below_target(self) -> bool:
        return 0 < self._samples * _TOLERANCE < self._loop.progress().weighted_target


class OwnBestWarning:
    """Warns once that a framework chooses its best checkpoint among the evaluations of this node only.

    There is no warning if this process has evaluated the run's models from the start, and its best one is common to
    all nodes. An evaluation without an agreement, as while another node joins, does no harm if the next one is better.
    """

    def __init__(self, loop: Loop, chooser: str, advice: str, *, remembers: bool = False) -> None:
        """Prepare the warning.

        chooser: the setting that chooses the checkpoint, as the script writes it.
        advice: a sentence on how to get the run's best model.
        remembers: whether the framework also knows the evaluations of this node's earlier starts.
        """
        self._loop = loop
        # With agreements, the first model that all nodes evaluate is that of the first epoch.
        unseen = loop.run().progress // loop.epoch_samples if loop.agreement.is_on and loop.epoch_samples else None
        self._began_late = (loop.progress().samples if unseen is None else unseen) > 0 and not remembers
        self._best_score, self._is_best_own = -math.inf, False
        self._message: str | None = (
            f"{chooser} chooses the best checkpoint only among the evaluations that this node has made"
            f"{'' if remembers else ' since its start'}. If the script loads that checkpoint, each node has "
            f"another model and reports other results. {advice}"
        )

    def chose(self, score: float | None = None) -> None:
        """Note that the framework has compared an evaluation with the earlier ones.

        score: greater is better; None if it is not known.
        """
        loop = self._loop
        is_common = loop.agreement.model is not None or loop.steps.detached or loop.progress().nodes == 1
        knows_model = loop.rank.index == 0 or not loop.agreement.is_on  # only rank 0 hears of agreements
        if not knows_model:
            return
        if self._began_late or (score is None and not is_common):
            self._warn()
        elif score is not None and score > self._best_score:
            self._best_score, self._is_best_own = score, not is_common
        elif self._is_best_own:
            self._warn()

    def close(self) -> None:
        """Note that no further evaluation follows."""
        if self._is_best_own:
            self._warn()

    def _warn(self) -> None:
        if self._message is not None:
            message, self._message = self._message, None
            warn(message)


def numbers(logs: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the entries that are single numbers; frameworks also log texts and tables."""
    return {name: value for name, value in (logs or {}).items() if _is_number(value)}


class NewNumbers:
    """Selects the metrics that are new since the last call, as some frameworks keep old metrics beside the new ones."""

    def __init__(self) -> None:
        self._given: dict[str, Any] = {}

    def of(self, metrics: Mapping[str, Any]) -> dict[str, Any]:
        """Return the numbers logged since the last call."""
        new = {name: value for name, value in metrics.items() if self._given.get(name) is not value}
        self._given.update(new)
        return numbers(new)


def _is_number(value: object) -> bool:
    if isinstance(value, torch.Tensor):
        return value.numel() == 1 and not value.is_complex()
    return isinstance(value, Number) and not isinstance(value, complex)

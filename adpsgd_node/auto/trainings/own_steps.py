"""Warn of a model that a node trains by itself, unless that is a probe within a validation."""

from __future__ import annotations

from torch.optim import Optimizer

from adpsgd_node.auto.choice import described
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.reporting.warning import warn

STEPS_ALONG = 8
"""Steps of the shared training in a row that a step of another optimizer must follow to count as training along."""


class OwnSteps:
    """Counts the steps of optimizers that belong to no shared training."""

    def __init__(self) -> None:
        self._optimizer = ""
        """Describes the first such optimizer; empty if none has stepped."""
        self._first = self._last = 0
        """The steps of the shared trainings at the first and the latest such step."""
        self._along = 0
        self._has_warned = False

    def note(self, optimizer: Optimizer) -> None:
        shared = ITERATIONS.optimizer_steps
        if not self._optimizer:
            self._optimizer, self._first = described(optimizer), shared
        if shared != self._last:
            self._along = self._along + 1 if shared - self._last <= STEPS_ALONG else 0
            self._last = shared
        if self._along == STEPS_ALONG:
            self.warn(
                f"{described(optimizer)} was created within the training loop, and steps along with it. To share its "
                "model, create that optimizer before the loop"
            )

    def forget(self) -> None:
        """Note that the script joins with a training, which may have made its first step before."""
        self._optimizer = ""

    def report(self) -> None:
        """Warn if the shared training has not gone on after these steps, which were therefore those of no probe."""
        if self._optimizer and self._first == ITERATIONS.optimizer_steps:
            self.warn(f"--auto has found no training loop of its own around the steps of {self._optimizer}")
        self.forget()

    def warn(self, why: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            warn(f"each node trains a further model alone, and the node's model file lacks that training: {why}")

"""Plan the no-op steps of a loop, and keep them from changing the model.

The optimizer is left out of such a step (`no_op_step.py`). But its forward pass still changes buffers such as
BatchNorm's statistics, and the script may change the weights by itself.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch

from adpsgd_node.core.loop.pace import spread_of
from adpsgd_node.core.loop.steps import Steps
from adpsgd_node.model_buffer.header import count_nodes
from adpsgd_node.trainer.dry.held_weights import HeldWeights
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.loop_driver import LoopDriver
from adpsgd_node.trainer.loop_parts.host import LoopHost
from adpsgd_node.trainer.model.buffers import KeptBuffers
from adpsgd_node.trainer.rate.rates import Rates
from adpsgd_node.trainer.training import Training

BEGINNING = 0.01
"""The first part of a run, as a fraction, in which a schedule still has about its initial rate."""
LONG_STRETCH = 64
"""So many times the pace's spread of no-op steps in a row show that the node has missed a part of the run."""


class NoOpSteps:
    """The no-op steps of one script."""

    def __init__(self, host: LoopHost, training: Training, steps: Steps, rates: Rates) -> None:
        self.is_due = False
        """Whether the next step is a no-op step."""
        self.catches_up = False
        """Whether that is as the script is behind the run."""
        self.has_fallen_behind = False
        """Whether the script has been far behind the run since its last real step, and so validates an old model."""
        self.in_a_row = 0
        self.buffers = KeptBuffers(training.model)
        """A copy of the model's buffers, to undo what the forward passes of no-op batches change."""
        exchanged = (entry.tensor for entry in training.guard.inventory.exchanged)
        parameters = [tensor for tensor in exchanged if isinstance(tensor, torch.nn.Parameter)]
        self.weights = HeldWeights(parameters, training.optimizers)
        self._host, self._training, self._steps, self._rates = host, training, steps, rates

    def skip_next(self, *, catching_up: bool) -> None:
        """Make the next step a no-op step. catching_up: whether the script is behind the run, as in a skipped epoch."""
        if not self.is_due and (not ITERATIONS.is_on or ITERATIONS.calls.undoes_buffers):
            self.buffers.keep()
        self.is_due, self.catches_up = True, catching_up

    def abandon_step(self) -> None:
        """Forget the step under way, as the script leaves that round of its loop."""
        self.buffers.forget()
        self.is_due = self.catches_up = False
        for optimizer in self._training.optimizers:  # the script has joined after a backward pass
            for parameter in (parameter for group in optimizer.param_groups for parameter in group["params"]):
                parameter.grad = None

    def hold_weights(self) -> None:
        """Before a no-op step, undo the script's own changes of a model that does not take part in these steps."""
        self.in_a_row += 1
        is_long = self.in_a_row > LONG_STRETCH and self.in_a_row > LONG_STRETCH * spread_of(
            count_nodes(self._host.view)
        )
        if not self._steps.made or self._steps.detached or is_long:
            self.weights.hold()

    def rate_is_unproven(self) -> bool:
        """Return whether the next step must be a no-op step, because its learning rate would be a guess.

        That is so for the first two steps at most, while a scheduler has yet to show what it counts, and only if the
        run is beyond its `BEGINNING`.
        """
        if self._steps.made or self._steps.tried > 1 or not self._rates.unproven:
            return False
        run = self._host.source.run()
        return self._steps.of_others(run) - self._steps.passes.origin > BEGINNING * (
            run.target or self._steps.passes.epoch_samples
        )

    def settle_buffers(self, *, undo: bool) -> None:
        """Keep a copy of the model's buffers only while no-op batches are pending.

        undo: first restore the buffers from the earlier copy, which undoes what no-op batches have done to them.
        """
        if undo:
            self.buffers.restore()
        this = self._steps.passes.current
        if this is not None and this.no_op and this.pending:
            self.buffers.keep()
        else:
            self.buffers.forget()

    @contextlib.contextmanager
    def replacing_weights(self, driver: LoopDriver) -> Iterator[None]:
        """Enclose the node's own change of the model between two steps, which is not to be undone or recorded."""
        if self.weights.are_held:
            self.weights.release()
        with driver.replacing_weights():
            yield
        if self.buffers.are_kept:  # the next step is a no-op, after which these are put back
            self.buffers.keep()

"""Make the steps of A-PSGD, in which each node is a worker that sends its updates to parameter servers.

After each step, the daemon *pushes* the change that the step made to the servers, and *pulls* their new parameters,
from which the next step starts. As the change is pushed and not the gradient, any optimizer can be used.

`torch.optim.SGD` steps without its momentum, which the servers apply instead: a worker's own momentum would miss the
gradients of all other workers.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import torch

from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import Command, Header
from adpsgd_node.trainer.algorithms.step_strategy import DaemonWait, StepStrategy
from adpsgd_node.trainer.device.replica import Replica

LARGEST_MOMENTUM = 0.99999
"""Momentum is sent as float32, and must be below 1 there."""


class APsgdStrategy(StepStrategy):
    """After each step: push the change to the parameter servers, wait, and load the parameters they return."""

    waits = True

    def __init__(
        self, header: Header, replica: Replica, daemon_wait: DaemonWait, optimizers: Sequence[torch.optim.Optimizer]
    ) -> None:
        """Tell the daemon the optimizers' momentum. Raises `ConfigError` if the servers cannot apply it."""
        self._header = header
        self._replica = replica
        self._daemon_wait = daemon_wait
        self._optimizers = [optimizer for optimizer in optimizers if isinstance(optimizer, torch.optim.SGD)]
        self._kept: list[tuple[dict[str, Any], float]] = []
        """The parameter groups whose momentum is set to 0 during this step, each with the momentum that it had."""
        self._waited_s = 0.0
        self._zero_momentum()  # only to check the optimizers, and to tell the daemon their momentum
        self._restore_momentum()

    def before_step(self) -> None:
        """Set the optimizer's momentum to 0 for the coming step, and pass its value to the daemon."""
        if self._header.released_step < self._header.step:  # pushed before the script was restarted, and not pulled yet
            self._pull()
        self._restore_momentum()  # an earlier step may have been interrupted
        self._zero_momentum()

    def after_step(self) -> None:
        """Publish all parameters to the daemon, which pushes their difference from the parameters pulled last."""
        self._restore_momentum()
        self._replica.flush()

    def between_steps(self) -> None:
        """Wait until all parameter servers have answered, and load their parameters."""
        began = time.perf_counter()
        self._pull()
        self._waited_s += time.perf_counter() - began

    def take_waited_s(self) -> float:
        waited_s, self._waited_s = self._waited_s, 0.0
        return waited_s

    def stop(self) -> None:
        self._restore_momentum()

    def _pull(self) -> None:
        """Wait until all parameter servers have answered the last push, and load their parameters."""
        header = self._header
        self._daemon_wait.wait(
            lambda: header.released_step >= header.step or bool(header.leaving and header.command is Command.STOP)
        )
        self._replica.catch_up()

    def _zero_momentum(self) -> None:
        """Set the optimizers' momentum to 0, and write its value to the header, for the parameter servers.

        Raises `ConfigError` for a momentum that the servers cannot apply.
        """
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        kinds = {(float(group["momentum"]), bool(group["nesterov"])) for group in groups}
        if len(kinds) > 1 or any(group["dampening"] for group in groups):
            raise ConfigError(
                "--algorithm a-psgd applies one momentum to the whole model: give all parameter groups of "
                "torch.optim.SGD the same momentum and nesterov, and dampening=0"
            )
        if any(momentum > LARGEST_MOMENTUM for momentum, _ in kinds):
            raise ConfigError(
                f"--algorithm a-psgd supports a momentum of at most {LARGEST_MOMENTUM}: lower the momentum of "
                "torch.optim.SGD"
            )
        momentum, nesterov = next(iter(kinds), (0.0, False))
        self._header.momentum, self._header.nesterov = momentum, int(nesterov)
        self._kept = [(group, group["momentum"]) for group in groups]
        for group in groups:
            group["momentum"] = 0.0

    def _restore_momentum(self) -> None:
        for group, momentum in self._kept:
            group["momentum"] = momentum
        self._kept = []

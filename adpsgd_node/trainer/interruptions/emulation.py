"""Slow down computing artificially, for experiments with unequal nodes or with many nodes on few cores."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from adpsgd_node.model_buffer.header import Command, Header

if TYPE_CHECKING:  # a test loads this module without the package around it, which imports torch
    from torch import nn

    from adpsgd_node.trainer.link import DaemonLink
    from adpsgd_node.wire.trainer import Attached

POLL_INTERVAL_S = 0.2
"""Interval at which a waiting step checks whether its daemon still runs, and whether the script is to stop."""


class Emulation:
    """Delays each optimizer step until its computing has taken `max(measured, least_s) * factor` seconds.

    The computing time is measured from `start_computing` to the next `wait_out_step`. The first step is taken to have
    computed for `least_s`, because its real time includes loading, compiling and warming up.
    """

    def __init__(
        self,
        factor: float,
        least_s: float,
        *,
        told_to_stop: Callable[[], bool],
        wait_for_device: Callable[[], None] = lambda: None,
        clock: Callable[[], float],
        sleep: Callable[[float], None],
    ) -> None:
        """Create a slowdown. With a `factor` of 1 and a `least_s` of 0, no step is delayed.

        told_to_stop: returns whether to end the wait early. It is polled during the wait, and may raise.
        wait_for_device: returns once the device has finished its queued work, which belongs to the computing time.
        """
        self.is_on = factor != 1.0 or least_s != 0.0
        self._factor = factor
        self._least_s = least_s
        self._told_to_stop = told_to_stop
        self._wait_for_device = wait_for_device
        self._clock = clock
        self._sleep = sleep
        self._began: float | None = None
        """When the current step began to compute; None before the first step."""

    @classmethod
    def of(cls, attached: Attached, header: Header, link: DaemonLink, wait_for_device: Callable[[], None]) -> Emulation:
        """Create the slowdown that the daemon's options set. Its waits raise `DaemonLostError` if the daemon ends."""

        def told_to_stop() -> bool:
            link.check()
            return header.command is Command.STOP

        return cls(
            attached.slow_factor,
            attached.emulate_step_s,
            told_to_stop=told_to_stop,
            wait_for_device=wait_for_device,
            clock=time.perf_counter,
            sleep=time.sleep,
        )

    def wait_out_step(self) -> None:
        """Wait, after the backward pass, until the emulated computing time is over or the script is told to stop."""
        if not self.is_on:
            return
        self._wait_for_device()
        now = self._clock()
        began = now if self._began is None else self._began  # None: the first step, which counts as `least_s`
        until = began + max(now - began, self._least_s) * self._factor
        while (rest := until - self._clock()) > 0 and not self._told_to_stop():
            self._sleep(min(rest, POLL_INTERVAL_S))

    def exclude(self, waited_s: float) -> None:
        """Leave `waited_s` seconds out of the current step's computing time, as the script has spent them waiting."""
        if self._began is not None:
            self._began += waited_s

    def start_computing(self) -> None:
        """Start to measure the next step's computing time. Call it when the current step has done its waiting."""
        self._began = self._clock()


def device_waiter(model: nn.Module) -> Callable[[], None]:
    """Return a function that waits until the model's devices have finished all work queued by this thread."""
    import torch  # only here, as tests load this module without torch

    devices = {parameter.device for parameter in model.parameters() if not parameter.is_cpu}

    def wait() -> None:
        for device in devices:
            module = torch.get_device_module(device)
            (module.current_stream(device) if hasattr(module, "current_stream") else module).synchronize()

    return wait

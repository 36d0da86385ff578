"""Stop a script after each optimizer step, and report to the rehearsal, which decides how it goes on.

A report is a line of JSON on the socket `GATE`, and the last one comes at the script's exit. The answer is a line, too:
`step` or `count` for one further step, or `run` for all that are left. Without that socket, the probe does nothing.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import os
import socket
import time
from types import ModuleType
from typing import Any, TextIO

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from adpsgd_node.auto.after_import import AfterImport
from rehearsal.census import Census
from rehearsal.counts import GATE


class Probe:
    def __init__(self) -> None:
        self.census = Census()
        self._gate: TextIO | None = None
        self._order = "step"
        self._watching = contextlib.ExitStack()
        self._restored: list[float] = []

    def before_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if self._gate is None and GATE in os.environ:
            connection = socket.socket(socket.AF_UNIX)
            connection.connect(os.environ[GATE])
            self._gate = connection.makefile("rw")
            self._restored = _moments(optimizer)
            self.census.on_device = any(not one.is_cpu for group in optimizer.param_groups for one in group["params"])
            atexit.register(self._report)

    def after_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if self._gate is None or self._order == "run":
            return
        self._watching.close()
        was_counted = self._order == "count"
        if was_counted and self.census.on_device:
            torch.accelerator.synchronize()  # so that the next step finds no copy under way, however fast the device is
        self._report(restored=self._restored, moments=_moments(optimizer) if was_counted else [])
        self._order = self._gate.readline().strip() or "run"
        if self._order == "count":
            self._watching.enter_context(self.census.watching())

    def set_clock(self, staged: ModuleType) -> None:
        """Stop the clock of unasked publications in counted steps, as their number depends on the machine's speed."""
        staged.StagedReplica.__init__.__kwdefaults__["clock"] = lambda: (
            0.0 if self._order == "count" else time.monotonic()
        )

    def _report(self, **more: object) -> None:
        print(json.dumps({"counts": self.census.take(), **more}), file=self._gate, flush=True)


def _moments(optimizer: torch.optim.Optimizer) -> list[float]:
    """Return the sum of each of Adam's moments, in the order of the parameters."""
    states = [optimizer.state.get(one) for group in optimizer.param_groups for one in group["params"]]
    return [state[name].cpu().double().sum().item() for state in states if state for name in ("exp_avg", "exp_avg_sq")]


def install() -> None:
    """Register the hooks. They also work in forks of this process, which get their environment later."""
    probe = Probe()
    probe.census.install()
    register_optimizer_step_pre_hook(probe.before_step)
    register_optimizer_step_post_hook(probe.after_step)
    AfterImport(["adpsgd_node.trainer.device.staged"], probe.set_clock).start()

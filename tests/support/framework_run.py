"""Simulate a run of several nodes for a framework's callback: only this process trains."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from adpsgd_node.model_buffer.header import DataParallelRank, write_place
from support.fake_daemon import FakeDaemon


@dataclass
class RunDaemon(FakeDaemon):
    """A fake daemon with a target for the run; the other nodes make as many steps as this one."""

    target_samples: int = 0
    samples_before: int = 0
    """Samples of the run before this node joined."""
    place: DataParallelRank = field(default_factory=lambda: DataParallelRank(0, 1))
    takes_target: bool = False
    """Whether the script's target becomes the run's."""
    rates: list[float] = field(default_factory=list)
    """The learning rate of each step that is not a no-op."""
    _optimizer: torch.optim.Optimizer | None = None

    def __enter__(self) -> RunDaemon:
        self._handles = [
            register_optimizer_step_pre_hook(self._note_rate),
            register_optimizer_step_post_hook(self.update_run_samples),
        ]
        return self

    def __exit__(self, *_: Any) -> None:
        for handle in self._handles:
            handle.remove()
        with contextlib.suppress(OSError):  # the trainer has closed the link, unless the test failed
            self.hang_up()
        self.join()

    @property
    def samples(self) -> int:
        """Return the samples of this node."""
        assert self.model_buffer is not None
        return self.model_buffer.header.samples

    def update_run_samples(self, *_: Any) -> None:
        """Update the run's samples, as if the other nodes had stepped too."""
        assert self.model_buffer is not None
        header = self.model_buffer.header
        if self.takes_target:
            header.target_samples = header.script_target
        del self.rates[header.step :]
        header.global_samples = self.samples_before + self.place.count * header.samples

    def _note_rate(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if self._optimizer in (None, optimizer):
            self._optimizer = optimizer
            self.rates.append(float(optimizer.param_groups[0]["lr"]))

    def _go(self) -> None:
        assert self.model_buffer is not None
        write_place(self.model_buffer.header, self.place)
        self.model_buffer.header.target_samples = self.target_samples
        self.model_buffer.header.global_samples = self.samples_before
        super()._go()

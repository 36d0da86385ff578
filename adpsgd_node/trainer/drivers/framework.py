"""Drive the loop of a Trainer of Transformers or Lightning, whose callback states its start and its length."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from adpsgd_node.trainer.drivers.base import BaseDriver
from adpsgd_node.trainer.loop import Loop


class TrainerDriver(BaseDriver):
    """Takes a framework's word for where the training begins and ends."""

    by_framework = True

    def __init__(self, loop: Loop, epoch: int) -> None:
        """epoch: the epoch at which the Trainer begins."""
        super().__init__(loop)
        self.epoch = epoch
        self.rounds = 0
        """The rounds of optimizer steps that have ended, dry ones included."""
        self.read_position: Callable[[], int] = lambda: 0
        self._length: Callable[[], int] | None = None

    def start(self, shown: int, *, jumps: bool) -> None:
        del shown, jumps
        self._start_by(replace(self._evidence(), trainer_epoch=self.epoch))

    def set_length(self, samples: Callable[[], int]) -> None:
        """Make the length of the Trainer's training the run's target, unless an option gives a target.

        samples: returns that length, which changes if the reference batch becomes known later.
        """
        count, self.target_is_open = self.loop.host.target_steps, True
        self._length = self.loop.steps.in_samples(count, reference=True) if count else samples
        self.update_target()

    def position(self) -> int:
        return self.read_position()

    def after_step(self) -> None:
        self.rounds += 1

    def update_target(self) -> None:
        if self._length is None:
            super().update_target()
        else:
            self._set_target(self._length(), "--steps" if self.loop.host.target_steps else "the Trainer's limit")

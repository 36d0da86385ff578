"""Measure how long a script's optimizers take, relative to the micro-batches of a whole step.

The host's clock cannot show that for a GPU. Most optimizers only queue their work, and those of bitsandbytes also wait
for the backward pass that is still queued. So the times are those of events on the script's stream, which are read once
the device has reached them. A closure computes micro-batches, so its time is not the optimizer's.
"""

from __future__ import annotations

import itertools
import operator
import statistics
from collections import deque
from typing import NamedTuple

import torch

from adpsgd_node.trainer.device.marks import Mark, Marker

TIMED_STEPS = 7
"""The optimizer's time is the median of so many steps."""

_is_reached = operator.attrgetter("at.is_reached")


class _Mark(NamedTuple):
    """A moment at which the optimizer's work begins or ends."""

    begins: bool
    at: Mark


class OptimizerTime:
    """Times the steps of one script. None of its calls waits for the device."""

    def __init__(self, device: torch.device) -> None:
        self._marker = Marker(device)
        self._marks: list[_Mark] = []
        """The end of the last step, and the marks of the step under way."""
        self._unread = deque[tuple[list[_Mark], float]]()
        """The marks and the divisor of up to `TIMED_STEPS` steps whose end the device has not reached."""
        self._times: list[float] = []

    def begin_step(self) -> None:
        """Note that the first optimizer begins its step."""
        del self._marks[1:]  # of a step that was skipped, or has raised
        self.mark(begins=True)

    def mark(self, *, begins: bool) -> None:
        """Note that the optimizer's work ends, as before a closure, or that it begins again."""
        self._marks.append(_Mark(begins, self._marker.now()))

    def end_step(self, divisor: float) -> float | None:
        """Note the end of a step with 1/divisor of the micro-batches. Return the relative time, if a new one is due."""
        self.mark(begins=False)
        marks, self._marks = self._marks, self._marks[-1:]
        # A no-op step has only its end, and the first step lacks the beginning of its micro-batches.
        if len(marks) > 2 and not marks[0].begins and len(self._unread) < TIMED_STEPS:
            self._unread.append((marks, divisor))
        while self._unread and all(map(_is_reached, self._unread[0][0])):
            self._read(*self._unread.popleft())
        if len(self._times) < TIMED_STEPS:
            return None
        median, self._times = statistics.median(self._times), []
        return median

    def _read(self, marks: list[_Mark], divisor: float) -> None:
        optimizer_s = sum(mark.at.seconds_until(later.at) for mark, later in itertools.pairwise(marks) if mark.begins)
        if (computed_s := marks[0].at.seconds_until(marks[-1].at) - optimizer_s) > 0:
            self._times.append(optimizer_s / computed_s / divisor)

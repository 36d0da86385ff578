"""Remember where a model's weights have been, and the loss there, to recognize a rollback after a jump of the loss.

A script can keep weights in many ways, and with several ranks, only one of them may save them. So the history does not
watch the script. It reads a few coordinates of the weights at intervals, which are equal on all ranks. Weights count as
*held* if they lie close to that path. All ranks also get the same losses, those of rank 0, and so decide alike.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
import numpy.typing as npt
import torch

from adpsgd_node.trainer.device.copy_engine import out_of_memory
from adpsgd_node.trainer.device.readback import Readback

TENSORS = 4
COORDINATES = 64
"""Most tensors that are read, and most elements of each."""
READ_EVERY_STEPS = 32
MAX_POINTS = 1024
"""Most readings that are kept. Beyond that, every other one of the older half is dropped."""
NEAR = (0.05, 0.5)
"""Least and greatest distance from a reading, relative to its norm, up to which weights count as held. In between, the
limit is twice the distance that the weights had moved since the reading before."""

LOSSES = 16
LATEST = 3
"""Number of recent losses from which their noise is estimated, and number of those that give their level."""
RISE = 0.5
NOISES = 5.0
"""A loss has jumped if it lies above an earlier level by `RISE` times that level, and by `NOISES` times the noise."""


@dataclass(frozen=True, slots=True)
class Jump:
    """The loss is far above that of the weights which the script has loaded."""

    step: int
    """A step by which the loss had jumped; 0 if only a loss of NaN shows the jump."""


@dataclass(slots=True)
class _Point:
    """One reading of the weights."""

    reading: Readback | npt.NDArray[np.float64]
    limit: float | None
    """The loss above which it has jumped, compared with these weights; None until a loss is known."""

    def values(self) -> npt.NDArray[np.float64]:
        """Return the coordinates, and release the page-locked memory of their copy. Waits if they have not arrived."""
        if isinstance(self.reading, Readback):
            self.reading = np.concatenate(self.reading.values())
        return self.reading


class History:
    """The path of one model's weights, and its latest losses."""

    def __init__(self, weights: Sequence[torch.Tensor]) -> None:
        """Begin at the present weights."""
        plain = [one for one in weights if type(one.data) is torch.Tensor and one.is_floating_point() and one.numel()]
        plain = [one for one in plain if one.dim() > 1] or plain  # the scales of norm layers are alike in all models
        self._weights = plain[:: -(len(plain) // TENSORS + 1)]
        self._points: list[_Point] = []
        self._losses = deque[tuple[int, float]](maxlen=LOSSES)
        """The latest finite losses, each with the step at which it was noted."""
        self._last_loss = math.nan
        self._non_finite_left = 0
        """Above 0 while one of the last two losses was NaN or infinite. The last may be that of the loaded weights."""
        self._steps = 0
        self._add_point()

    def note_loss(self, loss: float, step: int) -> None:
        """Record the script's last logged loss, unless it is still the same."""
        if loss == self._last_loss:
            return
        if math.isfinite(loss):
            if not self._losses:
                for point in self._points:
                    point.limit = loss + RISE * abs(loss) if point.limit is None else point.limit
            self._losses.append((step, loss))
            self._last_loss, self._non_finite_left = loss, max(0, self._non_finite_left - 1)
        elif self._losses:  # else NaN stands for no loss yet
            self._last_loss, self._non_finite_left = math.nan, 2

    def stepped(self) -> None:
        """Read the weights after steps 1, 2, 4 and so on, and then at intervals. Never waits for the device."""
        self._steps += 1
        if not self._steps % READ_EVERY_STEPS or self._steps.bit_count() == 1:
            self._add_point()

    def forget_losses(self) -> None:
        """Drop the latest losses, which are those of weights that have been replaced."""
        self._losses.clear()
        self._non_finite_left = 0

    def jump_since_held(self) -> Jump | None:
        """Return the jump of the loss since the model had its present weights. Waits for the device.

        Returns None if the loss has not jumped, or if the model has never had such weights.
        """
        if (point := self._nearest()) is None or point.limit is None:
            return None
        losses = list(self._losses)
        high = [loss > point.limit for _, loss in losses]
        if not any(high[-LATEST:]):
            return Jump(0) if self._non_finite_left else None
        first = max(at for at, is_high in enumerate(high) if is_high)
        while first and high[first - 1]:
            first -= 1
        return Jump(max(1, losses[first][0]))

    def _nearest(self) -> _Point | None:
        """Return the reading that is nearest to the present weights, of those that are near enough."""
        if not self._points:
            return None
        present = np.concatenate(self._read().values())
        path = np.array([point.values() for point in self._points])  # [points, coordinates]
        with np.errstate(invalid="ignore"):  # the weights may have been infinite
            distances, norms = np.linalg.norm(path - present, axis=1), np.linalg.norm(path, axis=1)
            moves = np.nan_to_num(np.linalg.norm(np.diff(path, axis=0, prepend=path[:1]), axis=1))
            near = np.isfinite(distances) & (distances <= np.clip(2 * moves, NEAR[0] * norms, NEAR[1] * norms))
        return self._points[int(np.where(near, distances, np.inf).argmin())] if near.any() else None

    def _add_point(self) -> None:
        if not self._weights:
            return
        # The new reading can then use the memory of the last one, as page-locking further memory may stall the device.
        if self._points and isinstance(last := self._points[-1].reading, Readback) and last.has_arrived:
            self._points[-1].values()
        if len(self._points) >= MAX_POINTS:
            del self._points[1 : MAX_POINTS // 2 : 2]
        try:
            self._points.append(_Point(self._read(), self._limit()))
        except RuntimeError as error:
            if not out_of_memory(error):  # the script's own tensors have priority
                raise

    def _limit(self) -> float | None:
        """Return the loss above which a later one has jumped, compared with the present ones."""
        if not (losses := [loss for _, loss in self._losses]):
            return None
        level = statistics.median_low(losses[-LATEST:])
        # The first few differences show the fall of the loss rather than its noise.
        noise = statistics.median_low(abs(b - a) for a, b in pairwise(losses)) if len(losses) > LATEST + 1 else 0.0
        return level + max(RISE * abs(level), NOISES * noise)

    def _read(self) -> Readback:
        """Start to read evenly spread elements of the weights."""
        return Readback(
            [
                # An odd stride reaches all columns of a matrix whose width is a power of 2.
                one.detach().take(torch.arange(0, one.numel(), -(-one.numel() // COORDINATES) | 1, device=one.device))
                for one in self._weights
            ]
        )

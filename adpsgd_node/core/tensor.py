"""Describe an exchanged tensor. All nodes must agree on this description."""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass


class Segment(enum.IntEnum):
    """The part of the model buffer in which a tensor lies. The numbers are those of the published schema."""

    PARAMETERS = 1
    BUFFERS = 2


@dataclass(frozen=True, slots=True)
class TensorSpec:
    name: str
    shape: tuple[int, ...]
    dtype: str
    """Type of the model's tensor, e.g. `float32` or `bfloat16`. The model buffer always holds fp32."""
    segment: Segment

    @property
    def elements(self) -> int:
        return math.prod(self.shape)

    def __str__(self) -> str:
        return f"{self.name} {self.dtype}{list(self.shape)}"

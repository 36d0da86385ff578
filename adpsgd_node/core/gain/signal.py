"""Define what the two sides of an exchange tell each other for the gain."""

from __future__ import annotations

import enum
from dataclasses import dataclass

MAX_COORDINATES = 4096
"""Parameters on which the nodes compare their steps. The cosine of so many has a sampling error of about 0.02."""
LEAST_VALUES = 64
"""Tensors are left out of the samples only if the others have so many values."""
LEAST_BATCH = 1e-6
"""The smallest part of the reference batch that a node reports for its steps."""


class Mode(enum.IntEnum):
    """Whether a run uses the gain. If nodes differ, the larger value applies."""

    OFF = 0
    ON = 1


@dataclass(frozen=True, slots=True)
class GainSignal:
    """What each side of an exchange tells the other for the gain."""

    change: bytes = b""
    """What the node's own steps have changed, as one int8 for each compared parameter; empty: nothing to compare."""
    similarity: float | None = None
    """The node's estimate of the mean cosine between two changes; None: its run does not use the gain."""
    batch: float | None = None
    """The node's present step as a part of one with the reference batch; None: not given."""
    gradient: bytes = b""
    """The node's latest gradient as its optimizer scales it, as one int8 for each sampled parameter; empty: none."""
    gradient_similarity: float | None = None
    """The node's estimate of c; None: it has none yet."""
    size_limit: int = 0
    """Both samples are only of tensors with at most so many values, as the larger ones are idle; 0: of all tensors."""

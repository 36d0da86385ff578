"""Estimate the distance of two models from small sketches of them (count sketches: Charikar et al. 2002).

Each value is added to one of a few buckets, with a sign that depends on its place. The squared differences of two
sketches, summed over the buckets, are on average the squared distance of the models. There are 64 buckets for each
chunk, fewer for models of more than 4096 chunks. With one chunk, 19 of 20 estimates of the distance are within 20 %;
with more chunks they are closer.
"""

from __future__ import annotations

import functools
import math

import numpy as np
import numpy.typing as npt

from adpsgd_node.kernels.kernels import Vector

MAX_VALUES = 1 << 20
"""Most values in a sketch: one for each chunk of the largest model."""
MAX_BUCKETS = 64


def buckets(chunks: int) -> int:
    """Return the number of buckets for each chunk of a model with so many chunks."""
    return max(1, min(MAX_BUCKETS, (1 << 18) // max(1, chunks)))


def chunk_sketch(values: Vector, count: int) -> Vector:
    """Return the sketch of one chunk: float32 [count]."""
    signed = values * _signs(len(values))
    whole = len(signed) - len(signed) % count  # value i is added to bucket i % count
    sketch: npt.NDArray[np.float64] = signed[:whole].reshape(-1, count).sum(axis=0, dtype=np.float64)
    sketch[: len(signed) - whole] += signed[whole:]
    return sketch.astype(np.float32)


def relative_distance(mine: Vector, theirs: Vector) -> float:
    """Return the estimate of |theirs - mine| / |mine|; NaN if the norm of `mine` is 0 or NaN."""
    own = mine.astype(np.float64)
    norm = float(np.linalg.norm(own))
    apart = float(np.linalg.norm(theirs.astype(np.float64) - own))
    return apart / norm if norm > 0 else math.nan


@functools.lru_cache(maxsize=2)  # a full chunk, and the last one
def _signs(count: int) -> Vector:
    """Return +1 or -1 for each place in a chunk: the top bit of the place's hash (the finalizer of MurmurHash3)."""
    bits: npt.NDArray[np.uint64] = np.arange(1, count + 1, dtype=np.uint64)
    for factor in (0xFF51AFD7ED558CCD, 0xC4CEB9FE1A85EC53):
        bits ^= bits >> np.uint64(33)
        bits *= np.uint64(factor)
    bits ^= bits >> np.uint64(33)
    signs = np.ones(count, np.float32)
    signs[bits >= 1 << 63] = -1
    return signs

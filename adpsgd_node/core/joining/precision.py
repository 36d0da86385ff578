"""Find out whether two copies of a frozen base differ only in precision, from samples of their values.

Scripts choose the dtype by the GPU, so one machine may load the same weights in bfloat16 and another in float16. Their
digests then differ, yet they can train together. If nothing shows that two models have different precisions, the
digests alone decide, as they cover far more elements.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from adpsgd_node.core.tensor import CHANGED_PARAMETER, FrozenDigests, SampleKind, TensorSample, differing

ROUNDING = {"bfloat16": 2.0**-8, "float16": 2.0**-11, "float32": 2.0**-24, "float64": 2.0**-24}
"""Largest relative error of rounding to each dtype. Samples are float32, so float64 counts as no finer."""
SMALLEST = 2.0**-24
"""The spacing of float16 near zero, where its relative error has no bound."""
ROUNDINGS = {SampleKind.VALUES: 2, SampleKind.SCALES: 4}
"""How many such errors may lie between two copies: one on each side, and more for what is computed from weights."""
FAR_CODES = 1 / 8
"""Share of the sampled bytes of a quantized weight that may differ by more than 1. Rounding moves a few percent of the
weights to the next code, which changes a byte by 16 if it holds two codes. Between unrelated weights, most differ."""
MORE_FAR_CODES = 4
"""Further bytes that may differ so, as chance matters in a small sample."""


def differing_values(ours: FrozenDigests, theirs: FrozenDigests) -> list[str]:
    """Return the names of tensors that differ in more than precision or that only one side has, this node's first."""
    alike = rounded_alike(ours.samples, theirs.samples)
    return [
        name
        for name in differing(ours.tensors, theirs.tensors)
        if name not in alike or CHANGED_PARAMETER in (ours.tensors.get(name), theirs.tensors.get(name))
    ]


def rounded_alike(ours: Iterable[TensorSample], theirs: Iterable[TensorSample]) -> set[str]:
    """Return the names of tensors that are equal within the coarser precision; none if the precisions are the same.

    The coarser precision holds for the whole model, as scripts cast some tensors to float32 after loading them. Parts
    of quantized weights count only if all do, because one node's codes mean nothing with another's scales.
    """
    others = {sample.name: sample for sample in theirs}
    pairs = [(one, others[one.name]) for one in ours if one.name in others]
    errors = [
        error
        for one, other in pairs
        if (one.dtype, one.rounded) != (other.dtype, other.rounded)
        and _close(one, other, error := _coarsest(one, other))
    ]
    if not errors:
        return set()
    coarsest = max(errors)
    alike = {one.name for one, other in pairs if _close(one, other, coarsest)}
    parts = {one.name for one, _ in pairs if one.kind in (SampleKind.SCALES, SampleKind.CODES)}
    return alike if parts <= alike else alike - parts


def _coarsest(*samples: TensorSample) -> float:
    """Return the largest relative error among the dtypes that the samples name."""
    return max(ROUNDING.get(dtype, 0.0) for sample in samples for dtype in (sample.dtype, sample.rounded))


def _close(one: TensorSample, other: TensorSample, error: float) -> bool:
    """Return whether roundings with this relative error explain all differences between two samples."""
    if (one.kind, one.shape, len(one.values)) != (other.kind, other.shape, len(other.values)):
        return False
    if one.kind is SampleKind.EXACT:
        return False
    if one.kind is SampleKind.CODES:
        steps = np.frombuffer(one.values, np.uint8) - np.frombuffer(other.values, np.uint8)  # modulo 256
        return int(np.count_nonzero((steps > 1) & (steps < 255))) <= FAR_CODES * len(steps) + MORE_FAR_CODES
    first, second = (np.frombuffer(sample.values, "<f4") for sample in (one, other))
    with np.errstate(all="ignore"):  # masks are infinite
        return bool(np.isclose(first, second, ROUNDINGS[one.kind] * error, SMALLEST, equal_nan=True).all())

"""Check the dtypes and shapes of a donor's frozen and constant tensors, so that no bytes are read as another dtype."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from adpsgd_node.checkpoint.models.frozen_file import WholeTensor
from adpsgd_node.core.tensor import (
    SampleKind,
    TensorSample,
    TensorSpec,
    can_load,
)
from adpsgd_node.errors import SchemaMismatchError, WireError


def check_described(
    peer: str, ours: Sequence[WholeTensor], theirs: Sequence[TensorSpec], samples: Iterable[TensorSample]
) -> list[WholeTensor]:
    """Return the tensors as a donor has described them. Raises `SchemaMismatchError` if one cannot be converted.

    Raises `WireError` if they are not the requested ones.

    samples: those of this node's tensors.
    """
    if [each.name for each in ours] != [each.name for each in theirs]:
        raise WireError("the peer describes other tensors than were requested")
    codes = {sample.name for sample in samples if sample.kind is SampleKind.CODES}
    for own, other in zip(ours, theirs, strict=True):
        if not can_load(own.name, (own.dtype, own.shape), (other.dtype, other.shape), convert=own.name not in codes):
            raise SchemaMismatchError(
                f"this script's model does not fit that of {peer}: {own.name} is {own.dtype}{list(own.shape)} in this "
                f"script and {other.dtype}{list(other.shape)} in the run, and cannot be converted. Let this "
                "script create the model as the run's does, or start it with another --run to train in a new run"
            )
    return [WholeTensor(each.name, each.dtype, each.shape) for each in theirs]

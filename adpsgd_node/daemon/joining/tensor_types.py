"""Check the dtypes and shapes of a donor's frozen and constant tensors, so that no bytes are read as another dtype.

A donor names them before it sends the tensors. One of version 0.4.0 or earlier does not, but its digests cover them. So
the dtype of such a donor's tensor is the one with which the received bytes give the donor's digest.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

import numpy as np

from adpsgd_node.checkpoint.frozen_file import WholeTensor, entry_of, file_parts
from adpsgd_node.checkpoint.model_file import item_bytes, read_header
from adpsgd_node.core.tensor import (
    DIGEST_SAMPLES,
    FLOAT_DTYPES,
    LARGE_BYTES,
    QUANT_STATE,
    SampleKind,
    TensorSample,
    TensorSpec,
    can_load,
    new_digest,
)
from adpsgd_node.errors import SchemaMismatchError, WireError

_HALVES = ("bfloat16", "float16")
"""The dtypes that the number of bytes does not tell apart."""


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


def choose_probe(tensors: Sequence[WholeTensor]) -> WholeTensor | None:
    """Return the tensor that shows a donor's dtype with the fewest bytes; None if none of these does."""
    settings = [each for each in tensors if QUANT_STATE in each.name]
    floats = [each for each in tensors if each.dtype in FLOAT_DTYPES and math.prod(each.shape)]
    return min(settings or floats, key=lambda each: math.prod(each.shape), default=None)


def check_probe(peer: str, path: Path, tensor: WholeTensor, digest: bytes, samples: Iterable[TensorSample]) -> None:
    """Raise `SchemaMismatchError` if the bytes of one tensor, which fill a file, have another dtype than `tensor`.

    The settings of a 4-bit weight are refused in any case, as such a donor does not say how long they are.

    samples: those of this node's tensors.
    """
    if QUANT_STATE in tensor.name:
        own = next((sample.rounded for sample in samples if sample.name == tensor.name), "")
        text = path.read_bytes()
        named = [dtype for dtype in FLOAT_DTYPES if f'"dtype": "{dtype}"'.encode() in text and dtype != own]
        weight = WholeTensor(tensor.name.partition(QUANT_STATE)[0], f"quantized from {own}", ())
        raise _older_error(peer, weight, f"from {named[0] if named else 'other values'}")
    size_bytes, elements = path.stat().st_size, math.prod(tensor.shape)
    fitting = [dtype for dtype in FLOAT_DTYPES if item_bytes(dtype) * elements == size_bytes]
    found = _dtype_of(path, 0, tensor, digest, fitting)
    if tensor.dtype not in fitting or found not in ("", tensor.dtype):
        raise _older_error(peer, tensor, found or " or ".join(fitting) or "of another size")


def check_undescribed(
    peer: str, path: Path, tensors: Sequence[WholeTensor], digests: Mapping[str, bytes], shared: Collection[str]
) -> None:
    """Raise `SchemaMismatchError` unless the 16-bit tensors that a donor has sent have the dtypes of this node's.

    A tensor that the donor's script has changed since its start fits no digest. It is accepted if another tensor shows
    that both scripts use this dtype.

    path: the received file, with these tensors in their order.
    shared: dtypes that both models are known to have.
    """
    at, confirmed, unknown = read_header(path)[1], set(shared), []
    for tensor in tensors:
        if tensor.dtype in _HALVES:
            found = _dtype_of(path, at, tensor, digests[tensor.name], sorted(_HALVES, key=tensor.dtype.__ne__))
            if not found:
                unknown.append(tensor)
            elif found != tensor.dtype:
                raise _older_error(peer, tensor, found)
            confirmed.add(found)
        at += entry_of(tensor).size_bytes
    for tensor in unknown:
        if tensor.dtype not in confirmed:
            raise _older_error(peer, tensor, " or ".join(_HALVES))


def _dtype_of(path: Path, start: int, tensor: WholeTensor, digest: bytes, candidates: Iterable[str]) -> str:
    """Return the dtype with which the bytes from `start` on give the digest of a tensor at a script's start, or ""."""
    elements = math.prod(tensor.shape)
    for dtype in candidates:
        size, found = item_bytes(dtype), new_digest(dtype, tensor.shape)
        step = -(-elements // DIGEST_SAMPLES) if elements * size > LARGE_BYTES else 1
        for offset, part in file_parts(path, start, start + elements * size):
            found.update(np.frombuffer(part, f"u{size}")[-(offset // size) % step :: step].tobytes())
        if found.digest() == digest:
            return dtype
    return ""


def _older_error(peer: str, tensor: WholeTensor, theirs: str) -> SchemaMismatchError:
    """Return the error for a dtype that an earlier version would reject at the end of the run, if not at once."""
    return SchemaMismatchError(
        f"{tensor.name} is {tensor.dtype} in this script and {theirs} on {peer}, which runs an older version of "
        "adpsgd-node: install this node's version on all nodes, or let all scripts load the same model in the same "
        "dtype"
    )

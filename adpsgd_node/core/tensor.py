"""Describe the tensors of a model, so that nodes can check that they train the same one.

All nodes must agree on the `TensorSpec` of each tensor that they exchange. Frozen and constant tensors (frozen
parameters and integer buffers) are not exchanged, so nodes compare them by digests (`FrozenDigests`), and by samples
where they have different precisions (`core.joining.precision`).
"""

from __future__ import annotations

import enum
import hashlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

DIGEST_BYTES = 8
"""Length of one tensor's digest. It finds differences, but does not withstand an attack."""
CHANGED_BUFFER = b"\xff" * DIGEST_BYTES
"""Replaces the digest of a buffer that the script changes during training, so that each node has its own."""
CHANGED_PARAMETER = b"\xfe" * DIGEST_BYTES
"""The same for a frozen parameter. Each node may have its own only if all nodes change it."""
COMPARED_BYTES = 16
"""Length of the digest of all tensors together."""
LARGE_BYTES = 64 << 10
"""Size above which a tensor's first digest covers only a sample. Smaller tensors are always read in full."""
DIGEST_SAMPLES = 1 << 14
"""Elements in the first sample of a large tensor."""
MAX_SAMPLE_BYTES = 512
"""Most bytes of the values in a `TensorSample`."""
FLOAT_DTYPES = ("bfloat16", "float16", "float32", "float64")
"""The dtypes that are converted into each other."""
QUANT_STATE = ".quant_state.bitsandbytes__"
"""In the name of the tensor that holds the settings of a 4-bit weight, after the weight's name. They are JSON, whose
length depends on the name of a dtype in it."""
MISMATCH_ADVICE = (
    "call adpsgd_node.join(..., adopt_frozen=True), which copies these tensors from another node. If each node should "
    "keep its own values, list these tensors in adpsgd_node.join(..., local=[...])"
)
"""Advice for an error message about differing tensors."""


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


class SampleKind(enum.IntEnum):
    """How rounding the weights to another precision affects a tensor. The numbers are those of the protocol."""

    EXACT = 1
    """Not at all, as for integer buffers: only the digest counts."""
    VALUES = 2
    SCALES = 3
    """Floating-point values that are computed from a weight when it is quantized."""
    CODES = 4
    """The codes of a quantized weight."""


@dataclass(frozen=True, slots=True)
class TensorSample:
    """Some values of a frozen or constant tensor, from positions that depend only on its size."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    """For codes, the number of bytes."""
    kind: SampleKind
    rounded: str = ""
    """A dtype that the values, or the weights that they were computed from, have had before; empty: none is known."""
    values: bytes = b""
    """Little-endian float32, or the bytes of codes; empty if they would show nothing."""


@dataclass(frozen=True, slots=True)
class FrozenDigests:
    """The tensors of one node's model that are not in the model buffer."""

    tensors: Mapping[str, bytes] = field(default_factory=dict)
    """The digest of each tensor, by name."""
    samples: tuple[TensorSample, ...] = ()
    """Some values of each tensor, which show whether two nodes differ only in precision."""
    digest: bytes = field(init=False)
    """Digest of all tensors together. Models without such tensors have the same one."""

    def __post_init__(self) -> None:
        whole = hashlib.blake2b(digest_size=COMPARED_BYTES)
        for name, digest in sorted(self.tensors.items()):
            whole.update(f"{name}\0".encode() + digest)
        object.__setattr__(self, "digest", whole.digest())


def new_digest(dtype: str, shape: Sequence[int]) -> hashlib.blake2b:
    """Begin a tensor's digest with its dtype and shape. Its bytes are to be added."""
    return hashlib.blake2b(f"{dtype}{list(shape)}".encode(), digest_size=DIGEST_BYTES)


def can_load(name: str, ours: tuple[str, Sequence[int]], stored: tuple[str, Sequence[int]], *, convert: bool) -> bool:
    """Return whether a stored value can replace that of a model's tensor. Both are given by dtype and shape.

    convert: whether floating-point values may change their dtype. Codes that are only stored in such a dtype may not.
    """
    (dtype, shape), (stored_dtype, stored_shape) = ours, stored
    if QUANT_STATE in name:
        return dtype == stored_dtype and len(stored_shape) == 1 and stored_shape[0] <= LARGE_BYTES
    floats = convert and dtype in FLOAT_DTYPES and stored_dtype in FLOAT_DTYPES
    return tuple(shape) == tuple(stored_shape) and (dtype == stored_dtype or floats)


def differing(ours: Mapping[str, bytes], theirs: Mapping[str, bytes]) -> list[str]:
    """Return the names of tensors that differ or that only one side has, this node's first."""
    different = [name for name, digest in ours.items() if not _alike(digest, theirs.get(name))]
    return different + [name for name in theirs if name not in ours]


def _alike(ours: bytes, theirs: bytes | None) -> bool:
    """Return whether two digests of a tensor are compatible: equal, or of a buffer that each node changes."""
    return ours == theirs or (theirs is not None and CHANGED_BUFFER in (ours, theirs))

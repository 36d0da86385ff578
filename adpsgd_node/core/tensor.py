"""Describe the tensors of a model, so that nodes can check that they train the same one.

All nodes must agree on the `TensorSpec` of each tensor that they exchange. Frozen and constant tensors (frozen
parameters and integer buffers) are not exchanged, so nodes compare them by digests (`FrozenDigests`).
"""

from __future__ import annotations

import enum
import hashlib
import math
from collections.abc import Mapping
from dataclasses import dataclass, field

DIGEST_BYTES = 8
"""Length of one tensor's digest. It finds differences, but does not withstand an attack."""
CHANGED_BUFFER = b"\xff" * DIGEST_BYTES
"""Replaces the digest of a buffer that the script changes during training, so that each node has its own."""
CHANGED_PARAMETER = b"\xfe" * DIGEST_BYTES
"""The same for a frozen parameter. Each node may have its own only if all nodes change it."""
COMPARED_BYTES = 16
"""Length of the digest of all tensors together."""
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


@dataclass(frozen=True, slots=True)
class FrozenDigests:
    """The tensors of one node's model that are not in the model buffer."""

    tensors: Mapping[str, bytes] = field(default_factory=dict)
    """The digest of each tensor, by name."""
    digest: bytes = field(init=False)
    """Digest of all tensors together. Models without such tensors have the same one."""

    def __post_init__(self) -> None:
        whole = hashlib.blake2b(digest_size=COMPARED_BYTES)
        for name, digest in sorted(self.tensors.items()):
            whole.update(f"{name}\0".encode() + digest)
        object.__setattr__(self, "digest", whole.digest())


def differing(ours: Mapping[str, bytes], theirs: Mapping[str, bytes]) -> list[str]:
    """Return the names of tensors that differ or that only one side has, this node's first."""
    different = [name for name, digest in ours.items() if not _alike(digest, theirs.get(name))]
    return different + [name for name in theirs if name not in ours]


def _alike(ours: bytes, theirs: bytes | None) -> bool:
    """Return whether two digests of a tensor are compatible: equal, or of a buffer that each node changes."""
    return ours == theirs or (theirs is not None and CHANGED_BUFFER in (ours, theirs))

"""Place all tensors that nodes exchange in one flat fp32 vector, and cut the vector into chunks.

Parameters come first, then floating-point buffers, and each tensor is aligned to a cache line. All nodes of a run
compute the same layout from the same tensors, so a chunk has the same elements on every node.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.errors import ModelBufferError
from adpsgd_node.ids import SchemaHash

__all__ = [
    "ALIGNMENT",
    "ELEMENT_BYTES",
    "MAX_CHUNK_BYTES",
    "MAX_DIMENSIONS",
    "MAX_ELEMENTS",
    "MAX_TENSORS",
    "MAX_TENSOR_NAME_LENGTH",
    "MIN_CHUNK_BYTES",
    "OTHER_ORDER",
    "Layout",
    "Part",
    "Placement",
    "Segment",
    "TensorSpec",
    "describe_difference",
    "schema_of",
]

ELEMENT_BYTES = 4
"""Bytes per element: the model buffer holds fp32, whatever the model's dtype."""

ALIGNMENT = 16
"""Every tensor starts at a multiple of this many elements, which is one cache line."""

MAX_TENSORS = 100_000
"""Most tensors of a model that can be exchanged."""

MAX_ELEMENTS = 1 << 34
"""Most elements of a model buffer; each of its vectors then takes 64 GiB."""

MAX_TENSOR_NAME_LENGTH = 512
"""Longest tensor name, in UTF-8 bytes."""

MAX_DIMENSIONS = 32
"""Most dimensions of a tensor."""

MIN_CHUNK_BYTES = ALIGNMENT * ELEMENT_BYTES
"""Size of the smallest chunk, which is one cache line. Only tests use such small chunks; the default is 1 MiB."""

MAX_CHUNK_BYTES = 1 << 24
"""Largest chunk, as a chunk is sent in one message."""

OTHER_ORDER = (
    "both models have the same tensors, but in another order. The script must create its layers and fill its "
    "optimizers in the same order at each start, which a loop over a set or over os.listdir() does not ensure"
)
"""The part of an error message about two models that differ only in the order of their tensors."""


@dataclass(frozen=True, slots=True)
class Placement:
    """The place of one tensor: elements [start, stop) of the flat vector."""

    spec: TensorSpec
    start: int
    stop: int


class Part(NamedTuple):
    """The elements [first, last) of one flattened tensor that lie in one chunk."""

    ordinal: int
    """Index of the tensor in `Layout.placements`."""
    first: int
    last: int
    at: int
    """Offset of the first element in the chunk."""


@dataclass(frozen=True, slots=True)
class Layout:
    """The places of all tensors and chunks in the flat vector."""

    placements: tuple[Placement, ...]
    chunks: tuple[tuple[int, int], ...]
    """Element range [start, stop) of each chunk. No chunk holds both parameters and buffers."""
    elements: int
    """Length of the flat vector, including the padding that aligns the tensors."""
    chunk_bytes: int
    schema: SchemaHash
    """Hash that is equal for models that can be averaged; see `schema_of`."""
    parameters_end: int
    """Index of the first element of the buffers. The chunks before it hold only parameters."""

    @classmethod
    def build(cls, specs: Sequence[TensorSpec], chunk_bytes: int) -> Layout:
        """Place `specs` in their order, parameters before buffers.

        Raises `ModelBufferError` if a tensor, the model or `chunk_bytes` is not supported.
        """
        _check_chunk_bytes(chunk_bytes)
        _check_specs(specs)
        placements: list[Placement] = []
        position = 0
        parameters_end = 0
        for segment in (Segment.PARAMETERS, Segment.BUFFERS):
            parameters_end = position
            for spec in specs:
                if spec.segment is segment:
                    placements.append(Placement(spec, position, position + spec.elements))
                    position = _aligned(position + spec.elements)
        if position == 0:
            raise ModelBufferError(
                "the model has no trainable floating-point parameter: set requires_grad=True for the parameters "
                "that the run should train"
            )
        if position > MAX_ELEMENTS:
            raise ModelBufferError(
                f"the model is too large: its parameters and buffers have {position / 1e9:.1f} billion elements, and "
                f"adpsgd-node supports at most {MAX_ELEMENTS / 1e9:.1f} billion"
            )
        step = chunk_bytes // ELEMENT_BYTES
        chunks = (*_cut_into_chunks(0, parameters_end, step), *_cut_into_chunks(parameters_end, position, step))
        return cls(tuple(placements), chunks, position, chunk_bytes, schema_of(specs), parameters_end)

    def parts(self) -> list[list[Part]]:
        """Return, for each chunk, the parts of tensors in it; the rest of a chunk is padding."""
        found: list[list[Part]] = [[] for _ in self.chunks]
        chunk = 0
        for ordinal, placement in enumerate(self.placements):
            at = placement.start
            while at < placement.stop:
                start, stop = self.chunks[chunk]
                if at >= stop:
                    chunk += 1
                    continue
                last = min(placement.stop, stop)
                found[chunk].append(Part(ordinal, at - placement.start, last - placement.start, at - start))
                at = last
        return found

    def extends(self, other: Layout) -> bool:
        """Return whether this layout has all tensors of `other`, and all its further tensors are parameters.

        That is the case after a script has unfrozen some parameters.
        """
        specs = {placement.spec for placement in other.placements}
        further = {placement.spec for placement in self.placements} - specs
        common = len(self.placements) - len(further)
        return common == len(specs) and all(spec.segment is Segment.PARAMETERS for spec in further)

    def segment(self, chunk: int) -> Segment:
        """Return the segment to which a chunk belongs: parameters or buffers."""
        return Segment.PARAMETERS if self.chunks[chunk][0] < self.parameters_end else Segment.BUFFERS


def schema_of(specs: Iterable[TensorSpec]) -> SchemaHash:
    """Hash the tensors' names, shapes, dtypes and segments, in the order of the model buffer.

    Models with equal hashes can be averaged.
    """
    digest = hashlib.sha256(b"adpsgd-schema-1\0")
    for spec in sorted(specs, key=lambda spec: spec.segment):  # stable: order within a segment counts
        shape = ",".join(map(str, spec.shape))
        digest.update(f"{spec.name}\0{shape}\0{spec.dtype}\0{int(spec.segment)}\0".encode())
    return SchemaHash(digest.digest())


def describe_difference(ours: Sequence[TensorSpec], theirs: Sequence[TensorSpec]) -> str:
    """Describe the first tensor in which this script's model (`ours`) and the run's (`theirs`) differ."""
    ordered_ours = sorted(ours, key=lambda spec: spec.segment)
    ordered_theirs = sorted(theirs, key=lambda spec: spec.segment)
    reordered = set(ours) == set(theirs)
    for ordinal, (mine, other) in enumerate(zip(ordered_ours, ordered_theirs, strict=False)):  # extra ones: see below
        if mine != other and reordered:
            return f"tensor {ordinal} is {mine.name} in this script and {other.name} in the run: {OTHER_ORDER}"
        if mine != other:
            kind = f" ({mine.segment.name.lower()} in this script, {other.segment.name.lower()} in the run)"
            both = f"tensor {ordinal} is {mine} in this script and {other} in the run"
            return f"{both}{kind if mine.segment != other.segment else ''}"
    if len(ours) == len(theirs):
        return "the models are the same"
    longer, side = (ordered_ours, "this script") if len(ours) > len(theirs) else (ordered_theirs, "the run")
    extra = longer[min(len(ours), len(theirs))]
    return f"there are {len(ours)} tensors in this script and {len(theirs)} in the run: {extra} is only in {side}"


def _check_chunk_bytes(chunk_bytes: int) -> None:
    if not MIN_CHUNK_BYTES <= chunk_bytes <= MAX_CHUNK_BYTES or chunk_bytes % MIN_CHUNK_BYTES:
        raise ModelBufferError(
            f"a chunk size of {chunk_bytes} bytes is not supported: choose a multiple of {MIN_CHUNK_BYTES}, at most "
            f"{MAX_CHUNK_BYTES >> 20} MiB"
        )


def _check_specs(specs: Sequence[TensorSpec]) -> None:
    """Raise `ModelBufferError` if there are too many tensors, or one of them is not supported."""
    if len(specs) > MAX_TENSORS:
        raise ModelBufferError(f"the model has {len(specs)} tensors, and adpsgd-node supports at most {MAX_TENSORS}")
    names: set[str] = set()
    for spec in specs:
        if not spec.name or len(spec.name.encode()) > MAX_TENSOR_NAME_LENGTH or "\0" in spec.name:
            raise ModelBufferError(
                f"the tensor name {spec.name[:80]!r} is not supported: names need 1 to {MAX_TENSOR_NAME_LENGTH} bytes, "
                "and no NUL character"
            )
        if spec.name in names:
            raise ModelBufferError(f"two tensors of the model are named {spec.name!r}: names must be unique")
        if len(spec.shape) > MAX_DIMENSIONS or any(side < 0 for side in spec.shape):
            raise ModelBufferError(
                f"the shape of tensor {spec} is not supported: at most {MAX_DIMENSIONS} dimensions, none negative"
            )
        names.add(spec.name)


def _aligned(position: int) -> int:
    return -(-position // ALIGNMENT) * ALIGNMENT


def _cut_into_chunks(start: int, stop: int, step: int) -> tuple[tuple[int, int], ...]:
    return tuple((at, min(at + step, stop)) for at in range(start, stop, step))

"""Encode and decode the small files that a checkpoint has beside its manifest. Decoding raises `CheckpointError`.

The manifest cannot hold their content: released programs refuse one with further fields.
"""

from __future__ import annotations

import json
from collections.abc import Sequence

from adpsgd_node.checkpoint.manifest import MAX_HINTS
from adpsgd_node.core.assignment.ranges import Ranges
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.errors import CheckpointError
from adpsgd_node.ids import valid_name
from adpsgd_node.wire.limits import MAX_TOTAL

OUTBOUND_FILE = "outbound-only.json"
"""Names of the members that nobody could call: released programs call every member that the manifest lists."""
MAX_OUTBOUND_BYTES = 1 << 20

SAMPLES_FILE = "samples.json"
"""The positions of the run that are trained."""
MAX_SAMPLES_BYTES = 16 << 20
"""A range takes 40 bytes at most."""

SPEC_FILE = "tensors.json"
"""Names, shapes and dtypes of the exchanged tensors, so that a daemon can load a model without the script."""
MAX_SPEC_BYTES = 64 << 20
"""More than 100,000 tensors need."""


def encode_outbound(names: Sequence[str]) -> bytes:
    """Encode up to `MAX_HINTS` names as a JSON list."""
    return (json.dumps(names[:MAX_HINTS]) + "\n").encode()


def decode_outbound(data: bytes) -> tuple[str, ...]:
    try:
        names = json.loads(data)
    except (ValueError, RecursionError):
        names = None
    valid = isinstance(names, list) and all(isinstance(name, str) and valid_name(name) for name in names)
    if not valid or len(names) > MAX_HINTS:
        raise CheckpointError(f"{OUTBOUND_FILE} is damaged: it is not a list of up to {MAX_HINTS} names")
    return tuple(names)


def encode_samples(size: int, trained: Ranges) -> bytes:
    """size: samples in an epoch."""
    return (json.dumps({"version": 1, "size": size, "trained": trained.spans}) + "\n").encode()


def decode_samples(data: bytes) -> tuple[int, Ranges]:
    """Return the arguments of `encode_samples`."""
    try:
        fields = json.loads(data)
        size, spans = fields["size"], [(start, stop) for start, stop in fields["trained"]]
        numbers = (size, *(number for span in spans for number in span))
        if all(type(one) is int and 0 <= one <= MAX_TOTAL for one in numbers) and all(a < b for a, b in spans):
            return size, Ranges.of(spans)
    except (ValueError, RecursionError, KeyError, TypeError):
        pass
    raise CheckpointError(f"{SAMPLES_FILE} is damaged: it has no size and list of ranges")


def encode_specs(specs: Sequence[TensorSpec]) -> bytes:
    """Encode name, shape, dtype and segment of each tensor, one tensor per line, in the order of the script."""
    lines = (json.dumps([spec.name, list(spec.shape), spec.dtype, spec.segment.name.lower()]) for spec in specs)
    return ("[\n" + ",\n".join(lines) + "\n]\n").encode()


def decode_specs(data: bytes) -> tuple[TensorSpec, ...]:
    try:
        return tuple(
            TensorSpec(str(name), tuple(map(int, shape)), str(dtype), Segment[segment.upper()])
            for name, shape, dtype, segment in json.loads(data)
        )
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
        raise CheckpointError(f"{SPEC_FILE} is damaged: it is not a list of tensors") from None

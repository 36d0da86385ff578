"""Encode and decode the messages by which two nodes compare their models."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

import numpy as np

from adpsgd_node.core.exchange.frame import OWN_BYTES
from adpsgd_node.errors import WireError
from adpsgd_node.ids import NodeId, RunId, SchemaHash
from adpsgd_node.kernels.kernels import Vector
from adpsgd_node.kernels.sketch import MAX_VALUES
from adpsgd_node.wire.rule import COUNT, Rule, coder, form, node, sized
from adpsgd_node.wire.v1 import exchange_pb2 as pb

_WIRE = np.dtype("<f4")
MAX_COMPARE_BYTES = 4 * MAX_VALUES + 4096


def _bytes_of(sketch: Vector) -> bytes:
    return sketch.astype(_WIRE, copy=False).tobytes()


def _values_of(data: bytes, path: str) -> Vector:
    if len(data) % _WIRE.itemsize:
        raise WireError(f"{path}: {len(data)} bytes are no whole number of values")
    return np.frombuffer(data, _WIRE).astype(np.float32, copy=False)


@dataclass(frozen=True, slots=True)
class Compare:
    """A node's question how far its model is from that of `responder`."""

    run_id: RunId
    initiator: Annotated[NodeId, node("initiator")]
    responder: Annotated[NodeId, node("responder", "responder_boot")]
    schema: SchemaHash
    own: Annotated[bytes, sized(OWN_BYTES).or_empty()]
    """Digest of the buffers that each node keeps to itself; they count as zeros."""
    sketch: Annotated[Vector, Rule(_values_of, _bytes_of)]


@dataclass(frozen=True, slots=True)
class Compared:
    """The answer to `Compare`."""

    sketch: Annotated[Vector, Rule(_values_of, _bytes_of)] = field(default_factory=lambda: np.empty(0, np.float32))
    """Empty: this model cannot be compared."""
    stage: Annotated[int, COUNT] = 0
    """`core.butterfly.Sweeps.stage` of the responder."""


encode_compare, decode_compare = coder(pb.CompareRequest, form(Compare), MAX_COMPARE_BYTES)
encode_compared, decode_compared = coder(pb.CompareResponse, form(Compared), MAX_COMPARE_BYTES)

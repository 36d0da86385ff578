"""Encode and decode the messages with which nodes agree on a model.

The chunks and the trailer of a transfer are those of a fetch (`wire.model`), with the same field numbers.
The data of each of the model's chunks is a `ChunkMean`.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Annotated

from adpsgd_node.core.agreement.message import (
    FINAL_ROUND,
    MAX_CHILDREN,
    MAX_LISTED,
    MAX_SILENT,
    KeptModel,
    Place,
    Report,
)
from adpsgd_node.errors import WireError
from adpsgd_node.ids import NodeId, RunId, SchemaHash
from adpsgd_node.wire import limits
from adpsgd_node.wire.rule import (
    NAME,
    NODE,
    NOT_NEGATIVE,
    TOTAL,
    Rule,
    at_most,
    coder,
    form,
    in_this_protocol,
    many,
    one_of,
    sized,
)
from adpsgd_node.wire.v1 import agreement_pb2

MAX_REPORT_BYTES = 4096
"""Largest report, answer or request."""

_MEAN_HEADER = struct.Struct("<Iid8s")
MEAN_HEADER_BYTES = _MEAN_HEADER.size

_REPORT = form(
    Report,
    round=at_most(FINAL_ROUND),
    schema=sized(limits.SCHEMA_BYTES).or_empty(),
    patience_s=NOT_NEGATIVE,
    steps=TOTAL,
    silent=many(NODE, MAX_SILENT),
)
_PLACE = form(Place, children=many(NODE, MAX_CHILDREN), steps=TOTAL, saved_differently=NAME.or_empty())


@dataclass(frozen=True, slots=True)
class PassReport:
    run_id: RunId
    report: Annotated[Report, _REPORT.inlined()]


@dataclass(frozen=True, slots=True)
class PassAnswer:
    place: Annotated[Place | None, _PLACE] = None
    """None if the round has not begun yet."""


@dataclass(frozen=True, slots=True)
class AverageRequest:
    """The first frame that a node sends to its parent in the tree with this key."""

    run_id: RunId
    source: NodeId
    key: int


@dataclass(frozen=True, slots=True)
class ChunkMean:
    """One chunk of the mean of some nodes' models. `codecs/near.py` explains exponent, digest and payload."""

    nodes: int
    exponent: int
    radius: float
    """No published value of a node in the sender's subtree is farther from the decoded one; infinite: not known."""
    digest: bytes
    payload: bytes | memoryview


def encode_mean(mean: ChunkMean) -> bytes:
    return _MEAN_HEADER.pack(mean.nodes, mean.exponent, mean.radius, mean.digest) + mean.payload


def decode_mean(data: bytes | memoryview) -> ChunkMean:
    """Decode the data of a chunk, without a copy of the payload. Raises `WireError`."""
    if len(data) < MEAN_HEADER_BYTES:
        raise WireError(f"a chunk of an agreement has only {len(data)} bytes")
    nodes, exponent, radius, digest = _MEAN_HEADER.unpack_from(data)
    if not (nodes and radius >= 0):
        raise WireError(f"a chunk of an agreement is the mean of {nodes} nodes, with radius {radius}")
    return ChunkMean(nodes, exponent, radius, digest, memoryview(data)[MEAN_HEADER_BYTES:])


@dataclass(frozen=True, slots=True)
class KeptRequest:
    run_id: RunId
    source: NodeId
    schema: SchemaHash


@dataclass(frozen=True, slots=True)
class KeptAnswer:
    models: Annotated[tuple[KeptModel, ...], many(form(KeptModel, round=at_most(FINAL_ROUND), steps=TOTAL), MAX_LISTED)]


_REQUEST: Rule[AverageRequest] = one_of(
    "frame", "expected AverageRequest as the first frame", request=form(AverageRequest)
)

encode_report, decode_report = coder(agreement_pb2.PassReport, in_this_protocol(form(PassReport)), MAX_REPORT_BYTES)
encode_answer, decode_answer = coder(agreement_pb2.PassAnswer, form(PassAnswer), MAX_REPORT_BYTES)
encode_kept_request, decode_kept_request = coder(agreement_pb2.KeptRequest, form(KeptRequest), MAX_REPORT_BYTES)
encode_kept_answer, decode_kept_answer = coder(agreement_pb2.KeptAnswer, form(KeptAnswer), MAX_REPORT_BYTES)
encode_request, decode_request = coder(agreement_pb2.AverageFrame, _REQUEST, MAX_REPORT_BYTES)

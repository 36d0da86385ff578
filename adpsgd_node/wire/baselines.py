"""Encode and decode the messages that only the baseline algorithms need.

A-PSGD sends frames between a worker and a parameter server; `wire.chunk` handles their chunks.

If an algorithm needs a fixed number of nodes, they find each other by `WorldRequest`. As in torch.distributed, the
*world* is the set of nodes that take part.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from adpsgd_node.core.algorithms.baselines.a_psgd import MAX_SERVERS
from adpsgd_node.core.algorithms.baselines.world import MAX_WORLD
from adpsgd_node.core.exchange.frame import Chunk, CodecName, Decline
from adpsgd_node.core.membership.packet import Refusal
from adpsgd_node.errors import WireError
from adpsgd_node.ids import Address, NodeId, RunId, SchemaHash
from adpsgd_node.wire import check, limits
from adpsgd_node.wire.chunk import checked_chunk, encode_chunk, read_chunk
from adpsgd_node.wire.membership import REFUSAL
from adpsgd_node.wire.rule import (
    CHUNK_BYTES,
    CHUNK_COUNT,
    DETAIL,
    NODE,
    SHORT_TEXT,
    Rule,
    at_most,
    coder,
    expect,
    form,
    many,
    node,
    one_of,
)
from adpsgd_node.wire.v1 import model_pb2
from adpsgd_node.wire.v1 import server_pb2 as pb

MAX_COUNT = 1 << 62
"""Largest value of any counter of pushes."""

_COUNTER = at_most(MAX_COUNT)
_POSITIVE = expect(lambda number: number > 0, "a number above 0")
_NUMBER: Rule[int] = Rule(lambda number, path: _COUNTER.read(_POSITIVE.read(number, path), path))
_MOMENTUM = expect(lambda momentum: 0.0 <= momentum < 1.0, "a number of at least 0 and below 1")

NOWHERE = Address("")

MAX_WORLD_BYTES = 256 * 1024
"""Largest request or response; a response lists all nodes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateOpen:
    """Worker -> server, first: which model and run the worker trains."""

    protocol: int
    run_id: RunId
    schema: SchemaHash
    worker: Annotated[NodeId, node("worker")]
    server: Annotated[NodeId, node("server", "server_boot")]
    codec: CodecName
    chunk_bytes: Annotated[int, CHUNK_BYTES]
    chunk_count: Annotated[int, CHUNK_COUNT]
    servers: Annotated[tuple[str, ...], many(SHORT_TEXT, MAX_SERVERS, "servers")]
    """Names of all servers, in the order that decides which server holds which chunks."""


@dataclass(frozen=True, slots=True)
class UpdateAccept:
    """Server -> worker: pushes may follow."""

    version: Annotated[int, _COUNTER]
    """Number of pushes that the server has applied."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Push:
    """Worker -> server: the update of one step follows, in chunks."""

    number: Annotated[int, _NUMBER]
    """Grows within one boot of the worker; a push that is repeated keeps its number."""
    version: Annotated[int, _COUNTER]
    """The server's version that the worker pulled last."""
    chunks: Annotated[int, CHUNK_COUNT]
    """Number of chunks that follow."""
    momentum: Annotated[float, _MOMENTUM] = 0.0
    nesterov: bool = False


@dataclass(frozen=True, slots=True)
class Pulled:
    """Server -> worker, after all its chunks: the worker has the server's current parameters."""

    version: Annotated[int, _COUNTER]
    staleness: Annotated[int, _COUNTER]
    """Number of other workers' pushes that were applied since this worker's last pull."""


UpdateFrame = UpdateOpen | UpdateAccept | Decline | Chunk | Push | Pulled

_FRAME: Rule[UpdateFrame] = one_of(
    "frame",
    "an UpdateFrame is empty or of unknown type",
    open=form(UpdateOpen),
    accept=form(UpdateAccept),
    decline=form(Decline, detail=DETAIL),
    chunk=Rule(lambda chunk, _path: checked_chunk(chunk.index, 0, memoryview(chunk.data), chunk.scale)),
    push=form(Push),
    pulled=form(Pulled),
)
_encode, _parse = coder(pb.UpdateFrame, _FRAME, limits.MAX_MESSAGE_BYTES)


def encode_update(frame: UpdateFrame) -> bytes:
    return encode_chunk(frame.index, 0, frame.data).message if isinstance(frame, Chunk) else _encode(frame)


def decode_update(message: bytes) -> UpdateFrame:
    """Decode one frame; a chunk's data may be a view into `message`. Raises `WireError`, and nothing else."""
    check.at_most(len(message), limits.MAX_MESSAGE_BYTES, "length of an update frame")
    return read_chunk(message) or _parse(message)


@dataclass(frozen=True, slots=True, kw_only=True)
class WorldRequest:
    """Asks which nodes take part, and announces that the caller wants to."""

    protocol: int
    run_id: RunId
    source: NodeId
    size: Annotated[int, at_most(MAX_WORLD)]
    """Number of nodes, from the caller's `--world-size`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorldResponse:
    source: NodeId
    size: Annotated[int, at_most(MAX_WORLD)]
    """Number of nodes, from the answering node's `--world-size`; 0: its algorithm needs no fixed number."""
    members: Annotated[tuple[NodeId, ...], many(NODE, MAX_WORLD)] = ()
    """All nodes by rank; empty while the ranks are undecided, or unknown to the answering node."""
    rendezvous: Annotated[Address, Rule(check.address).or_empty()] = NOWHERE
    """`host:port` where the trainer of rank 0 listens; given if, and only if, `members` is."""
    refusal: Annotated[Refusal | None, REFUSAL] = None


def _consistent(response: WorldResponse) -> WorldResponse:
    if len({member.name for member in response.members}) != len(response.members):
        raise WireError("the list of nodes has the same name twice")
    if bool(response.members) != bool(response.rendezvous):
        raise WireError("the list of nodes (members) and the address of rank 0 (rendezvous) must be given together")
    return response


encode_world_request, decode_world_request = coder(model_pb2.WorldRequest, form(WorldRequest), MAX_WORLD_BYTES)
encode_world_response, decode_world_response = coder(
    model_pb2.WorldResponse, form(WorldResponse).after_read(_consistent), MAX_WORLD_BYTES
)

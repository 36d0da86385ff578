"""Encode and decode the messages with which a joining node gets the run's model.

The node first asks for *offers*, to find the peers that have the run's parameters. It then *fetches* ranges of the
model's chunks from these peers.

Chunks are encoded by hand, like those of an exchange (`wire.chunk`): protobuf would copy their data twice.

    message      = 0x1a length(chunk) chunk
    chunk        = [0x08 index] 0x15 crc32 0x1a length(data) data
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Annotated

from adpsgd_node.core.age import MAX_PASSED_ON, Staleness, StalePeers
from adpsgd_node.core.algorithms.baselines.a_psgd import MAX_SERVERS
from adpsgd_node.core.algorithms.terms import TrainingTerms
from adpsgd_node.core.assignment.data_sums import FIELDS, MAX_NUMBERS, NO_SUMS, DataSums
from adpsgd_node.core.joining.setup import NO_SETUP, Setup
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.membership.packet import Refusal, RefusalReason
from adpsgd_node.core.run.best import Best, Handover
from adpsgd_node.core.run.run_state import NOTHING_KNOWN, RunState
from adpsgd_node.core.tensor import DIGEST_BYTES, MAX_SAMPLE_BYTES, SampleKind, TensorSample, TensorSpec
from adpsgd_node.errors import WireError
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId, SchemaHash
from adpsgd_node.wire import check, limits
from adpsgd_node.wire.chunk import DATA_ALIGNMENT, MAX_LENGTH_BYTES, encode_varint, read_varint
from adpsgd_node.wire.membership import BEST, COMPARED, REFUSAL, RUN
from adpsgd_node.wire.rule import (
    AS_IS,
    CHUNK_BYTES,
    CHUNK_COUNT,
    DETAIL,
    NODE,
    SHORT_TEXT,
    TOTAL,
    Rule,
    at_most,
    blob,
    coder,
    enum_member,
    form,
    many,
    one_of,
    sized,
    unsent,
)
from adpsgd_node.wire.v1 import model_pb2

MAX_LISTED_TENSORS = 10_000
"""Most tensors that an offer lists; the caller needs them to name the first difference."""

TENSOR = form(TensorSpec, shape=many(AS_IS))
DATA_SUMS = form(DataSums, values=many(AS_IS, MAX_NUMBERS), augmented=at_most((1 << FIELDS) - 1))
_DIGEST = sized(DIGEST_BYTES)
_LINE = Rule(check.line)
_TERMS = form(TrainingTerms, _LINE, servers=many(_LINE, MAX_SERVERS))

_TENSORS = many(TENSOR, MAX_LISTED_TENSORS).before_write(lambda tensors: tensors[:MAX_LISTED_TENSORS])
_PHASE = enum_member(Phase)

_CHUNK_TAG = 0x1A
_INDEX_TAG = 0x08
_CRC32_TAG = 0x15
_DATA_TAG = 0x1A
_CRC32 = struct.Struct("<I")

_RETRY_AFTER = at_most(limits.MAX_RETRY_AFTER_MS).before_write(lambda wait_ms: min(wait_ms, limits.MAX_RETRY_AFTER_MS))
_STALENESS = form(Staleness)
_STALE_PEER: Rule[tuple[NodeId, Staleness, bool]] = Rule(
    lambda peer, path: (NODE.read(peer, path), _STALENESS.read(peer, path), peer.away),
    lambda peer: {**NODE.write(peer[0]), **_STALENESS.write(peer[1]), "away": peer[2]},
)


def digests(most: int) -> Rule[Mapping[str, bytes]]:
    """Return the rule of at most so many digests by tensor name, as a list of `TensorDigest`."""

    def read(messages: Sequence[model_pb2.TensorDigest], path: str) -> dict[str, bytes]:
        check.at_most(len(messages), most, f"number of {path}")
        return {
            check.short_text(one.name, f"{path}.name"): _DIGEST.read(one.digest, f"digest of {one.name}")
            for one in messages
        }

    return Rule(read, lambda found: [{"name": name, "digest": digest} for name, digest in found.items()])


def _check_values(sample: TensorSample) -> TensorSample:
    check.at_most(len(sample.values), MAX_SAMPLE_BYTES, "bytes of a sample")
    if sample.kind is not SampleKind.CODES and len(sample.values) % 4:
        raise WireError(f"a sample of {len(sample.values)} bytes is not float32")
    return sample


_SHAPE = many(AS_IS, limits.MAX_DIMENSIONS)
_SAMPLE = form(TensorSample, dtype=_LINE, shape=_SHAPE, values=AS_IS).after_read(_check_values)
SAMPLES = many(_SAMPLE, MAX_LISTED_TENSORS).before_write(lambda samples: samples[:MAX_LISTED_TENSORS])
_SENT_TENSORS = many(form(TensorSpec, dtype=_LINE, shape=_SHAPE), MAX_LISTED_TENSORS)


_DIGESTS = digests(MAX_LISTED_TENSORS).before_write(lambda found: dict(islice(found.items(), MAX_LISTED_TENSORS)))


@dataclass(frozen=True, slots=True, kw_only=True)
class OfferRequest:
    """Asks a live peer whether it has a model, and which one."""

    protocol: int
    run_id: RunId
    schema: SchemaHash
    source: NodeId
    terms: Annotated[TrainingTerms, _TERMS]
    compared: Annotated[bytes, COMPARED] = b""
    """Digest of the caller's tensors that are not exchanged but must be equal on all nodes; empty: not given."""
    at_end: bool = False
    """Whether `compared` describes the model after the last step; otherwise the model with which the script began."""
    wants_samples: bool = False
    """Whether to send samples of the tensors, too, if the digests differ."""
    hand_over: Annotated[Best | None, BEST] = None
    """The evaluation whose model the peer is to fetch and keep, as the caller leaves the run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OfferResponse:
    """A peer's answer: whether it has the run's model or a checkpoint, or why it refuses the caller."""

    source: NodeId
    phase: Annotated[Phase, unsent()]
    """In the message, it is a part of `source`."""
    has_model: bool
    step: int = 0
    refusal: Annotated[Refusal | None, REFUSAL] = None
    tensors: Annotated[tuple[TensorSpec, ...], _TENSORS] = ()
    """The answering node's tensors, if its schema differs from the caller's."""
    has_checkpoint: bool = False
    """The answering node has no live model, but a checkpoint from which it could resume."""
    checkpoint_steps: Annotated[int, TOTAL] = 0
    checkpoint_samples: Annotated[int, TOTAL] = 0
    """Steps and samples of the whole run at that checkpoint."""
    run: Annotated[RunState, RUN] = NOTHING_KNOWN
    compared: Annotated[bytes, COMPARED] = b""
    """As in the request, but of the answering node; empty: not given, or it has no model."""
    compared_tensors: Annotated[Mapping[str, bytes], _DIGESTS] = field(default_factory=dict)
    """Digest of each compared tensor by name, if the two nodes differ."""
    trained_samples: Annotated[int, TOTAL] = 0
    """Samples of the run that its live model has seen, as far as the answering node knows."""
    samples: Annotated[tuple[TensorSample, ...], SAMPLES] = ()
    """Values of the tensors in `compared_tensors`, if the caller wants them."""
    handover: Annotated[Handover, enum_member(Handover)] = Handover.UNKNOWN
    """The answer to `hand_over`."""
    data_sums: Annotated[DataSums, DATA_SUMS] = NO_SUMS
    """Describes the run's training data, if the answering node has the model."""
    setup: Annotated[Setup, form(Setup, DETAIL)] = NO_SETUP
    """The settings with which the answering node makes a later training of its script."""
    without_seeds: bool = False
    """Whether the answering node was started without seeds. Its script then defines the experiment."""


_REQUEST = form(OfferRequest)
_RESPONSE = form(OfferResponse)


def _read_request(message: model_pb2.OfferRequest, path: str) -> OfferRequest:
    """Read a request; of another protocol only the frozen fields, as a returning node sends it before it joins."""
    if message.protocol == PROTOCOL_VERSION:
        return _REQUEST.read(message, path)
    source = NODE.read(message.source, "source")
    return OfferRequest(
        protocol=message.protocol, run_id=RunId(""), schema=SchemaHash(b""), source=source, terms=TrainingTerms("")
    )


encode_offer_request, decode_offer_request = coder(
    model_pb2.OfferRequest, Rule(_read_request, _REQUEST.write), limits.MAX_MESSAGE_BYTES
)


def encode_offer_response(response: OfferResponse) -> bytes:
    fields = _RESPONSE.write(response)
    fields["source"]["phase"] = _PHASE.write(response.phase)
    return model_pb2.OfferResponse(**fields).SerializeToString()


def decode_offer_response(data: bytes) -> OfferResponse:
    """Decode an `OfferResponse`; of another protocol only who refuses, and why. Raises `WireError`."""
    message = check.parsed(model_pb2.OfferResponse, data, limits.MAX_MESSAGE_BYTES)
    if message.refusal.reason == RefusalReason.PROTOCOL.value:
        source, refusal = NODE.read(message.source, "source"), REFUSAL.read(message.refusal, "refusal")
        return OfferResponse(source=source, phase=Phase.JOINING, has_model=False, refusal=refusal)
    return replace(_RESPONSE.read(message, ""), phase=_PHASE.read(message.source.phase, "source.phase"))


@dataclass(frozen=True, slots=True)
class FetchRequest:
    """Asks for a range of chunks. This is the first and only frame that the caller sends on a stream."""

    protocol: int
    run_id: RunId
    schema: SchemaHash
    first_chunk: int = 0
    chunk_count: int = 0
    """0: all from `first_chunk` on."""
    tensors: Annotated[tuple[str, ...], many(SHORT_TEXT, MAX_LISTED_TENSORS)] = ()
    """Send these tensors, which are not exchanged, instead of chunks: their bytes in order, in parts of equal size."""
    best: int = 0
    """Send the model file of the evaluation with this key, instead of chunks or tensors; 0: no such file."""
    first_part: Annotated[int, CHUNK_COUNT] = 0
    """With `tensors` or `best`: the caller has the parts before this one."""
    moments: bool = False
    """Send the file with the second moments of the script's optimizers, instead of anything else."""
    kept: int = 0
    """Send the file with the model of this round that the script has kept, instead of chunks; 0: no such file."""
    digests: Annotated[bytes, blob(8 * limits.MAX_CHUNK_COUNT)] = b""
    """The `digest_of` the caller's own values of each chunk in the range. An equal chunk is sent without data."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FetchHeader:
    refusal: Annotated[Refusal | None, REFUSAL] = None
    chunk_count: Annotated[int, CHUNK_COUNT] = 0
    """Number of chunks in the whole model."""
    chunk_bytes: Annotated[int, CHUNK_BYTES] = 0
    step: int = 0
    retry_after_ms: Annotated[int, _RETRY_AFTER] = 0
    """Milliseconds after which to ask again, if a refusal is temporary; 0: it is final."""
    stale: Annotated[StalePeers, many(_STALE_PEER, MAX_PASSED_ON)] = ()
    """The peers that the donor finds away or stale."""
    first_part: Annotated[int, CHUNK_COUNT] = 0
    """The first part of a file that follows."""
    tensors: Annotated[tuple[TensorSpec, ...], _SENT_TENSORS] = ()
    """The dtypes and shapes of the tensors that were requested by name."""


@dataclass(frozen=True, slots=True)
class FetchChunk:
    index: int
    crc32: int
    data: bytes | memoryview
    """Little-endian fp32; when decoded, a view into the message."""


@dataclass(frozen=True, slots=True)
class FetchTrailer:
    crc32: int
    """CRC-32 of the `crc32` fields of the range's chunks, in order, each as 4 bytes little-endian."""


FetchFrame = FetchRequest | FetchHeader | FetchChunk | FetchTrailer


def encode_fetch(frame: FetchFrame) -> bytes:
    return encode_fetch_chunk(frame.index, frame.crc32, frame.data) if isinstance(frame, FetchChunk) else _encode(frame)


def encode_fetch_chunk(index: int, crc32: int, data: bytes | memoryview) -> bytes:
    """Build the message of one chunk around `data`, copying it once."""
    source = memoryview(data)
    assert source.nbytes <= limits.MAX_FETCH_CHUNK_BYTES, f"chunk {index} has {source.nbytes} bytes"
    crc32_field = bytes((_CRC32_TAG,)) + _CRC32.pack(crc32)
    data_header = bytes((_DATA_TAG,)) + encode_varint(source.nbytes)
    index_length = 1
    while True:
        index_field = bytes((_INDEX_TAG,)) + encode_varint(index, index_length)
        fields = index_field + crc32_field + data_header
        header = bytes((_CHUNK_TAG,)) + encode_varint(len(fields) + source.nbytes) + fields
        if len(header) % DATA_ALIGNMENT == 0:
            return b"".join((header, source))
        index_length = len(index_field)  # one byte more than its varint had


def decode_fetch(data: bytes) -> FetchFrame:
    """Decode one frame; a chunk's data may be a view into `data`. Raises `WireError`."""
    check.at_most(len(data), limits.MAX_MESSAGE_BYTES, "length of FetchFrame")
    return _read_chunk(data) or _parse_fetch(data)


def _read_chunk(message: bytes) -> FetchChunk | None:
    """Decode a chunk with its fields in the order that `encode_fetch_chunk` writes. Returns None for all else."""
    if not message or message[0] != _CHUNK_TAG:
        return None
    index = 0
    try:
        length, at = read_varint(message, 1, MAX_LENGTH_BYTES)
        if at + length != len(message):
            return None
        if message[at] == _INDEX_TAG:
            index, at = read_varint(message, at + 1)
        if message[at] != _CRC32_TAG or message[at + 5] != _DATA_TAG:
            return None
        (crc32,) = _CRC32.unpack_from(message, at + 1)
        length, at = read_varint(message, at + 6, MAX_LENGTH_BYTES)
    except (IndexError, struct.error, WireError):  # another order of fields: protobuf parses it
        return None
    return _chunk(index, crc32, memoryview(message)[at:]) if at + length == len(message) else None


def _chunk(index: int, crc32: int, data: memoryview) -> FetchChunk:
    check.at_most(index, limits.MAX_CHUNK_COUNT - 1, "chunk index")
    check.at_most(data.nbytes, limits.MAX_FETCH_CHUNK_BYTES, "length of a chunk")
    return FetchChunk(index, crc32, data)


def _in_range(request: FetchRequest) -> FetchRequest:
    check.at_most(request.first_chunk + request.chunk_count, limits.MAX_CHUNK_COUNT, "end of the range of chunks")
    return request


_FRAME: Rule[FetchFrame] = one_of(
    "frame",
    "a FetchFrame is empty or of unknown type",
    request=form(FetchRequest).after_read(_in_range),
    header=form(FetchHeader),
    chunk=Rule(lambda chunk, _path: _chunk(chunk.index, chunk.crc32, memoryview(chunk.data))),
    trailer=form(FetchTrailer),
)
_encode, _parse_fetch = coder(model_pb2.FetchFrame, _FRAME, limits.MAX_MESSAGE_BYTES)

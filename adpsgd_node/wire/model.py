"""Encode and decode offers, with which a joining node finds the peers that have the run's parameters."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Annotated, Any

from adpsgd_node.core.algorithms.a_psgd import MAX_SERVERS
from adpsgd_node.core.algorithms.terms import TrainingTerms
from adpsgd_node.core.frozen_digests import DIGEST_BYTES
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.membership.packet import Refusal
from adpsgd_node.core.run_state import NOTHING_KNOWN, RunState
from adpsgd_node.core.tensor import TensorSpec
from adpsgd_node.ids import NodeId, RunId, SchemaHash
from adpsgd_node.wire import check, limits
from adpsgd_node.wire.membership import COMPARED, REFUSAL
from adpsgd_node.wire.rule import AS_IS, DETAIL, TOTAL, Rule, coder, enum_member, form, many, sized, unsent
from adpsgd_node.wire.run import RUN
from adpsgd_node.wire.v1 import model_pb2

MAX_LISTED_TENSORS = 10_000
"""Most tensors that an offer lists; the caller needs them to name the first difference."""

TENSOR = form(TensorSpec, shape=many(AS_IS))
_DIGEST = sized(DIGEST_BYTES)
_LINE = Rule(check.line)
_TERMS = form(TrainingTerms, _LINE, servers=many(_LINE, MAX_SERVERS))


def digests(most: int) -> Rule[Mapping[str, bytes]]:
    """Return the rule of at most so many digests by tensor name, as a list of `TensorDigest`."""

    def read(messages: Sequence[model_pb2.TensorDigest], path: str) -> dict[str, bytes]:
        check.at_most(len(messages), most, f"number of {path}")
        return {
            check.short_text(one.name, f"{path}.name"): _DIGEST.read(one.digest, f"digest of {one.name}")
            for one in messages
        }

    return Rule(read, lambda found: [{"name": name, "digest": digest} for name, digest in found.items()])


def _read_terms(message: model_pb2.OfferRequest, _path: str) -> TrainingTerms:
    """Return the caller's training options, which all nodes of a run must share."""
    if not message.HasField("terms"):  # version 0.1.0 sends them as text
        return TrainingTerms.parse(check.line(message.algorithm, "algorithm"))
    return _TERMS.read(message.terms, "terms")


def _write_terms(terms: TrainingTerms) -> dict[str, Any]:
    return {"terms": _TERMS.write(terms), "algorithm": DETAIL.write(str(terms))}


_TENSORS = many(TENSOR, MAX_LISTED_TENSORS).before_write(lambda tensors: tensors[:MAX_LISTED_TENSORS])
_DIGESTS = digests(MAX_LISTED_TENSORS).before_write(lambda found: dict(islice(found.items(), MAX_LISTED_TENSORS)))
_PHASE = enum_member(Phase)


@dataclass(frozen=True, slots=True, kw_only=True)
class OfferRequest:
    """Asks a live peer whether it has a model, and which one."""

    protocol: int
    run_id: RunId
    schema: SchemaHash
    source: NodeId
    terms: Annotated[TrainingTerms, Rule(_read_terms, _write_terms, inline=True)]
    compared: Annotated[bytes, COMPARED] = b""
    """Digest of the caller's tensors that are not exchanged but must be equal on all nodes; empty: not given."""
    at_end: bool = False
    """Whether `compared` describes the model after the last step; otherwise the model with which the script began."""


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


encode_offer_request, decode_offer_request = coder(model_pb2.OfferRequest, form(OfferRequest), limits.MAX_MESSAGE_BYTES)
_RESPONSE = form(OfferResponse)


def encode_offer_response(response: OfferResponse) -> bytes:
    fields = _RESPONSE.write(response)
    fields["source"]["phase"] = _PHASE.write(response.phase)
    return model_pb2.OfferResponse(**fields).SerializeToString()


def decode_offer_response(data: bytes) -> OfferResponse:
    """Decode an `OfferResponse`. Raises `WireError`."""
    message = check.parsed(model_pb2.OfferResponse, data, limits.MAX_MESSAGE_BYTES)
    return replace(_RESPONSE.read(message, ""), phase=_PHASE.read(message.source.phase, "source.phase"))

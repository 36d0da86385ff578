"""Offers survive the wire; what exceeds a limit does not pass."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from adpsgd_node.core.algorithms.terms import TrainingTerms
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.membership.packet import Refusal, RefusalReason
from adpsgd_node.core.tensor import COMPARED_BYTES, DIGEST_BYTES, Segment, TensorSpec
from adpsgd_node.errors import OversizeError, WireError
from adpsgd_node.ids import NodeId, RunId, SchemaHash
from adpsgd_node.wire import limits
from adpsgd_node.wire.model import (
    MAX_LISTED_TENSORS,
    OfferRequest,
    OfferResponse,
    decode_offer_request,
    decode_offer_response,
    encode_offer_request,
    encode_offer_response,
)
from adpsgd_node.wire.v1 import model_pb2 as pb

TERMS = TrainingTerms("a-psgd", ("n1", "n0"))
SCHEMA = SchemaHash(b"s" * limits.SCHEMA_BYTES)
MOST = 2**64 - 1

refusals = st.builds(Refusal, st.sampled_from(RefusalReason), st.text(max_size=50))
totals = st.integers(0, limits.MAX_TOTAL)
offers = st.builds(
    OfferResponse,
    source=st.just(NodeId("n1", 7)),
    phase=st.sampled_from(Phase),
    has_model=st.booleans(),
    step=st.integers(0, MOST),
    refusal=st.none() | refusals,
    tensors=st.just(()) | st.just((TensorSpec("w", (2, 3), "float32", Segment.PARAMETERS),)),
    has_checkpoint=st.booleans(),
    checkpoint_steps=totals,
    checkpoint_samples=totals,
    compared=st.sampled_from([b"", b"c" * COMPARED_BYTES]),
    compared_tensors=st.dictionaries(st.text(max_size=50), st.just(b"d" * DIGEST_BYTES), max_size=3),
)


@given(offers)
def test_every_offer_survives_the_wire(offer: OfferResponse) -> None:
    assert decode_offer_response(encode_offer_response(offer)) == offer


def test_the_question_for_an_offer_survives_the_wire() -> None:
    request = OfferRequest(protocol=1, run_id=RunId("run"), schema=SCHEMA, source=NodeId("n1", 3), terms=TERMS)
    assert decode_offer_request(encode_offer_request(request)) == request
    at_end = replace(request, compared=b"c" * COMPARED_BYTES, at_end=True)
    assert decode_offer_request(encode_offer_request(at_end)) == at_end


@pytest.mark.parametrize("terms", [TERMS, TrainingTerms("ad-psgd"), TrainingTerms("ad-psgd --acceleration")], ids=str)
def test_a_peer_of_version_0_1_0_says_the_terms_as_options(terms: TrainingTerms) -> None:
    request = OfferRequest(protocol=1, run_id=RunId("run"), schema=SCHEMA, source=NodeId("n1", 3), terms=terms)
    message = pb.OfferRequest.FromString(encode_offer_request(request))
    message.ClearField("terms")
    assert message.algorithm.startswith("--algorithm a")
    assert decode_offer_request(message.SerializeToString()) == request


def test_only_as_many_compared_tensors_are_sent_as_are_read() -> None:
    tensors = {str(number): b"d" * DIGEST_BYTES for number in range(MAX_LISTED_TENSORS + 1)}
    offer = OfferResponse(source=NodeId("n1", 7), phase=Phase.TRAINING, has_model=True, compared_tensors=tensors)
    assert len(decode_offer_response(encode_offer_response(offer)).compared_tensors) == MAX_LISTED_TENSORS


@pytest.mark.parametrize(
    "fields", [{"compared": b"short"}, {"compared_tensors": [pb.TensorDigest(name="w", digest=b"short")]}]
)
def test_a_digest_of_another_length_is_refused(fields: dict[str, Any]) -> None:
    offer = pb.OfferResponse(**fields)
    offer.source.name, offer.source.phase = "n1", 1  # type: ignore[assignment]
    with pytest.raises(WireError, match=r"expected \d+ bytes"):
        decode_offer_response(offer.SerializeToString())


def test_a_checkpoint_further_than_any_run_can_be_is_refused() -> None:
    offer = pb.OfferResponse(checkpoint_steps=limits.MAX_TOTAL + 1)
    offer.source.name, offer.source.phase = "n1", 1  # type: ignore[assignment]
    with pytest.raises(OversizeError, match="checkpoint_steps"):
        decode_offer_response(offer.SerializeToString())

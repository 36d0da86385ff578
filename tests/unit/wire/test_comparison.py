from __future__ import annotations

import numpy as np
import pytest

from adpsgd_node.errors import WireError
from adpsgd_node.ids import NodeId, RunId, SchemaHash
from adpsgd_node.kernels.sketch import MAX_VALUES
from adpsgd_node.wire.framing import (
    Compare,
    Compared,
    decode_compare,
    decode_compared,
    encode_compare,
    encode_compared,
)
from adpsgd_node.wire.v1 import exchange_pb2 as pb

REQUEST = Compare(
    RunId("march"), NodeId("a", 1), NodeId("b", 2), SchemaHash(b"s" * 32), b"o" * 8, np.arange(5, dtype=np.float32)
)


def test_a_comparison_comes_back_as_it_was() -> None:
    decoded = decode_compare(encode_compare(REQUEST))
    assert decoded.sketch.tolist() == REQUEST.sketch.tolist()
    assert (decoded.run_id, decoded.initiator, decoded.responder) == ("march", NodeId("a", 1), NodeId("b", 2))
    assert (decoded.schema, decoded.own) == (REQUEST.schema, REQUEST.own)
    answer = decode_compared(encode_compared(Compared(REQUEST.sketch, 3)))
    assert (answer.sketch.tolist(), answer.stage) == (REQUEST.sketch.tolist(), 3)
    assert encode_compared(Compared()) == b""
    assert decode_compared(b"").sketch.size == 0


@pytest.mark.parametrize(
    ("change", "offender"),
    [
        ({"initiator": ""}, "initiator"),
        ({"own": b"short"}, "own"),
        ({"sketch": b"123"}, "sketch"),
        ({"schema": b"123"}, "schema"),
    ],
)
def test_a_bad_field_is_named(change: dict[str, object], offender: str) -> None:
    message = pb.CompareRequest.FromString(encode_compare(REQUEST))
    for name, value in change.items():
        setattr(message, name, value)
    with pytest.raises(WireError, match=offender):
        decode_compare(message.SerializeToString())


def test_a_sketch_larger_than_that_of_the_largest_model_is_refused() -> None:
    with pytest.raises(WireError):
        decode_compared(encode_compared(Compared(np.zeros(2 * MAX_VALUES, np.float32))))

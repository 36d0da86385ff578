"""What every codec does, whichever it is."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import pytest

from adpsgd_node.codecs import Codec, codec_named
from adpsgd_node.core.exchange.frame import CodecName
from adpsgd_node.errors import WireError
from adpsgd_node.wire.chunk import Buffer, encode_chunk
from adpsgd_node.wire.framing import decode_frame

BF16_RELATIVE_STEP = 2.0**-8
"""Half a unit in the last place of 8 significant bits, relative to the value."""


@pytest.fixture(params=list(CodecName), ids=lambda name: name.name.lower())
def codec(request: pytest.FixtureRequest) -> Codec:
    return codec_named(request.param)


def values(elements: int) -> npt.NDArray[np.float32]:
    return np.random.default_rng(1).standard_normal(elements).astype(np.float32)


def carried(payload: Buffer) -> bytes | memoryview:
    """Send `payload` in a chunk's frame and return what arrives."""
    frame = decode_frame(encode_chunk(3, 1, payload).message)
    return frame.data  # type: ignore[union-attr]


@pytest.mark.parametrize("elements", [1, 2, 3, 17, 4096])
def test_values_come_back_within_the_codec_precision(codec: Codec, elements: int) -> None:
    assert codec_named(codec.name) is codec
    sent = values(elements)
    data = carried(codec.encode(sent))
    assert np.array_equal(sent, values(elements)), "encoding leaves the values alone"
    assert memoryview(data).nbytes == codec.encoded_bytes(elements)
    came = codec.decode(data, elements)
    assert came.dtype == np.float32
    np.testing.assert_allclose(came, sent, rtol=BF16_RELATIVE_STEP, atol=0.0)
    assert (came.tobytes() == sent.tobytes()) == codec.lossless
    assert np.array_equal(codec.decode(data, elements, np.full(elements, np.nan, np.float32)), came)
    assert np.array_equal(codec.decode(carried(codec.encode(came.copy())), elements), came), "nothing is lost twice"


@pytest.mark.parametrize("special", [np.nan, np.inf, -np.inf])
def test_non_finite_values_stay_visible(codec: Codec, special: float) -> None:
    sent = np.array([1.0, special, -2.0], np.float32)
    came = codec.decode(carried(codec.encode(sent)), 3)
    np.testing.assert_array_equal(np.isfinite(came), [True, False, True])


@pytest.mark.parametrize("surplus", [-4, -1, 1, 4])
def test_wrong_length_names_what_was_expected_and_what_came(codec: Codec, surplus: int) -> None:
    expected = codec.encoded_bytes(10)
    with pytest.raises(WireError, match=f"expected {expected} bytes, got {expected + surplus}"):
        codec.decode(bytes(expected + surplus), 10)

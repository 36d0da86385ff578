"""A clipped exchange moves both sides by exact opposites, never beyond its bound, and its undo is exact."""

from __future__ import annotations

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from adpsgd_node.codecs import codec_named
from adpsgd_node.core.exchange.chunk_check import Norms, respects_bound, scale_for
from adpsgd_node.core.exchange.frame import Chunk, CodecName
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.exchange.chunk_averager import Averaged, ChunkAverager
from adpsgd_node.model_buffer import Layout, SharedModelBuffer
from adpsgd_node.wire.chunk import encode_chunk
from adpsgd_node.wire.framing import decode_frame

ELEMENTS = 257
LAYOUT = Layout.build([TensorSpec("w", (ELEMENTS,), "float32", Segment.PARAMETERS)], 4096)


def _side(values: NDArray[np.float64]) -> tuple[SharedModelBuffer, ChunkAverager]:
    model_buffer = SharedModelBuffer.create(LAYOUT)
    model_buffer.live[: len(values)] = values.astype(np.float32)
    return model_buffer, ChunkAverager(model_buffer)


@settings(max_examples=200, deadline=None)
@given(
    seed=st.integers(0, 2**32),
    codec_name=st.sampled_from(CodecName),
    bound=st.sampled_from([0.0, 1e-3, 0.1, 0.5, 1.0]),
    mine_size=st.sampled_from([0.0, 1e-12, 1e-3, 1.0, 1e6]),
    theirs_size=st.sampled_from([0.0, 1e-12, 1e-3, 1.0, 1e6]),
    apart=st.sampled_from([0.0, 1e-3, 1.0]),
)
def test_both_sides_move_by_exact_opposites_within_the_bound_and_back_to_the_bit(
    seed: int, codec_name: CodecName, bound: float, mine_size: float, theirs_size: float, apart: float
) -> None:
    rng, codec = np.random.default_rng(seed), codec_named(codec_name)
    base = rng.standard_normal(ELEMENTS)
    other = base + apart * rng.standard_normal(ELEMENTS)
    mine, one = _side(mine_size * base)
    theirs, two = _side(theirs_size * other)
    sent = encode_chunk(0, 0, codec.encode(one.view(0))).data
    back = encode_chunk(0, 0, codec.encode(two.view(0))).data

    responded = two.apply(codec, 0, sent, back, lambda norms: scale_for(bound, norms))
    assert isinstance(responded, Averaged)
    answer = decode_frame(encode_chunk(0, 0, back, responded.scale).message)
    assert isinstance(answer, Chunk)
    scale, data = answer.scale, memoryview(answer.data)

    def use_scale(norms: Norms) -> float:
        assert respects_bound(scale, bound, norms)
        return scale

    initiated = one.apply(codec, 0, data, sent, use_scale)
    assert isinstance(initiated, Averaged)

    assert np.array_equal(mine.received, -theirs.received)
    if bound:
        sides = [np.linalg.norm(codec.decode(side, LAYOUT.elements).astype(np.float64)) for side in (sent, back)]
        moved = np.linalg.norm(theirs.received.astype(np.float64))
        assert moved <= 1.0001 * bound * min(sides) / 2 + 1e-24 * max(sides)
    one.revert(codec, 0, data, sent, initiated.scale)
    two.revert(codec, 0, sent, back, responded.scale)
    assert not mine.received.any()
    assert not theirs.received.any()
    mine.close()
    theirs.close()

from __future__ import annotations

import pytest

from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.errors import ModelBufferError
from adpsgd_node.model_buffer.layout import MAX_TENSOR_NAME_LENGTH, Layout, describe_difference


def parameter(name: str, *shape: int, dtype: str = "float32") -> TensorSpec:
    return TensorSpec(name, shape, dtype, Segment.PARAMETERS)


def buffer(name: str, *shape: int) -> TensorSpec:
    return TensorSpec(name, shape, "float32", Segment.BUFFERS)


def test_parameters_come_before_buffers_in_their_own_order() -> None:
    layout = Layout.build([buffer("mean", 3), parameter("w", 5, 5), buffer("var", 3), parameter("b", 5)], 64)
    assert [placement.spec.name for placement in layout.placements] == ["w", "b", "mean", "var"]
    assert [placement.start for placement in layout.placements] == [0, 32, 48, 64]
    assert layout.parameters_end == 48
    assert layout.elements == 80


def test_chunks_tile_the_vector_and_never_cross_the_segment_boundary() -> None:
    layout = Layout.build([parameter("w", 100), buffer("mean", 70)], 128)
    assert layout.chunks[0][0] == 0
    assert layout.chunks[-1][1] == layout.elements
    for (_, stop), (start, _) in zip(layout.chunks, layout.chunks[1:], strict=False):
        assert stop == start
    assert any(stop == layout.parameters_end for _, stop in layout.chunks)
    assert all(stop - start <= 32 for start, stop in layout.chunks)
    segments = [layout.segment(chunk) for chunk in range(len(layout.chunks))]
    assert segments == [Segment.PARAMETERS] * 4 + [Segment.BUFFERS] * 3


@pytest.mark.parametrize(
    "changed",
    [parameter("v", 2, 3), parameter("w", 3, 2), parameter("w", 2, 3, dtype="bfloat16"), buffer("w", 2, 3)],
)
def test_schema_changes_with_name_shape_dtype_and_segment(changed: TensorSpec) -> None:
    anchor = parameter("anchor", 1)
    schema = Layout.build([anchor, parameter("w", 2, 3)], 64).schema
    assert Layout.build([anchor, changed], 64).schema != schema
    assert Layout.build([anchor, parameter("w", 2, 3)], 128).schema == schema, "but not with the chunk size"


def test_difference_names_the_first_tensor_that_differs() -> None:
    ours = [parameter("a", 1), parameter("w", 2, 3)]
    assert "w float32[2, 3] in this script and w float32[3, 2] in the run" in describe_difference(
        ours, [parameter("a", 1), parameter("w", 3, 2)]
    )
    assert "w float32[2, 3] is only in this script" in describe_difference(ours, ours[:1])
    assert "w float32[2, 3] is only in the run" in describe_difference(ours[:1], ours)
    difference = describe_difference([parameter("w", 2)], [buffer("w", 2)])
    assert "parameters in this script, buffers in the run" in difference
    assert "the same tensors, but in another order" in describe_difference(ours, ours[::-1])
    assert describe_difference(ours, ours) == "the models are the same"


@pytest.mark.parametrize("chunk_bytes", [0, 63, 100, -64, 1 << 25])
def test_a_chunk_size_that_does_not_fit_is_refused(chunk_bytes: int) -> None:
    with pytest.raises(ModelBufferError, match="chunk size"):
        Layout.build([parameter("w", 2)], chunk_bytes)


@pytest.mark.parametrize(
    ("specs", "named"),
    [
        ([parameter("w", 2), buffer("w", 2)], "named 'w'"),
        *(([parameter(name, 2)], "tensor name") for name in ("", "a\0b", "x" * (MAX_TENSOR_NAME_LENGTH + 1))),
        ([], "no trainable floating-point parameter"),
        ([parameter("huge", 1 << 20, 1 << 20)], "elements"),
    ],
)
def test_a_model_that_does_not_fit_is_refused(specs: list[TensorSpec], named: str) -> None:
    with pytest.raises(ModelBufferError, match=named):
        Layout.build(specs, 1 << 20)


def test_every_tensor_starts_on_a_cache_line_and_none_overlaps() -> None:
    shapes = [(), (16,), (17,), (0,), (100,)]
    layout = Layout.build([parameter(f"p{shape}", *shape) for shape in shapes], 128)
    assert [(each.start, each.stop) for each in layout.placements] == [(0, 1), (16, 32), (32, 49), (64, 64), (64, 164)]

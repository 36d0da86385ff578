"""The small files of a checkpoint: the description of a whole model, trained positions, and names of nodes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from adpsgd_node.checkpoint.extra_files import decode_outbound, decode_samples, encode_outbound, encode_samples
from adpsgd_node.checkpoint.manifest import MAX_HINTS
from adpsgd_node.checkpoint.models.frozen_file import FrozenTensors, WholeTensor
from adpsgd_node.core.assignment import Ranges
from adpsgd_node.errors import CheckpointError

REST = FrozenTensors(
    tensors=(
        WholeTensor("w", "bfloat16", (2, 3), "w"),
        WholeTensor("count", "int64", ()),
        WholeTensor("f", "bool", (9,)),
    ),
    aliases={"head": "w"},
    variances=("norm.running_var",),
    files=("frozen-12-0.safetensors",),
    small={"count": bytes(range(8))},
    counters=("count",),
)


def test_a_description_survives_being_written() -> None:
    assert FrozenTensors.decode(REST.encode()) == REST


def test_counters_of_batches_say_the_steps_of_the_run_once_its_nodes_agree() -> None:
    assert REST.with_run_steps(300).small == {"count": (300).to_bytes(8, "little")}
    assert replace(REST, counters=()).with_run_steps(300) == replace(REST, counters=())


@pytest.mark.parametrize("length", [0, 5, 8, 40, -1], ids=lambda length: f"first {length}")
def test_a_torn_description_is_refused(length: int) -> None:
    with pytest.raises(CheckpointError, match="incomplete or damaged"):
        FrozenTensors.decode(REST.encode()[:length])


@pytest.mark.parametrize("name", ["../frozen-1-0.safetensors", "frozen-/../x", "model.safetensors", "/etc/passwd"])
def test_files_elsewhere_are_not_looked_at(name: str) -> None:
    other = REST.encode().replace(b"frozen-12-0.safetensors", name.encode().ljust(23)[:23])
    with pytest.raises(CheckpointError):
        FrozenTensors.decode(other)


def test_trained_positions_are_read_as_written() -> None:
    trained = Ranges(((0, 640), (1000, 1200)))
    assert decode_samples(encode_samples(2000, trained)) == (2000, trained)


@pytest.mark.parametrize(
    "text", ["", "[]", '{"size": 1}', '{"size": 1, "trained": [[5, 2]]}', '{"size": 1.5, "trained": []}']
)
def test_damaged_positions_are_refused(text: str) -> None:
    with pytest.raises(CheckpointError, match=r"samples\.json is damaged"):
        decode_samples(text.encode())


def test_names_are_read_as_written_up_to_a_limit() -> None:
    names = [f"home-{number}" for number in range(MAX_HINTS + 1)]
    assert list(decode_outbound(encode_outbound(names))) == names[:MAX_HINTS]


@pytest.mark.parametrize(
    "data", [b"", b"{}", b"[1]", b'["../home"]', b"[" + b'"a",' * MAX_HINTS + b'"a"]', b"[" * 9999]
)
def test_anything_but_names_is_refused(data: bytes) -> None:
    with pytest.raises(CheckpointError, match="outbound-only.json is damaged"):
        decode_outbound(data)

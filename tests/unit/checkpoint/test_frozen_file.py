"""The description of a whole model, as text."""

from __future__ import annotations

from dataclasses import replace

import pytest

from adpsgd_node.checkpoint.frozen_file import FrozenTensors, WholeTensor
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
def test_a_torn_one_is_refused(length: int) -> None:
    with pytest.raises(CheckpointError, match="incomplete or damaged"):
        FrozenTensors.decode(REST.encode()[:length])


@pytest.mark.parametrize("name", ["../frozen-1-0.safetensors", "frozen-/../x", "model.safetensors", "/etc/passwd"])
def test_files_elsewhere_are_not_looked_at(name: str) -> None:
    other = REST.encode().replace(b"frozen-12-0.safetensors", name.encode().ljust(23)[:23])
    with pytest.raises(CheckpointError):
        FrozenTensors.decode(other)

"""Addresses that users and peers give."""

from __future__ import annotations

import pytest

from adpsgd_node.settings.address import split_address


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("gpu-a:7400", ("gpu-a", 7400)),
        ("gpu_a.example.com.:0", ("gpu_a.example.com.", 0)),
        ("[::1]:7400", ("::1", 7400)),
        ("gpü.example:1", ("gpü.example", 1)),
    ],
)
def test_addresses_that_can_be_connected_to_are_split(text: str, expected: tuple[str, int]) -> None:
    assert split_address(text) == expected


@pytest.mark.parametrize(
    "text", ["gpu-a..local:7400", f"{'x' * 64}:7400", "::1:7400", "gpu-a", ":7400", "a b:1", "a:65536"]
)
def test_others_are_refused_before_anything_is_looked_up(text: str) -> None:
    with pytest.raises(ValueError, match="is not an address: expected host:port"):
        split_address(text)

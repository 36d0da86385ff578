"""Nodes share a later training only if its settings differ as those of their first trainings have."""

from __future__ import annotations

import pytest

from adpsgd_node.core.joining.setup import Setup, differences


@pytest.mark.parametrize(
    ("ours", "theirs", "found"),
    [
        (Setup("lr=0.1", "lr=1"), Setup("lr=0.1", "lr=2"), []),
        (Setup("lr=0.1", "lr=1"), Setup("lr=0.2", "lr=2"), []),
        (Setup("lr=0.1/0.01", "lr=1"), Setup("lr=0.2/0.02", "lr=2"), []),
        (Setup("optimizer=SGD", "optimizer=SGD"), Setup("optimizer=Adam", "optimizer=Adam"), []),
        (Setup("script=a", "script=c"), Setup("script=b", "script=c"), []),
        (Setup("lr=0.1", "lr=1"), Setup("lr=0.2", "lr=1"), ["lr 0.1 here, 0.2 there"]),
        (Setup("lr=0.1", "lr=0"), Setup("lr=0.2", "lr=0"), ["lr 0.1 here, 0.2 there"]),
        (Setup("round of the loop=a"), Setup("round of the loop=b"), ["round of the loop"]),
    ],
)
def test_only_a_new_difference_counts(ours: Setup, theirs: Setup, found: list[str]) -> None:
    assert differences(ours, theirs) == found

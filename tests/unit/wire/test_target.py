from __future__ import annotations

import pytest

from adpsgd_node.errors import WireError
from adpsgd_node.wire.commands import (
    TargetChange,
    TargetChanged,
    decode_target_change,
    decode_target_changed,
    encode_target_change,
    encode_target_changed,
)


@pytest.mark.parametrize("change", [TargetChange(samples=5), TargetChange(epochs=2.5)])
def test_a_change_is_read_as_it_was_written(change: TargetChange) -> None:
    assert decode_target_change(encode_target_change(change)) == change


@pytest.mark.parametrize(
    "change",
    [TargetChange(), TargetChange(samples=1, epochs=1.0), TargetChange(epochs=-1.0), TargetChange(epochs=1e999)],
)
def test_a_change_to_nothing_or_to_two_things_is_refused(change: TargetChange) -> None:
    with pytest.raises(WireError):
        decode_target_change(encode_target_change(change))


def test_the_answer_says_what_was_and_what_is() -> None:
    for changed in (TargetChanged(samples=5, before=3), TargetChanged(problem="too late")):
        assert decode_target_changed(encode_target_changed(changed)) == changed


def test_other_bytes_are_refused() -> None:
    with pytest.raises(WireError):
        decode_target_change(b"\xff\xff")

"""A script only validates if it goes from pause to pause while the other nodes train whole epochs."""

from __future__ import annotations

import pytest

from adpsgd_node.daemon.status.validation_watch import Observation, ValidationWatch


@pytest.mark.parametrize(
    ("at", "validates"),
    [
        (lambda s: Observation(s, 0, 100 * s, s // 25, True), True),
        (lambda s: Observation(s, s // 25, 100 * s, s // 25, True), True),
        (lambda s: Observation(s, 0, 100 * s, 1, True), False),
        (lambda s: Observation(s, 0, 0, s // 25, True), False),
        (lambda s: Observation(s, s // 25 * 1000, 100 * s, s // 25, True), False),
        (lambda s: Observation(s, s, 100 * s, s // 25, s % 25 == 0), False),
    ],
    ids=["skips", "makes single steps", "hangs", "all validate", "trains between", "has slow steps"],
)
def test_only_a_script_that_leaves_the_training_to_others_is_reported(at, validates: bool) -> None:
    watch = ValidationWatch()
    found = [watch.update(at(second), nodes=2, epoch_samples=1000, target_samples=0) for second in range(100)]
    assert (any(found[:30]), any(found)) == (False, validates)

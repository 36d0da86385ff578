"""Counters that are not yet known to follow the run do not hide a loop that has ended in a skipped epoch."""

from __future__ import annotations

import pytest

from adpsgd_node.errors import ConfigError
from support.counted_script import CountedScript, counted_scripts

counted = pytest.fixture(counted_scripts)


def test_a_loop_that_stops_early_in_a_skipped_epoch_is_refused(counted: CountedScript) -> None:
    source = """
        for epoch in range(9):
            for batch in loader: train()
            if epoch == 2: break
        """
    counted.run(source, samples=10, before=70)
    with pytest.raises(ConfigError, match="has ended its loop in epoch 2"):
        counted._finish()


def test_a_loop_that_stops_early_before_its_first_real_step_is_refused(counted: CountedScript) -> None:
    """The last epoch is not skipped, but its steps change nothing, as a counter might yet prove to lead."""
    source = """
        for epoch in range(9):
            batches = iter(loader)
            for batch in batches: train()
            if epoch == 2: break
        """
    counted.run(source, samples=2, before=4, others=0, target=18)
    assert not counted.steps
    with pytest.raises(ConfigError, match="has ended its loop in epoch 2"):
        counted._finish()

"""A run's progress is one figure in the unit of its script, whatever the gain adds."""

from __future__ import annotations

import pytest

from adpsgd_node.core.run.progress import Totals
from adpsgd_node.core.run.run_state import RunState, Target
from adpsgd_node.core.run.script_progress import script_progress


@pytest.mark.parametrize("extra", [0, 777])
@pytest.mark.parametrize(
    ("state", "weighted", "length", "text"),
    [
        (RunState(dataset_size=1000), 2450, (5000, 0), "epoch 2.4 of 5 (49%)"),
        (RunState(dataset_size=1000), 4999, (5000, 0), "epoch 4.9 of 5 (99%)"),
        (RunState(dataset_size=1000), 5200, (5000, 0), "epoch 5 of 5 (100%)"),
        (RunState(dataset_size=1000), 2300, (0, 0), "epoch 2.3"),
        (RunState(dataset_size=1000, target=Target(1, 250)), 145, (5000, 0), "epoch 0.1 of 0.25 (58%)"),
        (RunState(dataset_size=1000), 4960, (9600, 600), "step 310 of 600 (51%)"),
        (RunState(target=Target(2, 4800)), 1600, (9600, 600), "step 100 of 300 (33%)"),
        (RunState(), 310, (2_000_000, 2_000_000), "step 310 of 2000000 (0%)"),
        (RunState(), 310, (0, 0), "310 samples"),
    ],
)
def test_extra_samples_move_neither_the_figure_nor_its_total(state, weighted, length, text, extra) -> None:
    assert str(script_progress(state, Totals(10, weighted + extra, extra), *length)) == text


def test_a_target_that_was_typed_in_samples_is_shown_in_real_samples() -> None:
    state = RunState(dataset_size=100).with_target(1000, real=True)
    assert str(script_progress(state, Totals(10, 500, 200), 9600, 600)) == "500 of 1000 samples (50%)"


def test_an_endless_loop_without_a_loader_counts_steps() -> None:
    progress = script_progress(RunState(), Totals(400, 400, 90), 0, 0)
    assert (str(progress), progress.counted) == ("step 310", "steps")

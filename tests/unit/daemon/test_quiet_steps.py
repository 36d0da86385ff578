"""After how many steps the trainer wakes the daemon."""

import math

import pytest

from adpsgd_node.daemon.hosting.quiet_steps import steps_until_wake

LONG_RUN = {
    "step_s": 0.002,
    "step_samples": 64,
    "done": 10**7,
    "left": 10**7,
    "epoch": 10**7,
    "until_exchange": math.inf,
}


@pytest.mark.parametrize(
    ("given", "steps"),
    [
        ({}, 125),
        ({"left": math.inf, "epoch": math.inf}, 125),
        ({"until_exchange": 7}, 7),
        ({"step_s": 0.3}, 1),
        ({"step_s": 0.0}, 1),
        ({"done": 64 * 75}, 1),
        ({"epoch": 64 * 500}, 25),
        ({"left": 64 * 30}, 3),
        ({"left": -64}, 1),
    ],
)
def test_quiet_steps_end_at_an_exchange_and_are_a_small_part_of_time_epoch_and_run(given, steps):
    assert steps_until_wake(**LONG_RUN | given) == steps

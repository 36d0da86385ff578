"""A node warns once if further machines are worth little, and names the cause."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from adpsgd_node.core.gain import Estimates, Gain, Mode
from adpsgd_node.core.gain_limit import RuledOut
from adpsgd_node.core.run_state import Run, RunState
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.gain.choice import LOW_FOR_STEPS, GainChoice


@pytest.mark.parametrize(
    ("gain", "interval", "has_compared", "cause"),
    [
        (Gain.of(1, 4, 1.0), 1, False, "does not average"),
        (Gain.of(4, 4, 1.0), 1, True, "batch"),
        (Gain.of(4, 4, 0.9, 100), 100, True, "one in 100 steps"),
        (Gain.of(4, 4, 0.1, trust=0.05), 1, True, "tolerates"),
        (Gain.of(4, 4, 1.0), 1, False, None),
        (Gain.of(4, 4, 0.1), 1, True, None),
        (Gain.of(2, 1.1, 0.1), 1, True, None),
    ],
    ids=["cut off", "large batch", "rare exchanges", "jumps", "in the first exchange", "worth it", "unequal speeds"],
)
def test_a_low_speed_up_is_reported_once_with_its_cause(gain, interval, has_compared, cause, caplog) -> None:
    step = 0
    training = SimpleNamespace(has_model=True, progress=lambda: (step, 0))
    run = Run(RunState(adascale=Mode.ON))
    attach = SimpleNamespace(scales_rate=False, adascale_given=False, unchanged=True, optimizer="SGD", adaptive=False)
    advice = GainChoice(attach, NodeConfig(name="a"), run, training)
    estimates = Estimates()
    estimates.interval.steps, estimates.trust.value = interval, 0.1 if cause == "tolerates" else 1.0
    meter = SimpleNamespace(
        gain=lambda: gain, estimates=estimates, has_compared=has_compared, ended_by="", ruled_out=RuledOut.NOTHING
    )
    for step in range(3 * LOW_FOR_STEPS):  # a step takes a second
        advice.update(step, meter, averages=True)
    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert [cause in warning for warning in warnings] == [True] * (cause is not None)

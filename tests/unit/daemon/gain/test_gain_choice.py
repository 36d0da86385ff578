"""A node names the reason why further machines are worth little."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from adpsgd_node.core.gain.estimates import Estimates
from adpsgd_node.core.gain.rule import Gain, RuledOut
from adpsgd_node.core.gain.signal import Mode
from adpsgd_node.core.run.run_state import Run, RunState
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.gain.choice import GainChoice, why_low


@pytest.mark.parametrize(
    ("interval", "trust", "reach", "cause"),
    [(1, 1.0, 0, "batch"), (100, 1.0, 0, "one in 100 steps"), (1, 0.1, 0, "tolerates"), (1, 1.0, 0.1, "too far apart")],
)
def test_a_low_gain_is_explained_by_its_cause(interval: float, trust: float, reach: float, cause: str) -> None:
    estimates = Estimates()
    estimates.interval.steps, estimates.trust.value, estimates.ceiling.reach = interval, trust, reach
    assert cause in reason(estimates)


def reason(estimates, batch=32, *, lacks_momentum=False):
    header = SimpleNamespace(own_step_size=SimpleNamespace(batch=batch, rows=0), lacks_momentum=lacks_momentum)
    return why_low(SimpleNamespace(estimates=estimates, ruled_out=RuledOut.NOTHING, divisor=1), header)


def test_the_advice_is_something_that_the_script_does_not_do_already() -> None:
    estimates = Estimates()
    assert ["smaller batch" in reason(estimates, batch) for batch in (1, 32)] == [False, True]
    estimates.trust.value = 0.1
    assert ["momentum" in reason(estimates, lacks_momentum=lacks) for lacks in (False, True)] == [False, True]


def test_an_optimizer_without_a_gain_is_reported_once_when_a_second_node_trains(caplog) -> None:
    attach = SimpleNamespace(scales_rate=False, adascale_given=False, unchanged=True, optimizer="SGD", adaptive=False)
    choice = GainChoice(attach, NodeConfig(name="a"), Run(RunState(adascale=Mode.ON)), SimpleNamespace(has_model=True))
    warnings = []
    for nodes in (1, 2, 2):
        gain = Gain.of(nodes, nodes, 1.0)
        controller = SimpleNamespace(estimates=Estimates(), ruled_out=RuledOut.BOTH)
        meter = SimpleNamespace(gain=lambda g=gain: g, controller=controller)
        choice.update(meter, averages=True)
        warnings.append(caplog.text.count("cannot be scaled"))
    assert warnings == [0, 1, 1]

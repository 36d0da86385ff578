"""`doctor` says how often a node would average, and whether that is known to be enough."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from adpsgd_cli.doctor.finding import CheckResult, Severity
from adpsgd_cli.doctor.reachability import check_sizing
from adpsgd_node.daemon.config.settings import CodecChoice, ExchangeConfig, NodeConfig

CONFIG = NodeConfig(name="n1", run="test")


def sizing(step_s: float | None, elements: int = 100_000_000, **exchange: Any) -> CheckResult:
    """Return the finding for a link of 10 MB/s without delay."""
    return check_sizing(replace(CONFIG, exchange=ExchangeConfig(**exchange)), elements, 10e6, 0.0, step_s)


@pytest.mark.parametrize(
    ("elements", "exchange", "every"),
    [
        (100_000_000, {}, "10 s"),  # four bits, and a pause as long as the exchange
        (2_000_000, {}, "0.2 s"),  # eight bits are fast enough, and there is no pause
        (200_000, {}, "0.08 s"),  # small models are sent whole
        (100_000_000, {"codec": CodecChoice.INT8}, "20 s"),
        (100_000_000, {"clip_exchange": 0.5}, "40 s"),
        (100_000_000, {"max_bandwidth": 5_000_000}, "20 s"),
        (100_000_000, {"exchange_fraction": 0.5}, "10 s"),  # twice as many exchanges of half the size
    ],
)
def test_the_pace_follows_from_the_codec_and_pauses_of_a_run(
    elements: int, exchange: dict[str, Any], every: str
) -> None:
    finding = sizing(None, elements, **exchange)
    assert f"average its model every {every};" in finding.fact
    assert finding.outcome is Severity.HINT
    assert "--step-time" in finding.fix


def test_once_per_step_is_enough() -> None:
    finding = sizing(10.0)
    assert finding.outcome is Severity.FINE
    assert "would average its model in every step; all-reduce would send for 40 s or more in each step" in finding.fact


def test_less_often_is_not_known_to_be_enough_and_the_step_time_that_would_be_is_named() -> None:
    finding = sizing(4.0)
    assert finding.outcome is Severity.UNKNOWN
    assert "every 2.5 steps" in finding.fact
    assert finding.fix.startswith("make a step last 10 s")


def test_a_setting_that_holds_exchanges_back_is_named_instead_of_the_link() -> None:
    finding = sizing(10.0, exchanges_per_step=0.025)
    assert finding.outcome is Severity.UNKNOWN
    assert "every 20 steps" in finding.fact
    assert finding.fix == "raise --exchanges-per-step or --exchange-fraction"


def test_a_node_that_nobody_calls_averages_only_in_its_own_exchanges() -> None:
    hidden = replace(CONFIG, network=replace(CONFIG.network, outbound_only=True, seeds=("127.0.0.1:7401",)))
    facts = [check_sizing(config, 1000, 1e9, 0.1, None).fact for config in (CONFIG, hidden)]
    assert "every 0.1 s" in facts[0]
    assert "every 0.2 s" in facts[1]

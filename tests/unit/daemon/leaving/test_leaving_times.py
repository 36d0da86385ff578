"""What leaving takes is read from the steps, exchanges and checkpoints that there were; else it is assumed."""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any

import pytest

from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.leaving.drain import estimate_leaving_times
from adpsgd_node.model_buffer import SharedModelBuffer
from support.checkpoints import LAYOUT


def node(*, exchange_s: float = math.nan, checkpoint_s: float = math.nan) -> Any:
    """As much of a node as is measured."""
    return SimpleNamespace(
        training=SimpleNamespace(model_buffer=SharedModelBuffer.create(LAYOUT)),
        statistics=SimpleNamespace(exchange_s=exchange_s),
        checkpointing=SimpleNamespace(seconds=checkpoint_s),
    )


def peers(*phases: Phase) -> list[Any]:
    return [SimpleNamespace(phase=phase) for phase in phases]


def test_a_fresh_node_assumes_a_slow_disk_and_knows_no_step() -> None:
    needs = estimate_leaving_times(node(), [], now=50.0)
    assert math.isnan(needs.step_s)
    assert needs.step_age_s == 0.0
    assert needs.checkpoint_s >= 1.0
    assert needs.state_s > 0.0
    assert needs.exchange_s == 0.0, "there is nobody to exchange with"


def test_what_was_measured_goes_before_what_is_assumed() -> None:
    measured = node(exchange_s=0.5, checkpoint_s=7.0)
    header = measured.training.model_buffer.header
    for step, seconds in enumerate([30.0, *[2.0] * 20], 1):
        header.step, header.step_seconds[step % 1024] = step, seconds
    header.stepped_at, header.state_seconds = 48.5, 3.0
    needs = estimate_leaving_times(measured, peers(Phase.TRAINING), now=50.0)
    assert (needs.step_s, needs.longest_s, needs.step_age_s) == (2.0, 30.0, 1.5)
    assert (needs.state_s, needs.exchange_s, needs.checkpoint_s) == (3.0, 0.5, 7.0)
    header.busy = "validation"
    assert estimate_leaving_times(measured, peers(Phase.TRAINING), now=50.0).longest_s == math.inf


@pytest.mark.parametrize("phase", [Phase.JOINING, Phase.DRAINING])
def test_a_peer_without_a_model_is_nobody_to_exchange_with(phase: Phase) -> None:
    assert estimate_leaving_times(node(), peers(phase), now=0.0).exchange_s == 0.0
    assert math.isnan(estimate_leaving_times(node(), peers(phase, Phase.TRAINING), now=0.0).exchange_s)

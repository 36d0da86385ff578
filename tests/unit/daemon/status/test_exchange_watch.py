"""What a node says of exchanges that do not happen: its limits are named, and one that is alone on purpose is well."""

from __future__ import annotations

import math
import re
from types import SimpleNamespace
from typing import Any

import pytest

from adpsgd_node.core.exchange.frame import Decline, DeclineReason, Outcome, Role
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.exchange_statistics import ExchangeGap
from adpsgd_node.daemon.status.exchange_watch import ExchangeWatch
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer import Layout, Segment, SharedModelBuffer, TensorSpec, TrainerState


class StandInNode(SimpleNamespace):
    """As much of a node as is looked at: its trainer makes ten steps a second."""

    def __init__(self, seeds: tuple[str, ...] = ()) -> None:
        layout = Layout.build([TensorSpec("weight", (4096,), "float32", Segment.PARAMETERS)], 4096)
        super().__init__(
            phase=Phase.TRAINING,
            trainer_state=TrainerState.STEPPING,
            training=SimpleNamespace(model_buffer=SharedModelBuffer.create(layout)),
            statistics=SimpleNamespace(gap=ExchangeGap()),
            gossip=SimpleNamespace(
                neighbors=("b",), blocked_neighbors=(), frequency=SimpleNamespace(exchanges_per_step=1)
            ),
            swim=SimpleNamespace(members=lambda: ("self", *self.gossip.neighbors)),
            config=SimpleNamespace(exchange=ExchangeConfig(max_slowdown=3), network=SimpleNamespace(seeds=seeds)),
            limiter=SimpleNamespace(processors=math.inf, slowdown=0.0, device_loss=0.0),
            upload_limit=SimpleNamespace(bytes_per_s=0.0),
        )
        self.now, self.averages, self.watch = 0, True, ExchangeWatch(self)

    def train(self, seconds: int) -> str:
        """Train on; return the problem that there is then."""
        for _ in range(seconds):
            self.now += 1
            self.training.model_buffer.header.step += 10
            self.watch.update(self.now, self.gossip, self.swim, averages=self.averages)
        return self.watch.problem


@pytest.mark.parametrize(
    ("part", "change", "named"),
    [
        ("upload_limit", {"bytes_per_s": 50}, "5 min with this --max-bandwidth.*--codec int4"),  # for 16 KiB
        ("limiter", {"processors": 0.5, "device_loss": 0.03}, "the GPU waits for copies .* --max-slowdown 3 holds"),
        ("limiter", {"processors": 0.015}, "--max-slowdown 3 .* 1.5 % of one processor"),
        ("gossip", {"blocked_neighbors": ("b",)}, "with b is paused"),
        ("gossip", {"neighbors": ("b", "c")}, "no averaging with b, c "),
    ],
)
def test_what_keeps_a_node_from_exchanging_is_named(part: str, change: dict[str, Any], named: str) -> None:
    node = StandInNode()
    vars(getattr(node, part)).update(change)
    assert re.search(named, node.train(70))


@pytest.mark.parametrize(("seeds", "together_s"), [((), 0), (("b:7400",), 10)])
def test_a_node_that_is_alone_on_purpose_or_whose_others_have_left_has_no_problem(seeds, together_s: int) -> None:
    node = StandInNode(seeds)
    node.train(together_s)
    node.gossip.neighbors = ()
    assert not node.train(300)


@pytest.mark.parametrize("change", [("phase", Phase.IDLE), ("trainer_state", TrainerState.NONE), ("averages", False)])
def test_only_a_node_that_trains_and_averages_models_has_a_gap(change: tuple[str, Any]) -> None:
    node = StandInNode()
    assert node.train(70)
    setattr(node, *change)
    assert not node.train(1)
    assert not node.train(300)


def test_a_first_exchange_that_gets_on_over_a_slow_link_is_no_problem() -> None:
    node = StandInNode()
    for chunk in range(4):
        assert not node.train(50)
        node.training.model_buffer.version[chunk] += 1
    assert node.train(600)


def test_neighbors_that_are_always_busy_are_named() -> None:
    node = StandInNode()
    node.train(30)
    busy = Decline(DeclineReason.BUSY)
    node.statistics.gap.ended(
        ExchangeReport(role=Role.INITIATOR, peer=NodeId("b", 1), outcome=Outcome.DECLINED, decline=busy)
    )
    assert "1 attempt found the other node busy, the last with b (busy)" in node.train(40)


def test_exchanges_that_take_more_than_allowed_are_told_with_both_figures() -> None:
    node = StandInNode()
    node.limiter.slowdown = 0.062
    node.train(1)
    assert "slows training by 6.2 %, more than --max-slowdown 3" in node.watch.slowdown
    assert "GPU" not in node.watch.slowdown
    node.limiter.device_loss = 0.05
    node.train(1)
    assert "as the GPU waits for copies of the model" in node.watch.slowdown
    node.limiter.slowdown = 0.0
    node.train(1)
    assert not node.watch.slowdown

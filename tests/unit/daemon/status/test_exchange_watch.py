"""What a node says of exchanges that do not happen: its limits are named, and one that is alone on purpose is well."""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any

import pytest

from adpsgd_node.core.exchange.frame import Decline, DeclineReason, Outcome, Role
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.exchange_statistics import ExchangeGap
from adpsgd_node.daemon.node import DaemonNode
from adpsgd_node.daemon.status.exchange_watch import ExchangeWatch
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer import Layout, Segment, SharedModelBuffer, TensorSpec, TrainerState


class StandInNode(SimpleNamespace):
    """As much of a node as is looked at: its trainer makes ten steps a second."""

    def __init__(self, *, neighbors: tuple[str, ...] = ("b",), seeds: tuple[str, ...] = ()) -> None:
        layout = Layout.build([TensorSpec("weight", (4096,), "float32", Segment.PARAMETERS)], 4096)
        super().__init__(
            phase=Phase.TRAINING,
            trainer_state=TrainerState.STEPPING,
            training=SimpleNamespace(model_buffer=SharedModelBuffer.create(layout)),
            statistics=SimpleNamespace(gap=ExchangeGap()),
            gossip=SimpleNamespace(neighbors=neighbors, blocked_neighbors=()),
            swim=SimpleNamespace(members=lambda: ("self", *self.gossip.neighbors)),
            config=SimpleNamespace(exchange=ExchangeConfig(max_slowdown=3), network=SimpleNamespace(seeds=seeds)),
            limiter=SimpleNamespace(processors=math.inf, slowdown=0.0),
            upload_limit=SimpleNamespace(bytes_per_s=0.0),
        )
        self.now, self.averages = 0, True

    def train(self, watch: ExchangeWatch, seconds: int) -> str:
        """Train on; return the problem that there is then."""
        for _ in range(seconds):
            self.now += 1
            self.training.model_buffer.header.step += 10
            watch.update(self.now, self.gossip, self.swim, averages=self.averages)
        return watch.problem


def watched(**given: Any) -> tuple[Any, ExchangeWatch]:
    node: Any = StandInNode(**given)
    as_node: DaemonNode = node
    return node, ExchangeWatch(as_node)


def test_a_limit_of_bandwidth_is_named_with_what_it_makes_of_an_exchange() -> None:
    node, watch = watched()
    node.upload_limit.bytes_per_s = 50  # for a model of 16 KiB
    problem = node.train(watch, 70)
    assert "sending the whole model takes up to 5 min with this --max-bandwidth" in problem
    assert "--codec int4" in problem


def test_busy_processors_are_named_with_what_they_leave() -> None:
    node, watch = watched()
    node.limiter.processors = 0.015
    assert "--max-slowdown 3 leaves exchanges only 1.5 % of one processor" in node.train(watch, 70)


def test_neighbors_in_quarantine_are_named() -> None:
    node, watch = watched()
    node.gossip.blocked_neighbors = ("b",)
    assert "averaging with b is paused" in node.train(watch, 70)


def test_a_first_exchange_that_gets_on_over_a_slow_link_is_no_problem() -> None:
    node, watch = watched()
    for chunk in range(4):
        assert not node.train(watch, 50)
        node.training.model_buffer.version[chunk] += 1
    assert node.train(watch, 600)


def test_without_a_known_cause_the_neighbors_are_named() -> None:
    node, watch = watched(neighbors=("b", "c"))
    assert "no averaging with b, c was completed" in node.train(watch, 70)


def test_neighbors_that_are_always_busy_are_named() -> None:
    node, watch = watched()
    node.train(watch, 30)
    busy = Decline(DeclineReason.BUSY)
    node.statistics.gap.ended(
        ExchangeReport(role=Role.INITIATOR, peer=NodeId("b", 1), outcome=Outcome.DECLINED, decline=busy)
    )
    assert "1 attempt found the other node busy, the last with b (busy)" in node.train(watch, 40)


def test_a_node_that_is_alone_on_purpose_has_no_problem() -> None:
    node, watch = watched(neighbors=())
    assert not node.train(watch, 300)


def test_a_node_whose_others_have_left_has_no_problem_of_its_own() -> None:
    node, watch = watched(neighbors=("b",), seeds=("b:7400",))
    node.train(watch, 10)
    node.gossip.neighbors = ()
    assert not node.train(watch, 300)


@pytest.mark.parametrize("change", [("phase", Phase.IDLE), ("trainer_state", TrainerState.NONE)])
def test_a_problem_ends_with_the_training(change: tuple[str, Any]) -> None:
    node, watch = watched()
    assert node.train(watch, 70)
    setattr(node, *change)
    assert not node.train(watch, 1)


def test_algorithms_that_average_no_models_have_no_gap() -> None:
    node, watch = watched()
    node.averages = False
    assert not node.train(watch, 300)


def test_exchanges_that_take_more_than_allowed_are_told_with_both_figures() -> None:
    node, watch = watched()
    node.limiter.slowdown = 0.062
    node.train(watch, 1)
    assert "slows training by 6.2 %, more than --max-slowdown 3" in watch.slowdown
    node.limiter.slowdown = 0.0
    node.train(watch, 1)
    assert not watch.slowdown

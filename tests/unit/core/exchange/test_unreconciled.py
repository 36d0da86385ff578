"""One broken exchange is asked about until its responder answers, or has been dead for too long."""

from __future__ import annotations

import math

import pytest

from adpsgd_node.core.exchange.engine import DEAD_LIMIT_S, DEAD_RETRY_S, UnreconciledExchange
from adpsgd_node.core.exchange.frame import Reconcile
from adpsgd_node.ids import NodeId, RunId


def _unreconciled(now: float = 0.0) -> UnreconciledExchange:
    ada, bob = NodeId("ada", 1), NodeId("bob", 1)
    return UnreconciledExchange(
        Reconcile(run_id=RunId("run"), initiator=ada, responder=bob, exchange_id=7, applied_through=3), now
    )


def test_a_live_responder_is_asked_again_after_growing_pauses_and_given_more_time_when_it_is_slow() -> None:
    unreconciled = _unreconciled()
    assert unreconciled.due == 0.0
    assert unreconciled.ask(0.0) == 3.0
    assert unreconciled.due == math.inf
    unreconciled.unanswered(1.0, timed_out=False)
    assert unreconciled.due == 1.1
    assert unreconciled.ask(1.1) == 3.0
    unreconciled.unanswered(2.0, timed_out=True)
    assert unreconciled.due == 2.2
    assert unreconciled.ask(2.2) == 6.0


def test_pauses_double_up_to_the_longest() -> None:
    unreconciled, pauses = _unreconciled(), []
    for _ in range(8):
        unreconciled.unanswered(0.0, timed_out=False)
        pauses.append(unreconciled.due)
    assert pauses == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5.0, 5.0]


def test_a_dead_responder_may_only_be_frozen_and_is_given_up_after_an_hour() -> None:
    unreconciled = _unreconciled(now=10.0)
    assert not unreconciled.responder_dead(10.0 + DEAD_LIMIT_S)
    assert unreconciled.due == 10.0 + DEAD_LIMIT_S + DEAD_RETRY_S
    assert unreconciled.responder_dead(10.1 + DEAD_LIMIT_S)
    assert unreconciled.ask(20.0 + DEAD_LIMIT_S) == 3.0
    assert not unreconciled.responder_dead(20.0 + 2 * DEAD_LIMIT_S)
    assert unreconciled.responder_dead(20.1 + 2 * DEAD_LIMIT_S)


def test_each_answer_that_does_not_come_in_time_doubles_the_time_up_to_the_largest() -> None:
    unreconciled, allowed = _unreconciled(), []
    for _ in range(6):
        allowed.append(unreconciled.ask(0.0))
        unreconciled.unanswered(0.0, timed_out=True)
    assert allowed == [3.0, 6.0, 12.0, 12.0, 12.0, 12.0]
    unreconciled.responder_dead(1.0)
    assert unreconciled.ask(1.0) == 3.0


def test_a_dead_responder_is_waited_for_as_long_as_membership_remembers_it() -> None:
    assert pytest.approx(3600.0) == DEAD_LIMIT_S

"""Each arrival ends once and in time, whatever the coordinator does."""

from adpsgd_node.core.agreement.budget import Allowance
from adpsgd_node.core.agreement.message import ALONE, NO_ROUND, Place
from adpsgd_node.core.agreement.participant import (
    Answered,
    Arrived,
    Average,
    Averaged,
    Conclude,
    MembersChanged,
    Outcome,
    Participant,
    PassChanged,
    Unanswered,
)
from adpsgd_node.ids import NodeId

A, B = NodeId("a", 1), NodeId("b", 1)
PLACE = Place(key=7, nodes=2, parent=A)


def arrived():
    """Return node b, which has arrived at time 0, and its call to node a."""
    participant = Participant(B)
    participant.handle(MembersChanged((A, B)), 0.0)
    allowance = Allowance(patience_s=2.0, transfer_s=3.0, limit_s=4.0)
    (call,) = participant.handle(Arrived(round=1, schema=b"s", allowance=allowance), 0.0)
    return participant, call


def test_a_node_asks_until_it_has_a_place_and_then_averages():
    participant, call = arrived()
    (again,) = participant.handle(Answered(call, None), 0.5)
    assert (again.coordinator, again.report.patience_s) == (A, 1.5)
    assert participant.handle(Answered(again, PLACE), 0.75) == [Average(PLACE, 3.75)]
    assert participant.handle(Averaged(8, has_mean=True), 1.0) == []
    assert participant.handle(Averaged(7, has_mean=True), 1.0) == [Conclude(Outcome.AGREED, PLACE, 0.75)]
    assert participant.deadline() is None


def test_a_transfer_ends_at_the_limit_of_the_whole_round():
    participant, call = arrived()
    participant.handle(Answered(call, PLACE), 2.0)
    assert participant.deadline() == 4.0
    assert participant.expire(4.0) == [Conclude(Outcome.FAILED, PLACE, 2.0)]
    assert participant.handle(Averaged(7, has_mean=True), 4.1) == []


def test_a_node_that_gives_up_says_so_and_ignores_a_late_place():
    participant, call = arrived()
    concluded, told = participant.expire(4.0)
    assert (concluded, told.report.round) == (Conclude(Outcome.MISSED, ALONE, 4.0), NO_ROUND)
    assert participant.handle(Answered(call, PLACE), 4.1) == []


def test_a_silent_coordinator_is_passed_over_until_the_next_pass():
    participant, call = arrived()
    (second,) = participant.handle(Unanswered(call), 1.2)
    assert (second.coordinator, second.report.silent) == (B, (A,))
    *_, third = participant.handle(PassChanged(2, b"s"), 2.0)
    assert (third.coordinator, third.report.silent) == (A, ())


def test_a_coordinator_that_was_silent_during_the_pass_is_asked_again_at_its_end():
    participant, _ = arrived()
    *_, call = participant.handle(PassChanged(2, b"s"), 1.0)
    participant.handle(Unanswered(call), 2.2)
    allowance = Allowance(patience_s=2.0, transfer_s=3.0, limit_s=4.0)
    (again,) = participant.handle(Arrived(round=2, schema=b"s", allowance=allowance), 9.0)
    assert (again.coordinator, again.report.silent) == (A, ())

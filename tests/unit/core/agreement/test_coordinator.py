"""A round waits only for nodes that are in its pass, and gives each node that has arrived one place in one tree."""

import random

import pytest

from adpsgd_node.core.agreement.coordinator import Coordinator
from adpsgd_node.core.agreement.message import ALONE, CALL_S, Report, most_copies_sent, places_in_tree
from adpsgd_node.ids import NodeId

A, B, C = (NodeId(name, 1) for name in "abc")


def trains(node, number=1, schema=b"s"):
    return Report(source=node, sequence=2 * number, round=number, schema=schema)


def arrives(node, number=1, patience_s=1.0, **fields):
    return Report(
        source=node,
        sequence=2 * number + 1,
        round=number,
        schema=b"s",
        has_arrived=True,
        patience_s=patience_s,
        **fields,
    )


def coordinator_with(*reports):
    coordinator = Coordinator(random.Random(0))
    coordinator.members_changed([A, B, C], 0.0)
    for report in reports:
        coordinator.hear(report, 0.0)
    return coordinator


def test_a_round_begins_with_the_last_arrival():
    coordinator = coordinator_with(trains(C), arrives(B, steps=7), arrives(A, steps=5))
    assert coordinator.answer(arrives(A)) is None
    coordinator.hear(arrives(C), 0.1)
    root, leaf = coordinator.answer(arrives(A)), coordinator.answer(arrives(C))
    assert (root.nodes, root.parent, root.children, root.steps) == (3, None, (B, C), 7)
    assert (leaf.key, leaf.parent, leaf.children) == (root.key, A, ())


@pytest.mark.parametrize("other", [trains(C, 1), trains(C, 3), trains(C, 0), trains(C, 2, b"another model")])
def test_nobody_waits_for_a_node_that_is_elsewhere(other):
    coordinator = coordinator_with(other, trains(B, 2), arrives(A, 2), arrives(B, 2))
    assert coordinator.answer(arrives(A, 2)).nodes == 2


@pytest.mark.parametrize("frozen", [[trains(C)], []], ids=["in its pass", "before its first report"])
def test_a_frozen_node_is_waited_for_in_one_round_only(frozen):
    coordinator = coordinator_with(*frozen, arrives(A), arrives(B))
    assert coordinator.answer(arrives(A)) is None
    coordinator.begin_due_rounds(1.0)
    assert coordinator.answer(arrives(A)).nodes == 2
    for report in (trains(B, 2), arrives(A, 2), arrives(B, 2)):
        coordinator.hear(report, 2.0)
    assert coordinator.answer(arrives(A, 2)).nodes == 2


def may_come(node, number):
    return Report(source=node, sequence=2 * number, round=number, or_later=True, schema=b"s")


def test_a_node_whose_next_validation_is_not_known_is_waited_for_once():
    coordinator = coordinator_with(may_come(C, 1), may_come(B, 1), arrives(A, 5), arrives(B, 5))
    assert coordinator.answer(arrives(A, 5)) is None
    coordinator.begin_due_rounds(1.0)
    assert coordinator.answer(arrives(A, 5)).nodes == 2
    for report in (may_come(B, 6), arrives(A, 9), arrives(B, 9)):
        coordinator.hear(report, 2.0)
    assert coordinator.answer(arrives(A, 9)).nodes == 2


def test_a_node_that_is_still_in_one_round_is_waited_for_in_the_next():
    coordinator = coordinator_with(*(arrives(node, 4, or_later=True) for node in (A, B, C)), arrives(A, 7))
    assert coordinator.answer(arrives(A, 7)) is None


def test_nobody_waits_for_a_node_that_has_passed_the_round():
    coordinator = coordinator_with(may_come(C, 6), may_come(B, 1), arrives(A, 5), arrives(B, 5))
    assert coordinator.answer(arrives(A, 5)).nodes == 2


def test_a_late_node_gets_no_second_tree():
    coordinator = coordinator_with(trains(C), arrives(A), arrives(B))
    coordinator.begin_due_rounds(1.0)
    coordinator.hear(arrives(C), 1.1)
    assert coordinator.answer(arrives(C)) == ALONE


def test_an_impatient_node_does_not_cost_the_others_their_agreement():
    coordinator = coordinator_with(trains(B), trains(C), arrives(A, patience_s=0.0))
    assert coordinator.answer(arrives(A)).nodes == 1
    coordinator.hear(arrives(B), 0.1)
    coordinator.hear(arrives(C), 0.2)
    assert coordinator.answer(arrives(B)).nodes == 2


def test_a_node_that_has_stopped_asking_is_left_out_of_the_tree():
    coordinator = coordinator_with(trains(B), trains(C), arrives(A, patience_s=9.0))
    coordinator.hear(arrives(B), 2 * CALL_S)
    coordinator.hear(arrives(C), 2 * CALL_S)
    assert coordinator.answer(arrives(B)).children == (C,)


def test_reports_that_are_late_or_of_strangers_change_nothing():
    stranger = arrives(NodeId("d", 1))
    coordinator = coordinator_with(arrives(A), trains(A), stranger, trains(C), arrives(B), arrives(C))
    assert coordinator.answer(arrives(A)).nodes == 3
    assert coordinator.answer(stranger) == ALONE


def test_each_node_hears_of_one_that_has_saved_other_models():
    places = places_in_tree(1, [arrives(A, saved=1), arrives(B, saved=1), arrives(C, saved=2)])
    assert [place.saved_differently for place in places.values()] == ["c", "c", "a"]


@pytest.mark.parametrize("nodes", range(2, 12))
def test_the_estimate_of_the_copies_is_that_of_the_busiest_node(nodes):
    places = places_in_tree(1, [arrives(NodeId(f"n{number}", 1)) for number in range(nodes)]).values()
    assert most_copies_sent(nodes) == max(len(place.children) + bool(place.parent) for place in places)

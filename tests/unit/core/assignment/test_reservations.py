"""The newest reservation of each node counts, and shows what nobody has and what two have."""

from __future__ import annotations

import random

from adpsgd_node.core.assignment.message import Reservation
from adpsgd_node.core.assignment.ranges import Ranges
from adpsgd_node.core.assignment.reservations import MAX_RESERVATIONS, Reservations
from adpsgd_node.ids import NodeId

A, B, C = (NodeId(name, 1) for name in "abc")
LATE_S = 8.0


def reservations(*known: Reservation) -> Reservations:
    """Return what node a knows at time 0, with a, b and c as live members."""
    table = Reservations(A, LATE_S)
    table.live = frozenset({A, B, C})
    for reservation in known:
        table.hear(reservation, 0.0)
    return table


def reservation(
    node: NodeId, number: int = 1, *, held: tuple[int, int] = (0, 0), trained: tuple[int, int] = (0, 0)
) -> Reservation:
    return Reservation(node=node, number=number, held=Ranges.of([held]), trained=Ranges.of([trained]))


def test_an_older_reservation_that_comes_late_is_ignored() -> None:
    table = reservations(reservation(B, 5))

    assert not table.hear(reservation(B, 4, held=(0, 9)), 1.0)
    assert table.of(B) == reservation(B, 5)


def test_a_node_that_is_heard_of_is_there_even_if_the_list_lacks_it() -> None:
    table = reservations(reservation(B))
    table.live = frozenset({C})

    assert table.there(B, LATE_S - 1)
    assert not table.there(B, LATE_S + 1)
    assert table.there(C, 100.0)


def test_a_node_that_has_left_or_was_started_again_is_no_longer_there_but_this_node_always_is() -> None:
    table = reservations(reservation(A), reservation(B), Reservation(node=C, number=1, heir=A))
    assert [member.node for member in table.members()] == [A, B]
    table.hear(reservation(NodeId("b", 2)), 0.0)
    table.live = frozenset({B, C})

    assert [table.there(node, 0.0) for node in (A, B, C)] == [True, False, False]
    assert [member.node for member in table.members()] == [A, B]


def test_a_dead_node_owns_nothing_but_has_trained_what_it_said() -> None:
    table = reservations(reservation(B, held=(0, 10), trained=(20, 30)), reservation(C, held=(40, 50)))
    table.live = frozenset({C})

    assert str(table.owned(100.0)) == "40-50"
    assert str(table.trained()) == "20-30"


def test_positions_that_two_nodes_hold_are_found() -> None:
    table = reservations(reservation(A, held=(0, 10)), reservation(B, held=(5, 20)), reservation(C, held=(20, 30)))

    assert str(table.doubled()) == "5-10"


def test_reservations_about_samples_that_are_all_trained_are_passed_on_only_for_live_members() -> None:
    table = reservations(reservation(B, trained=(0, 10)), reservation(NodeId("dead", 1), trained=(0, 10)))

    assert [passed.node for passed in table.sample(16, 10, random.Random(1))] == [B]


def test_of_many_reservations_the_newest_are_among_those_passed_on() -> None:
    nodes = [NodeId(f"n{index:02d}", 1) for index in range(40)]
    table = reservations(*(reservation(node, trained=(0, 10)) for node in nodes))

    passed = [reservation.node for reservation in table.sample(8, 0, random.Random(1))]

    assert len(set(passed)) == 8
    assert set(nodes[-4:]) <= set(passed)


def test_what_is_known_of_nodes_stays_bounded_however_many_are_mentioned() -> None:
    table = reservations()
    for index in range(MAX_RESERVATIONS + 100):
        table.hear(reservation(NodeId(f"n{index}", 1)), float(index))
        table.notice(NodeId(f"d{index}", 1), float(index))

    assert table.of(NodeId("n99", 1)) is None
    assert table.of(NodeId("n100", 1)) is not None
    assert all(len(known) <= MAX_RESERVATIONS + 1 for known in (table._latest, table._heard_at, table._boots))


def test_reservations_forget_what_all_have_trained() -> None:
    table = reservations(reservation(B, trained=(0, 30)))

    table.settle(20)

    assert str(table.trained()) == "20-30"
    assert [str(member.trained) for member in table.members()] == ["20-30"]


def test_of_many_members_only_the_freshest_reservations_are_compared() -> None:
    nodes = [NodeId(f"n{index}", 1) for index in range(100)]
    table = reservations(*(reservation(node) for node in nodes))
    table.live = frozenset(nodes[:-1])

    assert {each.node for each in table.freshest()} == set(nodes[-33:-1])

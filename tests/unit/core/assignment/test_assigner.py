"""One node opens passes, and reassigns what nobody has."""

from __future__ import annotations

import pytest

from adpsgd_node.core.assignment.assigner import Assigner, Lasting
from adpsgd_node.core.assignment.config import AssignmentConfig
from adpsgd_node.core.assignment.holdings import Holdings
from adpsgd_node.core.assignment.message import MAX_LAPSES, Assignment, Reservation
from adpsgd_node.core.assignment.ranges import EMPTY, Ranges
from adpsgd_node.core.assignment.reservations import Reservations
from adpsgd_node.ids import NodeId

A, B, C = (NodeId(name, 1) for name in "abc")
CONFIG = AssignmentConfig()
SIZE = 100
SPAN = Ranges(((0, 10),))


class Node:
    """The assigner's part of node a, beside b and c."""

    def __init__(self, *, limit: int | None = None, founds: bool = True) -> None:
        self.reservations = Reservations(A, CONFIG.late_s)
        self.reservations.live = frozenset({A, B, C})
        self.holdings = Holdings(SIZE)
        self.assigner = Assigner(A, SIZE, self.reservations, self.holdings, CONFIG)
        self.assigner.limit = limit
        if founds:
            self.assigner.found(0)

    def say(self, now: float = 0.0, *, speed: float = 1.0) -> None:
        """Send a reservation of this node that mentions what it holds."""
        known = self.reservations.of(A)
        held = self.holdings.held
        number = known.number + 1 if known else 1
        self.reservations.hear(Reservation(node=A, number=number, held=held, load=held.total, speed=speed), now)

    def audit(self, start: int, stop: int) -> None:
        for now in range(start, stop):
            self.say(now)
            self.assigner.audit(now)


def opened(kept: Ranges) -> Node:
    """Return an assigner that has opened one pass, and has given away all of it but `kept`."""
    node = Node()
    node.assigner.open_ahead(0.0)
    node.holdings.held = kept
    return node


def held(node: NodeId, *spans: tuple[int, int], number: int = 1) -> Reservation:
    ranges = Ranges(spans)
    return Reservation(node=node, number=number, held=ranges, load=ranges.total, speed=1.0)


def test_passes_are_opened_while_the_nodes_have_work_for_a_while_still() -> None:
    node = Node()
    node.reservations.hear(held(B, (0, 19)), 0.0)
    node.assigner.open_ahead(0.0)
    assert node.assigner.assignment.opened == SIZE

    node.say()
    node.assigner.open_ahead(0.0)
    assert node.assigner.assignment.opened == SIZE


@pytest.mark.parametrize(("limit", "samples"), [(None, 12 * SIZE), (130, 130)])
def test_fast_nodes_get_as_many_passes_as_they_need_up_to_the_end_of_the_run(limit: int | None, samples: int) -> None:
    node = Node(limit=limit)
    node.say(speed=30.0)  # so many in each of 40 s
    node.assigner.open_ahead(0.0)

    assert (node.assigner.assignment.opened, str(node.holdings.held)) == (samples, f"0-{samples}")
    assert node.assigner.exhausted is (limit is not None)


def test_the_next_pass_is_opened_earlier_for_a_node_that_would_get_nothing() -> None:
    node = Node()
    node.reservations.hear(held(B, (0, 30)), 0.0)

    node.assigner.open_ahead(0.0)
    assert not node.assigner.assignment.opened
    node.assigner.open_ahead(0.0, refused=True)
    assert node.assigner.assignment.opened == SIZE


def test_all_positions_below_the_completed_offset_are_trained() -> None:
    node = Node()
    node.assigner.open_ahead(0.0)
    node.reservations.hear(Reservation(node=B, number=1, trained=Ranges(((0, 30), (50, 60)))), 0.0)
    node.reservations.hear(Reservation(node=C, number=1, trained=Ranges(((30, 40),))), 0.0)
    node.assigner.audit(0.0)

    assert node.assigner.assignment.completed_offset == 40


@pytest.mark.parametrize("order", [1, -1])
def test_the_larger_assignment_of_a_node_that_slept_does_not_lower_the_completed_offset(order: int) -> None:
    assigner = Node(founds=False).assigner
    for assignment in (Assignment(3, B, 1, 100, 20), Assignment(1, C, 9, 400, 250))[::order]:
        assert assigner.hear(assignment, 0.0)

    assert assigner.assignment == Assignment(3, B, 1, opened=250, completed_offset=250)


def test_what_nobody_mentions_for_long_enough_is_reassigned_once() -> None:
    node = opened(Ranges(((0, 60),)))
    node.reservations.hear(held(B, (60, 80)), 0.0)

    node.audit(0, 8)
    assert str(node.holdings.held) == "0-60"
    node.audit(8, 9)
    assert str(node.holdings.held) == "0-60 80-100"
    node.holdings.held = Ranges(((0, 60),))  # given away, and the reservation of its owner is not here yet
    node.audit(9, 10)
    assert node.assigner.reassigned == 20


def test_of_two_nodes_that_hold_the_same_one_drops_it() -> None:
    node = opened(Ranges(((0, 50),)))
    for reservation in (held(B, (50, 100)), held(C, (50, 70), (90, 95))):
        node.reservations.hear(reservation, 0.0)
    node.audit(0, 8)
    assert not node.assigner.assignment.lapses

    node.audit(8, 10)

    [lapse] = node.assigner.assignment.lapses
    assert lapse.node in {B, C}


def test_only_the_latest_lapses_are_remembered() -> None:
    node = opened(EMPTY)
    for index in range(MAX_LAPSES + 4):
        node.reservations.hear(held(NodeId(f"n{index:02d}", 1), (index, index + 1)), 0.0)
    node.audit(10, 30)

    assert len(node.assigner.assignment.lapses) == MAX_LAPSES


def test_an_assigner_that_did_not_run_for_a_while_waits_for_the_reservations_of_others() -> None:
    node = opened(EMPTY)
    node.audit(0, 5)

    node.assigner.pause(100.0)
    node.audit(100, 108)
    assert not node.assigner.reassigned
    node.audit(108, 109)
    assert node.assigner.reassigned == SIZE


@pytest.mark.parametrize(("live", "assigner"), [({A, C}, A), ({A, B, C}, B)])
def test_the_first_node_by_name_takes_over_if_the_assigner_is_gone(live: set[NodeId], assigner: NodeId) -> None:
    node = Node(founds=False)
    node.assigner.hear(Assignment(1, B, 1), 0.0)
    node.reservations.live = frozenset(live)

    node.assigner.succeed(CONFIG.late_s - 1)
    assert node.assigner.assignment.assigner == B
    node.assigner.succeed(CONFIG.late_s + 1)
    assert node.assigner.assignment.assigner == assigner


def test_a_new_assigner_waits_before_it_assigns_unless_the_last_one_named_it() -> None:
    successor, heir = Node(founds=False), Node(founds=False)
    successor.assigner.hear(Assignment(1, B, 1), 0.0)
    successor.reservations.live = frozenset({A, C})
    successor.assigner.succeed(20.0)
    heir.assigner.hear(Assignment(2, A, 0), 20.0)

    assert not successor.assigner.acts(20.0)
    assert successor.assigner.acts(20.0 + CONFIG.late_s)
    assert heir.assigner.acts(20.0)


def test_another_node_than_the_assigner_ignores_an_older_assignment_and_opens_nothing() -> None:
    node = Node(founds=False)

    assert node.assigner.hear(Assignment(2, B, 5, 300, 200), 0.0)
    assert not node.assigner.hear(Assignment(2, B, 4, 900, 0), 0.0)
    assert not node.assigner.hear(Assignment(1, C, 9, 900, 200), 0.0)
    node.assigner.open_ahead(0.0)
    assert (node.assigner.assignment, node.holdings.held) == (Assignment(2, B, 5, 300, 200), EMPTY)


def test_in_a_large_run_samples_are_reassigned_later_as_reservations_spread_more_slowly() -> None:
    node = Node()
    node.reservations.live = frozenset(NodeId(f"n{index}", 1) for index in range(127))
    node.assigner.open_ahead(0.0)
    node.holdings.held = Ranges()  # given to a node whose reservation is still on its way

    node.audit(0, 32)
    assert not node.assigner.reassigned
    node.audit(32, 33)
    assert node.assigner.reassigned == SIZE


def test_each_position_lasts_from_the_look_since_which_it_was_always_there() -> None:
    lasting = Lasting(8.0)
    looks = [(SPAN, 0.0), (Ranges(((0, 4),)), 4.0), (SPAN, 5.0), (SPAN, 7.9), (SPAN, 8.0), (SPAN, 13.0)]

    assert [str(lasting.observe(*look)) for look in looks] == [*["nothing"] * 4, "0-4", "0-10"]


def test_forgotten_positions_begin_again_and_the_others_go_on() -> None:
    lasting = Lasting(8.0)
    lasting.observe(SPAN, 0.0)

    lasting.forget(Ranges(((0, 4),)))
    assert str(lasting.observe(SPAN, 8.0)) == "4-10"
    lasting.restart()
    assert lasting.observe(SPAN, 9.0) == EMPTY

"""A node asks who would finish last, one at a time, and no ask is lost."""

from __future__ import annotations

from adpsgd_node.core.assignment.asking import TRIES, Asking
from adpsgd_node.core.assignment.config import AssignmentConfig
from adpsgd_node.core.assignment.message import MAX_WAITING, Reservation
from adpsgd_node.core.assignment.ranges import EMPTY, Ranges
from adpsgd_node.core.assignment.reservations import Reservations
from adpsgd_node.ids import NodeId

ME, A, B, C = (NodeId(name, 1) for name in ("me", "a", "b", "c"))


def owner(node: NodeId, held: int, *, number: int = 1, speed: float = 1.0) -> Reservation:
    ranges = Ranges(((0, held),)) if held else EMPTY
    return Reservation(node=node, number=number, held=ranges, load=held, speed=speed, batch=10)


def table(*reservations: Reservation) -> Reservations:
    known = Reservations(ME, 8.0)
    known.live = frozenset({ME, A, B, C})
    for reservation in reservations:
        known.hear(reservation, 0.0)
    return known


def choose(
    asking: Asking,
    reservations: Reservations,
    *,
    load: int = 0,
    batch: int = 10,
    assigner: NodeId | None = None,
    now: float = 0.0,
) -> NodeId | None:
    me = Reservation(node=ME, load=load, speed=1.0, batch=batch)
    return asking.silent(reservations.live, now) or asking.choose(me, reservations, assigner, now)


def test_the_node_that_would_finish_last_is_asked_not_the_one_with_most() -> None:
    reservations = table(owner(A, 900, speed=100.0), owner(B, 200), owner(C, 100))

    assert choose(Asking(AssignmentConfig(), 1 << 40), reservations) == B


def test_nobody_is_asked_who_would_finish_about_as_soon() -> None:
    reservations = table(owner(A, 130), owner(B, 90))

    assert choose(Asking(AssignmentConfig(), 1 << 40), reservations, load=100) is None
    assert choose(Asking(AssignmentConfig(), 1 << 40), reservations, load=80) == A


def test_nobody_is_asked_for_a_batch_that_its_owner_would_finish_first() -> None:
    reservations = table(owner(A, 50))

    assert choose(Asking(AssignmentConfig(), 1 << 40), reservations, batch=50) is None
    assert choose(Asking(AssignmentConfig(), 1 << 40), reservations, batch=40) == A


def test_the_assigner_is_asked_if_nobody_has_anything_to_spare() -> None:
    reservations = table(owner(A, 0), owner(B, 0))

    assert choose(Asking(AssignmentConfig(), 1 << 40), reservations, assigner=B) == B
    assert choose(Asking(AssignmentConfig(), 1 << 40), reservations, assigner=ME) is None
    assert choose(Asking(AssignmentConfig(), 1 << 40), table(owner(A, 100), owner(B, 0)), assigner=B) == A


def test_a_node_that_gave_nothing_is_asked_again_after_its_next_reservation() -> None:
    asking, reservations = Asking(AssignmentConfig(), 1 << 40), table(owner(A, 100))
    asking.answered(owner(A, 100), asking.begin(A, 0.0), given=False)

    assert choose(asking, reservations) is None
    reservations.hear(owner(A, 100, number=2), 1.0)
    assert choose(asking, reservations) == A


def test_a_silent_node_is_left_alone_for_a_while_and_then_gets_the_same_ask() -> None:
    config = AssignmentConfig()
    asking, reservations = Asking(config, 1 << 40), table(owner(A, 100), owner(B, 50))
    numbers = [asking.begin(A, float(second)) for second in range(TRIES)]

    assert asking.overdue(TRIES) is None
    assert choose(asking, reservations, now=TRIES) == B
    asking.answered(owner(B, 40), asking.begin(B, TRIES), given=True)
    assert choose(asking, reservations, now=2 * TRIES) == A
    assert {*numbers, asking.begin(A, 2 * TRIES)} == {1}


def test_an_ask_is_repeated_before_another_node_is_asked() -> None:
    asking = Asking(AssignmentConfig(), 1 << 40)

    for second in range(TRIES - 1):
        asking.begin(A, float(second))
        assert asking.overdue(second + 1.0) == A


def test_an_answer_counts_once_and_only_from_the_node_that_was_asked() -> None:
    asking = Asking(AssignmentConfig(), 1 << 40)
    number = asking.begin(A, 0.0)

    assert not asking.answered(owner(B, 0), number, given=True)
    assert not asking.answered(owner(A, 0), number + 1, given=True)
    assert asking.answered(owner(A, 0), number, given=True)
    assert not asking.answered(owner(A, 0), number, given=True)


def test_an_answer_from_a_node_that_is_gone_does_not_count() -> None:
    asking = Asking(AssignmentConfig(), 1 << 40)
    number = asking.begin(A, 0.0)

    asking.forget(lambda node: node == A)

    assert not asking.answered(owner(A, 0), number, given=True)


def test_no_more_asks_wait_than_a_reservation_can_list() -> None:
    asking = Asking(AssignmentConfig(), 1 << 40)
    for number in range(MAX_WAITING + 1):
        asking.begin(NodeId(f"n{number:02d}", 1), 0.0)

    assert asking.waiting == tuple(range(2, MAX_WAITING + 2))

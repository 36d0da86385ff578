"""A node asks who would finish last, one at a time, and no ask is lost; what it gets lets all finish together."""

from __future__ import annotations

from typing import Any

import pytest

from adpsgd_node.core.assignment.asking import TRIES, Asking, portion
from adpsgd_node.core.assignment.config import AssignmentConfig
from adpsgd_node.core.assignment.message import MAX_WAITING, Reservation
from adpsgd_node.core.assignment.ranges import Ranges
from adpsgd_node.core.assignment.reservations import Reservations
from adpsgd_node.ids import NodeId

ME, A, B, C = (NodeId(name, 1) for name in ("me", "a", "b", "c"))
CONFIG, SIZE = AssignmentConfig(), 1 << 40


def owner(
    node: NodeId, held: int, *, number: int = 1, speed: float = 1.0, batch: int = 10, drawn: int = 0
) -> Reservation:
    ranges = Ranges.of([(0, held)])
    return Reservation(node=node, number=number, held=ranges, load=held + drawn, speed=speed, batch=batch)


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


@pytest.mark.parametrize(
    ("owners", "me", "asked"),
    [
        pytest.param([owner(A, 900, speed=100.0), owner(B, 200), owner(C, 100)], {}, B, id="not who has most"),
        pytest.param([owner(A, 130), owner(B, 90)], {"load": 100}, None, id="would finish about as soon"),
        pytest.param([owner(A, 130), owner(B, 90)], {"load": 80}, A, id="would finish much later"),
        pytest.param([owner(A, 50)], {"batch": 50}, None, id="would finish that batch first"),
        pytest.param([owner(A, 50)], {"batch": 40}, A, id="would finish that batch later"),
        pytest.param([owner(A, 0), owner(B, 0)], {"assigner": B}, B, id="nothing to spare"),
        pytest.param([owner(A, 0), owner(B, 0)], {"assigner": ME}, None, id="assigns itself"),
        pytest.param([owner(A, 100), owner(B, 0)], {"assigner": B}, A, id="something to spare"),
    ],
)
def test_who_would_finish_last_is_asked_or_else_the_assigner(
    owners: list[Reservation], me: dict[str, Any], asked: NodeId | None
) -> None:
    assert choose(Asking(CONFIG, SIZE), table(*owners), **me) == asked


def test_a_node_that_gave_nothing_is_asked_again_after_its_next_reservation() -> None:
    asking, reservations = Asking(CONFIG, SIZE), table(owner(A, 100))
    asking.answered(owner(A, 100), asking.begin(A, 0.0), given=False)

    assert choose(asking, reservations) is None
    reservations.hear(owner(A, 100, number=2), 1.0)
    assert choose(asking, reservations) == A


def test_a_silent_node_is_left_alone_for_a_while_and_then_gets_the_same_ask() -> None:
    asking, reservations = Asking(CONFIG, SIZE), table(owner(A, 100), owner(B, 50))
    numbers = [asking.begin(A, float(second)) for second in range(TRIES)]

    assert asking.overdue(TRIES) is None
    assert choose(asking, reservations, now=TRIES) == B
    asking.answered(owner(B, 40), asking.begin(B, TRIES), given=True)
    assert choose(asking, reservations, now=2 * TRIES) == A
    assert {*numbers, asking.begin(A, 2 * TRIES)} == {1}


def test_an_answer_counts_once_and_only_from_the_node_that_was_asked_unless_that_is_gone() -> None:
    asking = Asking(CONFIG, SIZE)
    to_gone, number = asking.begin(C, 0.0), asking.begin(A, 0.0)
    asking.forget(lambda node: node == C)

    assert not asking.answered(owner(C, 0), to_gone, given=True)
    assert not asking.answered(owner(B, 0), number, given=True)
    assert not asking.answered(owner(A, 0), number + 1, given=True)
    assert asking.answered(owner(A, 0), number, given=True)
    assert not asking.answered(owner(A, 0), number, given=True)


def test_no_more_asks_wait_than_a_reservation_can_list() -> None:
    asking = Asking(CONFIG, SIZE)
    for number in range(MAX_WAITING + 1):
        asking.begin(NodeId(f"n{number:02d}", 1), 0.0)

    assert asking.waiting == tuple(range(2, MAX_WAITING + 2))


@pytest.mark.parametrize(
    ("members", "given"),
    [
        pytest.param([owner(A, 1000), owner(B, 0, speed=4.0)], 800, id="by their speeds"),
        pytest.param([owner(A, 1200), owner(B, 0), owner(C, 0, speed=2.0)], 300, id="a third node's part is left"),
        pytest.param([owner(A, 30, speed=10.0), owner(B, 0)], 0, id="the owner would finish a batch first"),
        pytest.param([owner(A, 10, drawn=10), owner(B, 0)], 10, id="the asker would finish a batch first"),
        pytest.param([owner(A, 3, drawn=10), owner(B, 0)], 3, id="less than a batch is left"),
        pytest.param([owner(A, 0, drawn=100), owner(B, 0)], 0, id="nothing is left"),
    ],
)
def test_the_second_node_gets_of_the_first_what_lets_all_finish_together(
    members: list[Reservation], given: int
) -> None:
    assert portion(members[1], members[0], members) == given


@pytest.mark.parametrize("speed", [0.0, 5e-324, 1e-9, 1e300, float("inf"), float("nan"), -1.0])
def test_a_speed_that_is_unknown_or_cannot_be_true_counts_as_an_average_one(speed: float) -> None:
    honest, liar = owner(A, 1000, speed=5.0), owner(B, 0, speed=speed)

    assert portion(liar, honest, [honest, liar]) == 500


@pytest.mark.parametrize("batch", [0, -10, 1 << 62])
def test_no_more_is_given_than_there_is_whatever_batch_is_claimed(batch: int) -> None:
    honest, liar = owner(A, 1000), owner(B, 0, speed=4.0, batch=batch)

    assert portion(liar, honest, [honest, liar]) == (1000 if batch > 0 else 0)

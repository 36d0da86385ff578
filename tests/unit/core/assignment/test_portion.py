"""What a node gives lets all finish together."""

from __future__ import annotations

import pytest

from adpsgd_node.core.assignment.asking import portion
from adpsgd_node.core.assignment.message import Reservation
from adpsgd_node.core.assignment.ranges import EMPTY, Ranges
from adpsgd_node.ids import NodeId


def node(name: str, held: int, speed: float, batch: int = 10, drawn: int = 0) -> Reservation:
    ranges = Ranges(((0, held),)) if held else EMPTY
    return Reservation(node=NodeId(name, 1), held=ranges, load=held + drawn, speed=speed, batch=batch)


def test_two_nodes_finish_together() -> None:
    owner, asker = node("a", 1000, 1.0), node("b", 0, 4.0)

    assert portion(asker, owner, [owner, asker]) == 800


def test_the_first_to_ask_leaves_their_part_to_the_others() -> None:
    owner, asker, other = node("a", 1200, 1.0), node("b", 0, 1.0), node("c", 0, 2.0)

    assert portion(asker, owner, [owner, asker, other]) == 300


def test_a_node_whose_speed_is_unknown_counts_as_an_average_one() -> None:
    owner, asker = node("a", 1000, 5.0), node("b", 0, 0.0)

    assert portion(asker, owner, [owner, asker]) == 500


def test_nothing_is_given_that_the_owner_would_finish_first() -> None:
    owner, asker = node("a", 30, 10.0), node("b", 0, 1.0)

    assert portion(asker, owner, [owner, asker]) == 0


def test_a_single_batch_is_given_if_the_asker_would_finish_it_first() -> None:
    owner, asker = node("a", 10, 1.0, drawn=10), node("b", 0, 1.0)

    assert portion(asker, owner, [owner, asker]) == 10


def test_less_than_a_batch_is_given_if_there_is_no_more() -> None:
    owner, asker = node("a", 3, 1.0, drawn=10), node("b", 0, 1.0)

    assert portion(asker, owner, [owner, asker]) == 3


def test_an_owner_with_nothing_left_gives_nothing() -> None:
    owner, asker = node("a", 0, 1.0, drawn=100), node("b", 0, 1.0)

    assert portion(asker, owner, [owner, asker]) == 0


@pytest.mark.parametrize("speed", [5e-324, 1e-9, 1e300, float("inf"), float("nan"), -1.0])
def test_a_speed_that_cannot_be_true_counts_as_an_average_one(speed: float) -> None:
    honest, liar = node("a", 1000, 5.0), node("b", 0, speed)

    assert portion(liar, honest, [honest, liar]) == 500


@pytest.mark.parametrize("batch", [0, -10, 1 << 62])
def test_no_more_is_given_than_there_is_whatever_batch_is_claimed(batch: int) -> None:
    owner, asker = node("a", 1000, 1.0), node("b", 0, 4.0, batch=batch)

    assert portion(asker, owner, [owner, asker]) == (1000 if batch > 0 else 0)

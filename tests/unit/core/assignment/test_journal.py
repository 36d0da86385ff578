"""An ask that is repeated gets the same answer, and what was given stays mentioned until it has arrived."""

from __future__ import annotations

from adpsgd_node.core.assignment.holdings import AnswerLog
from adpsgd_node.core.assignment.message import Reservation
from adpsgd_node.core.assignment.ranges import EMPTY, Ranges
from adpsgd_node.ids import NodeId

ASKER = NodeId("b", 1)
GIVEN = Ranges(((10, 20),))


def journal() -> AnswerLog:
    kept = AnswerLog()
    kept.record(ASKER, 3, GIVEN)
    return kept


def test_a_repeated_ask_gets_the_same_answer() -> None:
    assert journal().earlier(ASKER, 3) == GIVEN


def test_a_new_ask_has_no_answer_yet() -> None:
    assert journal().earlier(ASKER, 4) is None
    assert journal().earlier(NodeId("b", 2), 3) is None


def test_an_ask_from_before_the_last_answer_gets_nothing() -> None:
    assert journal().earlier(ASKER, 2) == EMPTY


def test_an_answer_is_on_the_way_until_the_asker_no_longer_waits_for_it() -> None:
    kept = journal()

    kept.hear(Reservation(node=ASKER, asks=2))
    kept.hear(Reservation(node=ASKER, asks=3, waiting=(3,)))
    assert kept.on_the_way == GIVEN
    kept.hear(Reservation(node=ASKER, asks=3))
    assert kept.on_the_way == EMPTY


def test_an_answer_that_its_asker_left_without_is_taken_back_once() -> None:
    kept = journal()
    left = Reservation(node=ASKER, asks=3, waiting=(3,), heir=NodeId("c", 1))

    assert kept.hear(left) == GIVEN
    assert (kept.hear(left), kept.on_the_way) == (EMPTY, EMPTY)
    assert kept.earlier(ASKER, 3) == EMPTY


def test_an_answer_that_its_asker_had_before_it_left_is_not_taken_back() -> None:
    assert journal().hear(Reservation(node=ASKER, asks=3, heir=NodeId("c", 1))) == EMPTY


def test_what_was_on_the_way_to_a_dead_node_is_no_longer_mentioned() -> None:
    kept = journal()

    kept.forget(lambda node: node == ASKER)

    assert kept.on_the_way == EMPTY

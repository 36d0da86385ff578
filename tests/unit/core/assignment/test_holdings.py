"""Samples are held, drawn, then trained; an answer is remembered; the speed of a node is that of its steps."""

from __future__ import annotations

import pytest

from adpsgd_node.core.assignment.holdings import AnswerLog, Holdings, Pace
from adpsgd_node.core.assignment.message import Reservation
from adpsgd_node.core.assignment.ranges import EMPTY, Ranges
from adpsgd_node.ids import NodeId

ASKER = NodeId("b", 1)
GIVEN = Ranges(((10, 20),))


def holdings(*spans: tuple[int, int], size: int = 100) -> Holdings:
    held = Holdings(size)
    held.held = Ranges(spans)
    return held


def test_the_lowest_positions_are_drawn_first() -> None:
    mine = holdings((5, 8), (20, 30))

    assert str(mine.draw(5)) == "5-8 20-22"
    assert (str(mine.held), str(mine.drawn), mine.load) == ("22-30", "5-8 20-22", 13)


def test_a_draw_ends_with_its_pass() -> None:
    mine = holdings((95, 105))

    assert [str(mine.draw(8)) for _ in range(3)] == ["95-100", "100-105", "nothing"]


def test_a_step_trains_what_was_drawn_first_and_nothing_that_was_not_drawn() -> None:
    mine = holdings((0, 20))
    mine.draw(4)
    mine.draw(4)

    assert mine.train(6) == 6
    assert (str(mine.trained), str(mine.drawn), mine.load) == ("0-6", "6-8", 14)
    assert (mine.train(10), str(mine.trained)) == (2, "0-8")


def test_what_was_drawn_and_no_step_uses_is_held_again_and_nothing_else() -> None:
    mine = holdings((0, 20))
    mine.draw(4)
    mine.take_back(mine.draw(4))
    assert (str(mine.held), str(mine.drawn), mine.load) == ("4-20", "0-4", 20)

    mine.train(2)
    mine.take_back(Ranges(((0, 50),)))
    assert (str(mine.held), str(mine.drawn), str(mine.trained)) == ("2-20", "nothing", "0-2")


def journal() -> AnswerLog:
    kept = AnswerLog()
    kept.record(ASKER, 3, GIVEN)
    return kept


def test_an_older_ask_gets_nothing_a_repeated_one_the_same_and_a_new_one_has_no_answer_yet() -> None:
    assert [journal().earlier(ASKER, number) for number in (2, 3, 4)] == [EMPTY, GIVEN, None]
    assert journal().earlier(NodeId("b", 2), 3) is None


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


def steady(steps: int = 10) -> Pace:
    """Train 8 samples a second."""
    pace = Pace()
    pace.begin(0.0)
    for step in range(1, steps + 1):
        pace.trained(8, float(step), more=True)
    return pace


def test_the_speed_is_unknown_during_the_first_step_unless_that_takes_longer_than_those_of_others() -> None:
    pace = steady(steps=0)

    assert pace.speed(5.0) == pace.speed(1.0, samples=8, usual=4.0) == 0.0
    assert pace.speed(10.0, samples=8, usual=4.0) == 0.8


def test_time_without_samples_does_not_count() -> None:
    pace = steady()
    pace.trained(8, 11.0, more=False)

    assert pace.speed(500.0) == pytest.approx(8.0)
    pace.begin(500.0)
    pace.trained(8, 501.0, more=False)
    assert pace.speed(501.0) == pytest.approx(8.0)


def test_a_node_that_hangs_becomes_slower() -> None:
    pace = steady()

    assert pace.speed(12.0) == pytest.approx(8.0)
    assert pace.speed(200.0) < 0.5


def test_the_current_step_runs_for_no_longer_than_the_last_one() -> None:
    pace = steady()

    assert (pace.elapsed_s(10.25), pace.elapsed_s(50.0)) == (0.25, 1.0)
    pace.trained(8, 11.0, more=False)
    assert pace.elapsed_s(12.0) == 0.0

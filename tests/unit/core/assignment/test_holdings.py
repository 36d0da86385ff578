"""Samples are held, drawn, then trained; what a loader drops is held again."""

from __future__ import annotations

from adpsgd_node.core.assignment.holdings import Holdings
from adpsgd_node.core.assignment.ranges import Ranges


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


def test_a_step_trains_what_was_drawn_first() -> None:
    mine = holdings((0, 20))
    mine.draw(4)
    mine.draw(4)

    assert mine.train(6) == 6
    assert (str(mine.trained), str(mine.drawn), mine.load) == ("0-6", "6-8", 14)


def test_samples_that_were_not_drawn_here_are_not_counted() -> None:
    mine = holdings((0, 20))
    mine.draw(4)

    assert mine.train(10) == 4
    assert str(mine.trained) == "0-4"


def test_what_no_step_uses_is_drawn_again() -> None:
    mine = holdings((0, 20))
    used, dropped = mine.draw(4), mine.draw(4)

    mine.take_back(dropped)
    mine.train(used.total)

    assert (str(mine.held), str(mine.drawn), str(mine.trained)) == ("4-20", "nothing", "0-4")


def test_only_what_was_drawn_can_be_taken_back() -> None:
    mine = holdings((0, 4))
    mine.draw(4)
    mine.train(2)

    mine.take_back(Ranges(((0, 50),)))

    assert (str(mine.held), str(mine.trained)) == ("2-4", "0-2")

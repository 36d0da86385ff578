"""Only positions that are in the set at every look count as lasting."""

from __future__ import annotations

from adpsgd_node.core.assignment.assigner import Lasting
from adpsgd_node.core.assignment.ranges import EMPTY, Ranges

SPAN = Ranges(((0, 10),))


def test_positions_last_if_they_were_there_at_all_looks() -> None:
    lasting = Lasting(8.0)

    assert [lasting.observe(SPAN, now).total for now in (0.0, 4.0, 7.9, 8.0)] == [0, 0, 0, 10]


def test_positions_that_were_away_once_begin_again() -> None:
    lasting = Lasting(8.0)
    lasting.observe(SPAN, 0.0)
    lasting.observe(Ranges(((0, 4),)), 4.0)

    assert str(lasting.observe(SPAN, 8.0)) == "0-4"
    assert str(lasting.observe(SPAN, 16.0)) == "0-10"


def test_each_position_has_its_own_time() -> None:
    lasting = Lasting(8.0)
    lasting.observe(Ranges(((0, 4),)), 0.0)
    lasting.observe(SPAN, 5.0)

    assert str(lasting.observe(SPAN, 8.0)) == "0-4"
    assert str(lasting.observe(SPAN, 13.0)) == "0-10"


def test_forgotten_positions_begin_again_and_the_others_go_on() -> None:
    lasting = Lasting(8.0)
    lasting.observe(SPAN, 0.0)

    lasting.forget(Ranges(((0, 4),)))
    assert str(lasting.observe(SPAN, 8.0)) == "4-10"
    lasting.restart()
    assert lasting.observe(SPAN, 9.0) == EMPTY

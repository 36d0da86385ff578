"""Daemon and trainer pass positions to each other through a table that both have in memory."""

from __future__ import annotations

import numpy as np

from adpsgd_node.core.assignment import Ranges
from adpsgd_node.model_buffer.assigned_table import ASSIGNED_TABLE_BYTES, ENTRIES, LISTED, AssignedTable, Supply


def table() -> tuple[AssignedTable, AssignedTable]:
    """Return the daemon's and the trainer's view of one table."""
    memory = np.zeros(ASSIGNED_TABLE_BYTES, np.uint8)
    return AssignedTable(memory), AssignedTable(memory)


def test_the_trainer_reads_ranges_in_order_also_after_the_table_was_full() -> None:
    daemon, trainer = table()
    for number in range(3 * ENTRIES):
        start = (1 << 62) - 10 * number - 5  # as large as any run needs
        daemon.append(start, start + 5)
        assert trainer.range(number) == (start, start + 5)
        assert trainer.range(number + 1) is None


def test_a_step_uses_no_more_than_was_drawn() -> None:
    daemon, trainer = table()
    daemon.append(0, 100)
    trainer.draw(10)
    trainer.draw(6)
    trainer.use(12)
    assert (daemon.drawn, daemon.trained) == (16, 12)
    trainer.use(12)  # the rest of that batch did not come from the table
    assert daemon.trained == 16


def test_of_too_many_ranges_the_reserve_loses_none_and_the_trained_ones_gain_none() -> None:
    daemon, trainer = table()
    many = Ranges.of((10 * number, 10 * number + 5) for number in range(2 * LISTED))
    daemon.reserve = trainer.trained_early = many
    assert not many - trainer.reserve
    assert daemon.trained_early == many.lowest(LISTED)


def test_the_next_script_finds_an_empty_table() -> None:
    daemon, trainer = table()
    daemon.append(0, 100)
    daemon.supply = Supply.FLOWING
    trainer.want(100, 8)
    assert daemon.wanted == (100, 8)
    trainer.draw(50)
    trainer.use(50)
    daemon.reserve = trainer.trained_early = Ranges(((100, 200),))
    daemon.clear()
    assert not trainer.reserve | daemon.trained_early
    assert trainer.supply is Supply.OPEN
    assert trainer.range(0) is None
    assert daemon.wanted == (0, 0)
    assert (trainer.drawn, trainer.trained) == (0, 0)

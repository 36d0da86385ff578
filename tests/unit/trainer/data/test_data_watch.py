"""Data is read before an unchanged script joins, and again to see whether it varies between epochs."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from torch.utils.data import DataLoader

from adpsgd_node.core.assignment.data_sums import NO_SUMS
from adpsgd_node.trainer.data import data_watch
from adpsgd_node.trainer.data.data_sums import read_sums
from adpsgd_node.trainer.data.data_watch import DataWatch, joining_with, sums_at_join

ROWS = range(100)


def variations(*epochs: range, resumed: bool = False) -> list[bool]:
    """Return `varies` of each message that a script with these epochs sends."""
    sent = []
    with joining_with(DataLoader(epochs[0]), [SimpleNamespace(state={"step": 1} if resumed else {})]):
        assert (sums_at_join().values, sums_at_join().resumed) == (read_sums(epochs[0]).values, resumed)
        watch = DataWatch(sent.append)
    assert sums_at_join() == NO_SUMS
    for data in epochs:
        watch.pass_begins(data, None)
    return [sums.varies for sums in sent]


@pytest.mark.parametrize(
    ("epochs", "resumed", "expected"),
    [
        ((ROWS, ROWS, ROWS), False, [False]),
        ((ROWS, ROWS[::-1], ROWS[::-1]), False, [False, True]),
        ((ROWS, ROWS, ROWS[::-1]), False, [False, True]),
        ((ROWS[60:], ROWS, ROWS), True, [False]),
        ((ROWS[:60], ROWS), False, [False, True]),
    ],
)
def test_data_that_varies_between_epochs_is_reported_once(epochs, resumed, expected, monkeypatch) -> None:
    monkeypatch.setattr(data_watch, "READING_PART", float("inf"))
    assert variations(*epochs, resumed=resumed) == expected


def test_short_epochs_are_not_all_read_again(monkeypatch) -> None:
    monkeypatch.setattr(data_watch, "READING_PART", 1e-12)
    assert variations(ROWS, ROWS, ROWS[::-1]) == [False]

"""The ranks of a node have the same answer to whether all of them have come to a validation."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from adpsgd_node.model_buffer.rank_memory import RankMemory
from adpsgd_node.trainer.ranks import meeting
from adpsgd_node.trainer.ranks.meeting import Meeting


class Ranks:
    """Three ranks, whose waits are counted."""

    def __init__(self) -> None:
        memory = RankMemory.create(2, 1, 16)
        memory.close()
        self.meetings = [Meeting(rank, memory.meeting, self._wait) for rank in range(3)]
        self.waits = 0

    def come(self, *numbers: int, place: str = "validation") -> list[bool]:
        """Let the first ranks come at once, each with its number."""
        with ThreadPoolExecutor(3) as threads:
            return list(threads.map(lambda one, number: one.all_come(number, place), self.meetings, numbers))

    def _wait(self, holds: Callable[[], bool]) -> None:
        self.waits += 1
        while not holds():
            time.sleep(0.001)


@pytest.fixture
def ranks(monkeypatch: pytest.MonkeyPatch) -> Ranks:
    monkeypatch.setattr(meeting, "MEETING_S", 0.02)
    return Ranks()


def test_ranks_that_all_come_meet_each_time(ranks: Ranks, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(meeting, "MEETING_S", 600)
    assert ranks.come(4, 4, 4) == ranks.come(6, 6, 6) == [True] * 3


@pytest.mark.parametrize("numbers", [(4,), (4, 4), (4, 4, 8), (8, 4, 4)])
def test_no_rank_has_met_if_one_is_elsewhere(ranks: Ranks, numbers: tuple[int, ...]) -> None:
    assert not any(ranks.come(*numbers))


def test_ranks_that_come_after_rank_0_has_gone_on_have_not_met(ranks: Ranks) -> None:
    assert [one.all_come(4, "validation") for one in ranks.meetings] == [False] * 3


def test_a_rank_other_than_0_that_validates_alone_goes_on(ranks: Ranks) -> None:
    assert not ranks.meetings[1].all_come(4, "validation")


def test_a_rank_waits_in_vain_once_at_a_place_and_at_few_places(ranks: Ranks) -> None:
    for number in range(1, 4):
        ranks.come(number)
    assert ranks.waits == 1
    for number in range(4, 9):
        ranks.come(number, place=f"line {number}")
    assert ranks.waits == meeting.MAX_FAILURES

"""A node's vote to end its run counts for as long as its script means it, and for one target alone."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from adpsgd_node.core.membership.event import EndVoted
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.progress import ProgressCounter, ProgressEntry
from adpsgd_node.core.run_state import RunState, Target
from adpsgd_node.daemon.finishing.early_end import EarlyEnd, vote_for_revision
from adpsgd_node.ids import Address, NodeId

FAR = 1_000_000


class Group:
    """Node a, what it knows of node b, and the run of both."""

    def __init__(self) -> None:
        self.a, self.b = (
            Member(NodeId(name, 1), Address(f"{name}:1"), 0, MemberState.ALIVE, Phase.TRAINING) for name in "ab"
        )
        self.state = RunState(target=Target(1, FAR))
        progress = ProgressCounter()
        progress.merge(ProgressEntry(member.id, 10, 100) for member in (self.a, self.b))
        self.progress = progress
        parts: Any = self  # the run's store and the membership, as far as the run's end goes
        self.end = EarlyEnd(parts, parts, lambda: Phase.TRAINING, lambda: None)

    @property
    def ended(self) -> bool:
        return self.state.target.samples < FAR

    target_reached = ended

    def end_command(self) -> str:
        return "`adpsgd-node set --samples 200`"

    @property
    def target_samples(self) -> int:
        return self.state.target.samples

    def end_here(self) -> None:
        self.state = self.state.with_target(self.progress.totals().samples)

    @property
    def swim(self) -> Any:
        live = [member for member in (self.a, self.b) if member.live]
        return SimpleNamespace(live=lambda: live, self_member=self.a, progress=self.progress)

    def post(self, event: EndVoted) -> None:
        self.a = replace(self.a, votes_end=event.vote)


@pytest.fixture
def group() -> Group:
    return Group()


def test_a_node_that_is_left_alone_with_its_vote_trains_on(group: Group) -> None:
    group.end.ask(vote=True)
    for state in (MemberState.DEAD, MemberState.LEFT):
        group.b = replace(group.b, state=state)
        group.end.end_if_voted()
        assert not group.ended


@pytest.mark.parametrize("withdrawn", [False, True])
def test_the_run_ends_once_both_ask_so_at_the_same_time(group: Group, withdrawn: bool) -> None:
    group.end.ask(vote=True)
    if withdrawn:
        group.end.withdraw()
    group.b = replace(group.b, votes_end=vote_for_revision(1))
    group.end.end_if_voted()
    assert group.ended is not withdrawn


def test_votes_do_not_end_a_run_that_goes_on_with_another_target(group: Group) -> None:
    group.end.ask(vote=True)
    group.state = group.state.with_target(2 * FAR)
    group.b = replace(group.b, votes_end=vote_for_revision(1))
    group.end.end_if_voted()
    assert not group.ended
    group.b = replace(group.b, votes_end=vote_for_revision(2))
    group.end.ask(vote=True)
    assert group.ended

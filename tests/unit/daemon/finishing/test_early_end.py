"""A vote to end the run counts for one target alone, and without the nodes that have left or are long dead."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from adpsgd_node.core.membership.event import EndVoted
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.run.progress import ProgressCounter, ProgressEntry
from adpsgd_node.core.run.run_state import RunState, Target
from adpsgd_node.daemon.finishing.early_end import EarlyEnd, vote_for_revision
from adpsgd_node.ids import Address, NodeId
from support.virtual_clock import in_virtual_time

FAR = 1_000_000
VOTE = vote_for_revision(1)


class Group:
    """Node a, what it knows of the other nodes, and the run of all."""

    def __init__(self, names: str = "ab") -> None:
        self.known = {
            name: Member(NodeId(name, 1), Address(f"{name}:1"), 0, MemberState.ALIVE, Phase.TRAINING) for name in names
        }
        self.state = RunState(target=Target(1, FAR))
        self.progress = ProgressCounter()
        self.progress.merge(ProgressEntry(member.id, 10, 100) for member in self.known.values())
        self._gone_since: dict[str, float] = {}
        self.swim: Any = self  # also the run's store and the membership, as far as the run's end goes
        self.end = EarlyEnd(self.swim, self.swim, lambda: Phase.TRAINING, lambda: None)

    def change(self, names: str, **fields: Any) -> None:
        for name in names:
            self.known[name] = replace(self.known[name], **fields)
            self._gone_since.pop(name, None)
            if not self.known[name].live:
                self._gone_since[name] = asyncio.get_running_loop().time()
        self.end.end_if_voted()

    def forget(self, names: str) -> None:
        for name in names:
            del self.known[name]
            self._gone_since.pop(name, None)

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
    def self_member(self) -> Member:
        return self.known["a"]

    def members(self) -> list[Member]:
        return list(self.known.values())

    def live(self) -> list[Member]:
        return [member for member in self.known.values() if member.live]

    def gone_since(self, name: str) -> float | None:
        return self._gone_since.get(name)

    def post(self, event: EndVoted) -> None:
        self.known["a"] = replace(self.known["a"], votes_end=event.vote)


@in_virtual_time
async def test_nodes_that_have_left_do_not_count_even_once_they_are_forgotten() -> None:
    group = Group("abc")
    group.change("bc", state=MemberState.LEFT)
    group.forget("bc")
    group.end.ask(vote=True)
    assert group.ended


@in_virtual_time
async def test_a_node_that_has_left_and_is_back_counts_again() -> None:
    group = Group()
    group.change("b", state=MemberState.LEFT)
    group.change("b", state=MemberState.ALIVE, phase=Phase.INITIALIZING)
    group.end.ask(vote=True)
    assert not group.ended


@pytest.mark.parametrize("ever_seen", [True, False])
@in_virtual_time
async def test_the_survivor_of_two_stops_at_once_and_leaves_the_run_open(ever_seen: bool) -> None:
    group = Group()
    group.change("b", state=MemberState.DEAD) if ever_seen else group.forget("b")
    group.end.ask(vote=True)
    assert group.end.stops_here
    assert not group.ended, "b may only be cut off"


@pytest.mark.parametrize("voters", ["ab", "bc"])
@in_virtual_time
async def test_a_minority_that_is_cut_off_stops_but_leaves_the_runs_target(voters: str) -> None:
    group = Group("abcdefg")
    group.change(voters, votes_end=VOTE)
    for name in "defg":
        assert not group.end.stops_here
        group.change(name, state=MemberState.DEAD)
    assert group.end.stops_here
    assert group.state.target == Target(1, FAR)
    group.state = group.state.with_target(2 * FAR)
    assert not group.end.stops_here


@in_virtual_time
async def test_most_nodes_of_the_larger_part_end_the_run() -> None:
    group = Group("abcde")
    group.change("de", state=MemberState.DEAD)
    group.end.ask(vote=True)
    assert not group.ended
    assert not group.end.stops_here
    group.change("b", votes_end=VOTE)
    assert group.ended


@pytest.mark.parametrize("withdrawn", [False, True])
async def test_the_run_ends_once_both_ask_so_at_the_same_time(withdrawn: bool) -> None:
    group = Group()
    group.end.ask(vote=True)
    if withdrawn:
        group.end.withdraw()
    group.change("b", votes_end=VOTE)
    assert group.ended is not withdrawn


async def test_votes_do_not_end_a_run_that_goes_on_with_another_target() -> None:
    group = Group()
    group.end.ask(vote=True)
    group.state = group.state.with_target(2 * FAR)
    group.change("b", votes_end=VOTE)
    assert not group.ended
    group.change("b", votes_end=vote_for_revision(2))
    group.end.ask(vote=True)
    assert group.ended

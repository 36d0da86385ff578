"""Most of the nodes that have trained a run end it early."""

from __future__ import annotations

from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.daemon.finishing.early_end import EndVote, count_votes, vote_for_revision
from adpsgd_node.ids import Address, NodeId


def member(name: str, phase: Phase = Phase.TRAINING, *, votes: bool = False, revision: int = 1) -> Member:
    vote = vote_for_revision(revision) if votes else 0
    return Member(NodeId(name, 1), Address(f"{name}:1"), 0, MemberState.ALIVE, phase, votes_end=vote)


def count(*live: Member, trained: str = "") -> EndVote:
    return count_votes(live, trained, 1)


def test_more_than_half_of_those_that_train_decide() -> None:
    assert count(member("a", votes=True), member("b", votes=True), member("c")).carried
    assert count(member("a", votes=True)).carried
    assert not count(member("a", votes=True), member("b")).carried
    assert not count().carried
    assert not count(member("a", Phase.IDLE), member("b", Phase.FINISHED)).carried


def test_a_node_that_has_asked_and_stopped_counts_on_both_sides() -> None:
    assert count(member("a", Phase.SETTLING, votes=True), member("b")) == EndVote(1, 2)


def test_a_node_whose_loop_was_over_does_not_count() -> None:
    assert count(member("a", Phase.SETTLING), member("b", votes=True), trained="ab") == EndVote(1, 1)


def test_a_node_that_has_trained_counts_while_it_is_gone_or_restarts() -> None:
    voter = member("a", votes=True)
    assert count(voter, trained="ab") == EndVote(1, 2), "b reboots, or the network has cut a off"
    for phase in (Phase.JOINING, Phase.IDLE, Phase.INITIALIZING, Phase.DRAINING):
        assert count(voter, member("b", phase, votes=True), trained="ab") == EndVote(1, 2)


def test_a_node_that_never_trained_does_not_count() -> None:
    assert count(member("a", votes=True), member("b", Phase.IDLE), trained="a") == EndVote(1, 1)


def test_a_vote_is_void_once_the_run_has_another_target() -> None:
    old, new = member("a", Phase.FINISHED, votes=True, revision=1), member("b")
    assert count_votes([old, new], "ab", 1).votes == 1
    assert count_votes([old, new], "ab", 2) == EndVote(0, 1)


def test_two_parts_of_a_run_that_do_not_hear_each_other_never_both_decide() -> None:
    names = "abcde"
    for size in range(len(names) + 1):
        parts = (names[:size], names[size:])
        assert sum(count(*(member(name, votes=True) for name in part), trained=names).carried for part in parts) <= 1

"""Which claims about a member are believed, how long a suspect has, what is passed on, and who is remembered."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from adpsgd_node.core.membership.config import MembershipConfig
from adpsgd_node.core.membership.member import Member, MemberState, Phase, supersedes
from adpsgd_node.core.membership.roster import (
    MAX_LEAP,
    Dissemination,
    Suspicions,
    credible,
    least_suspicion_s,
    retransmit_limit,
    suspicion_timeout_s,
)
from adpsgd_node.core.membership.table import Table
from adpsgd_node.ids import Address, NodeId
from support.swim_driver import member, suspect

KNOWN = Member(NodeId("b", 7), Address("b:1"), 5, MemberState.ALIVE, Phase.TRAINING)
LATER_LIFE = replace(KNOWN, id=NodeId("b", 8))
CONFIG = MembershipConfig(minimum_suspicion_s=4.0, suspicion_max_factor=6.0, suspicion_confirmations=3)


def test_precedence_is_a_total_order_by_boot_then_incarnation_then_state() -> None:
    states = (MemberState.ALIVE, MemberState.SUSPECT, MemberState.DEAD, MemberState.LEFT)
    claims = [member("b", state, incarnation, boot) for boot in (1, 2) for incarnation in (0, 1) for state in states]
    for earlier, later in itertools.combinations(claims, 2):
        assert supersedes(later, earlier)
        assert not supersedes(earlier, later)


@pytest.mark.parametrize(
    "claim",
    [
        replace(KNOWN, incarnation=6, phase=Phase.SETTLING),
        replace(KNOWN, state=MemberState.SUSPECT, suspected_by="c"),
        replace(KNOWN, state=MemberState.DEAD),
        replace(KNOWN, incarnation=5 + MAX_LEAP),
        LATER_LIFE,
    ],
)
def test_news_are_taken_as_they_come(claim: Member) -> None:
    assert credible(claim, KNOWN) is claim


def test_incarnation_that_nobody_can_have_reached_is_not_believed() -> None:
    assert credible(replace(KNOWN, incarnation=6 + MAX_LEAP), KNOWN) is None
    assert credible(replace(KNOWN, incarnation=1 + MAX_LEAP), None) is None
    assert credible(replace(LATER_LIFE, incarnation=1 + MAX_LEAP), KNOWN) is None


@pytest.mark.parametrize("state", [MemberState.DEAD, MemberState.LEFT])
def test_grave_of_a_life_that_nobody_saw_only_casts_suspicion_on_the_one_that_lives(state: MemberState) -> None:
    assert credible(replace(LATER_LIFE, state=state), KNOWN) == replace(KNOWN, state=MemberState.SUSPECT)
    dead = replace(KNOWN, state=MemberState.DEAD)
    assert credible(replace(LATER_LIFE, state=state), dead) == replace(LATER_LIFE, state=state)
    assert credible(replace(LATER_LIFE, state=state), None) == replace(LATER_LIFE, state=state)


def test_least_time_grows_with_the_logarithm_of_the_members() -> None:
    config = MembershipConfig(suspicion_multiplier=4.0, minimum_suspicion_s=0.1)
    assert least_suspicion_s(config, 10) == pytest.approx(4.0)
    assert least_suspicion_s(config, 1000) == pytest.approx(12.0)


def test_time_falls_from_the_longest_to_the_least_as_members_agree() -> None:
    times = [suspicion_timeout_s(CONFIG, 10, confirmations) for confirmations in range(4)]
    assert times == pytest.approx([24.0, 14.0, 8.15, 4.0], abs=0.01)


def test_a_suspect_has_the_least_time_once_all_agree_who_can() -> None:
    assert suspicion_timeout_s(CONFIG, 2, 0) == 4.0
    assert suspicion_timeout_s(MembershipConfig(suspicion_confirmations=0), 100, 0) == 4.0
    assert suspicion_timeout_s(CONFIG, 3, 0) == 24.0
    assert suspicion_timeout_s(CONFIG, 3, 1) == pytest.approx(4.0)


def test_each_accuser_counts_once_up_to_those_wanted_and_whoever_passes_it_on_not_at_all() -> None:
    suspicions = Suspicions(CONFIG)
    assert suspicions.begin(suspect("s", "a"), 10, 100.0) == 124.0
    deadlines = [suspicions.confirm(suspect("s", by), 101.0) for by in ("a", "", "b", "b", "c", "d", "e")]
    assert deadlines[:4] == [None, None, pytest.approx(114.0), None]
    assert deadlines[4:] == [pytest.approx(108.15, abs=0.01), pytest.approx(104.0), None]


def test_time_that_would_have_been_over_already_is_over_now_unless_the_suspicion_has_ended() -> None:
    suspicions = Suspicions(CONFIG)
    suspicions.begin(suspect("s", "a"), 3, 100.0)
    assert suspicions.confirm(suspect("s", "b"), 110.0) == 110.0
    suspicions.end("s")
    assert suspicions.confirm(suspect("s", "c"), 111.0) is None


def test_a_suspicion_that_a_remembered_death_hastens_has_the_least_time_from_its_beginning() -> None:
    suspicions = Suspicions(CONFIG)
    suspicions.begin(suspect("s", "a"), 10, 100.0)
    assert suspicions.shorten("s", 101.0) == 104.0
    assert suspicions.shorten("s", 102.0) is None
    assert suspicions.shorten("stranger", 102.0) is None


def names(members: tuple[Member, ...]) -> list[str]:
    return [member.name for member in members]


@pytest.mark.parametrize(("members", "limit"), [(1, 8), (9, 8), (99, 8), (100, 12), (1000, 16)])
def test_retransmit_limit_grows_with_the_logarithm_of_the_members(members: int, limit: int) -> None:
    assert retransmit_limit(4, members) == limit


def test_news_sent_least_goes_first() -> None:
    queue = Dissemination(10)
    queue.add(member("a"))
    assert names(queue.take(1, 4)) == ["a"]
    queue.add(member("b"))
    assert names(queue.take(1, 4)) == ["b"]
    assert sorted(names(queue.take(2, 4))) == ["a", "b"]


def test_newer_news_of_a_member_replaces_older_and_starts_afresh() -> None:
    queue = Dissemination(10)
    queue.add(member("a", incarnation=1))
    queue.take(1, 2)
    queue.add(member("a", incarnation=2))
    assert [member.incarnation for _ in range(3) for member in queue.take(5, 2)] == [2, 2]


def test_full_queue_drops_what_was_sent_most() -> None:
    queue = Dissemination(2)
    queue.add(member("a"))
    queue.take(1, 9)
    queue.add(member("b"))
    queue.add(member("c"))
    assert len(queue) == 2
    assert sorted(names(queue.take(5, 9))) == ["b", "c"]


def test_members_are_sorted_by_name_and_only_the_dead_have_graves_until_they_return() -> None:
    table = Table(MembershipConfig())
    for name, state in zip("cabd", ("ALIVE", "SUSPECT", "DEAD", "LEFT"), strict=True):
        table.put(member(name, MemberState[state]), 0.0)
    assert (names(table.live()), names(table.dead()), names(table.members())) == (["a", "c"], ["b"], list("abcd"))
    assert table.get("d") is not None
    table.put(member("b"), 1.0)
    assert (names(table.live()), table.dead()) == (["a", "b", "c"], ())


def test_grave_is_forgotten_after_its_time() -> None:
    table = Table(MembershipConfig(tombstone_s=10.0))
    table.put(member("a", MemberState.DEAD), 0.0)
    table.purge(10.0)
    assert table.get("a") is not None
    table.purge(10.1)
    assert table.get("a") is None


def test_oldest_grave_makes_room_when_there_are_too_many() -> None:
    table = Table(MembershipConfig(max_tombstones=2))
    for name in "abc":
        table.put(member(name, MemberState.DEAD), 0.0)
    assert [known.name for known in table.dead()] == ["b", "c"]

"""Tables are compared now and then, and urgent news is passed on at once."""

from __future__ import annotations

from dataclasses import replace

import pytest

from adpsgd_node.core.membership import Member, MemberState, Phase, Swim
from adpsgd_node.core.membership.config import MembershipConfig
from adpsgd_node.core.membership.event import AskToJoin, SendPacket
from adpsgd_node.core.membership.roster import least_suspicion_s
from adpsgd_node.core.membership.sync import BURSTS_PER_PROBE, MAX_TRIES, TOLD_AT_ONCE, sync_interval_s
from support.swim_driver import answered, member, packet, sent, state, suspect, swim

CONFIG = MembershipConfig()


def questions(*, answers: bool) -> list[float]:
    """Return when a node that knows nine others asks one of them, in the time of one interval."""
    # Probes are rare here, so that nobody is found silent.
    node = swim(MembershipConfig(probe_interval_s=1000.0, sync_interval_s=30.0, join_answer_timeout_s=5.0))
    node.handle(packet(*map(member, "bcdefghij")), 0.1)
    asked: list[float] = []
    while (due := node.deadline()) is not None and due < (asked[0] if asked else 30.0) + 22.0:
        for effect in node.expire(due):
            if isinstance(effect, AskToJoin):
                asked.append(due)
                if answers:
                    node.handle(answered(effect.seed.split(":")[0]), due)
    return asked


def test_one_member_is_asked_in_an_interval_and_a_few_others_if_nobody_answers() -> None:
    assert len(questions(answers=True)) == 1
    first, *others = questions(answers=False)
    assert others == pytest.approx([first + 5.0 * turn for turn in range(1, MAX_TRIES)])


@pytest.mark.parametrize(("members", "times"), [(1, 1), (32, 1), (33, 2), (64, 2), (65, 3), (1000, 6), (4096, 8)])
def test_interval_grows_by_one_with_each_doubling_beyond_32_members(members: int, times: int) -> None:
    assert sync_interval_s(MembershipConfig(sync_interval_s=30.0), members) == times * 30.0


@pytest.mark.parametrize(("known", "begun"), [(member("z"), 1.0), (suspect("z", "c"), 0.1)])
def test_a_death_that_another_node_remembers_leaves_the_least_time_to_refute(known: Member, begun: float) -> None:
    # Probes are rare here, so that only what is told counts; and no look at the clock is late.
    config = MembershipConfig(probe_interval_s=1000.0, suspicion_multiplier=0.001, pause_tolerance_s=100.0)
    node = swim(config)
    node.handle(packet(*map(member, "bcdefghi"), known), 0.1)
    node.handle(answered("b", member("z", MemberState.DEAD)), 1.0)
    least_s = least_suspicion_s(config, len(node.live()))
    for after_s, expected in ((least_s - 0.1, MemberState.SUSPECT), (least_s + 0.1, MemberState.DEAD)):
        node.expire(begun + after_s)
        assert state(node, "z") is expected


def machine() -> Swim:
    """Return a node that knows b to g and j."""
    node = swim()
    assert told(node, 0.01, *map(member, "bcdefgj")) == [], "new members are no urgent news"
    return node


def told(node: Swim, now: float, *updates: Member) -> list[SendPacket]:
    return sent(node.handle(packet(member("g"), *updates), now))


def test_suspicion_refutation_death_and_leave_are_passed_on_at_once() -> None:
    node = machine()
    changes = [
        member("b", MemberState.SUSPECT),
        member("b", MemberState.ALIVE, 1),
        member("b", MemberState.DEAD, 1),
        member("c", MemberState.LEFT),
    ]
    for turn, change in enumerate(changes, start=1):
        packets = told(node, 2.0 * turn, change)
        assert len({each.address for each in packets}) == TOLD_AT_ONCE
        assert all(each.packet.updates[0] == change for each in packets)


def test_what_is_known_already_or_only_another_phase_is_not_urgent() -> None:
    node = machine()
    told(node, 2.0, member("b", MemberState.SUSPECT))
    assert told(node, 4.0, member("b", MemberState.SUSPECT)) == []
    assert told(node, 6.0, replace(member("c"), incarnation=1, phase=Phase.TRAINING)) == []


def test_many_changes_at_once_make_only_so_many_packets() -> None:
    node = machine()
    packets = [told(node, 2.0 + 0.01 * turn, member(name, MemberState.SUSPECT)) for turn, name in enumerate("bcde")]
    assert [len(each) for each in packets] == [TOLD_AT_ONCE, 0, 0, 0]
    later = told(node, 2.0 + CONFIG.probe_interval_s / BURSTS_PER_PROBE, member("f", MemberState.SUSPECT))
    assert {update.name for update in later[0].packet.updates} >= set("bcdef")

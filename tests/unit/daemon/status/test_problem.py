"""What is wrong is said in words, with whom it concerns and what to do."""

from __future__ import annotations

from dataclasses import replace

import pytest

from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import MemberState, Phase
from adpsgd_node.daemon.status.problem import ProblemGroup, problems
from adpsgd_node.wire.admin import MemberStatus, Status
from support.run_pictures import healthy, large, large_hurt, one_dead, partitioned, stalled
from support.status import example_status


def changed(status: Status, name: str, **changes: object) -> Status:
    """Change what is known of one member."""

    def change(entry: MemberStatus) -> MemberStatus:
        return replace(entry, member=replace(entry.member, **changes)) if entry.member.name == name else entry

    return replace(status, members=tuple(map(change, status.members)))


def second_is(count: int = 1, **changes: object) -> Status:
    """Return a healthy run but for the entries of `count` members, from the second on."""
    own, *others = healthy().members
    return replace(healthy(), members=(own, *(replace(entry, **changes) for entry in others[:count]), *others[count:]))


@pytest.mark.parametrize(
    ("status", "nodes", "what", "remedy"),
    [
        (one_dead(), ("birch-3",), "No answer for 4 min.", "restart it"),
        (partitioned(), ("birch-1", "birch-2", "birch-3", "birch-4"), "", "network"),
        (changed(healthy(), "amber-2", phase=Phase.POISONED), ("amber-2",), "not finite", "restart amber-2"),
        (changed(healthy(), "birch-2", state=MemberState.LEFT, failed=True), ("birch-2",), "script failed", ""),
        (second_is(quarantine="norm jump"), ("amber-2",), "norm jump", ""),
        (second_is(2, quarantine="jump"), ("amber-2", "amber-3"), "amber-2: jump, amber-3: jump", "likely in amber-1"),
        (large_hurt(), tuple(f"node-{number}" for number in range(13, 128, 10)), "for 2 min to 18 min.", ""),
    ],
)
def test_one_cause_is_one_problem_with_its_nodes_and_its_remedy(status: Status, nodes, what: str, remedy: str) -> None:
    (problem,) = problems(status)
    assert problem.nodes == nodes
    assert what in problem.what
    assert remedy in problem.remedy


def test_healthy_run_has_none() -> None:
    assert problems(healthy()) == problems(changed(healthy(), "birch-2", state=MemberState.LEFT)) == ()


def test_nodes_that_fell_silent_one_after_the_other_are_several() -> None:
    since = {"birch-1": 30.0, "birch-2": 600.0, "birch-3": 640.0, "birch-4": 690.0}
    members = tuple(replace(entry, gone_s=since.get(entry.member.name)) for entry in partitioned().members)
    found = problems(replace(partitioned(), members=members))
    assert [problem.nodes for problem in found] == [("birch-1",), ("birch-2", "birch-3", "birch-4")]


def test_a_problem_without_a_kind_is_shown_in_the_members_own_words() -> None:
    status = second_is(report=SelfReport(problem="stalled: no step for 340 s", stalled=True))
    assert problems(status) == (ProblemGroup(("amber-2",), "Stalled: no step for 340 s.", ""),)


def test_all_problems_of_the_asked_node_come_first_with_their_remedies() -> None:
    first, second, third = problems(replace(one_dead(), findings=example_status().findings))
    assert first == ProblemGroup(("amber-1",), "Clock stands still. It shows 1970.", "Wind it up.")
    assert (second, third.nodes) == (ProblemGroup(("amber-1",), "Late.", ""), ("birch-3",))


def test_what_others_say_of_themselves_is_told_with_a_remedy_that_names_them() -> None:
    hanging, diverged = problems(stalled())
    assert (hanging.nodes, hanging.what[:20]) == (("amber-3",), "Its script is stuck.")
    assert "node.busy" in hanging.remedy
    assert (diverged.nodes, diverged.what[:8]) == (("birch-4",), "Its loss")
    assert "restart birch-4" in diverged.remedy


def test_problem_of_many_nodes_does_not_hide_that_of_one() -> None:
    status = changed(large(), "node-127", phase=Phase.POISONED)
    full = [
        replace(entry, report=SelfReport(problem=f"the disk of {entry.member.name} is full", problem_kind="storage"))
        for entry in status.members[1:101]
    ]
    many, one = problems(replace(status, members=(status.members[0], *full, *status.members[101:])))
    assert len(many.nodes) == 100
    assert many.what == "They have the same kind of problem. node-1: The disk of node-1 is full."
    assert one.nodes == ("node-127",)

"""What is wrong is said in words, with whom it concerns and what to do."""

from __future__ import annotations

from dataclasses import replace

from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import MemberState, Phase
from adpsgd_node.daemon.status.problem import ProblemGroup, problems
from adpsgd_node.wire.admin import Finding, MemberStatus, Status
from support.run_pictures import healthy, large, large_hurt, one_dead, partitioned, stalled
from support.status import example_status


def changed(status: Status, name: str, **changes: object) -> Status:
    """Change what is known of one member."""

    def change(entry: MemberStatus) -> MemberStatus:
        return replace(entry, member=replace(entry.member, **changes)) if entry.member.name == name else entry

    return replace(status, members=tuple(map(change, status.members)))


def test_healthy_run_has_none() -> None:
    assert problems(healthy()) == ()


def test_silent_node_is_named_with_how_to_bring_it_back() -> None:
    (problem,) = problems(one_dead())
    assert problem.nodes == ("birch-3",)
    assert problem.what == "No answer for 4 min."
    assert "restart it" in problem.remedy


def test_nodes_that_fell_silent_together_are_one_problem_of_the_network() -> None:
    (problem,) = problems(partitioned())
    assert problem.nodes == ("birch-1", "birch-2", "birch-3", "birch-4")
    assert "network" in problem.remedy


def test_nodes_that_fell_silent_one_after_the_other_are_several() -> None:
    status = partitioned()
    since = {"birch-1": 30.0, "birch-2": 600.0, "birch-3": 640.0, "birch-4": 690.0}
    members = tuple(replace(entry, gone_s=since.get(entry.member.name)) for entry in status.members)
    found = problems(replace(status, members=members))
    assert [problem.nodes for problem in found] == [("birch-1",), ("birch-2", "birch-3", "birch-4")]


def test_what_others_say_of_themselves_is_told_with_a_remedy_that_names_them() -> None:
    hanging, diverged = problems(stalled())
    assert (hanging.nodes, hanging.what[:20]) == (("amber-3",), "Its script is stuck.")
    assert "node.busy" in hanging.remedy
    assert (diverged.nodes, diverged.what[:8]) == (("birch-4",), "Its loss")
    assert "restart birch-4" in diverged.remedy


def test_member_of_an_earlier_version_is_shown_with_its_own_words_only() -> None:
    report = SelfReport(problem="stalled: no step for 340 s", stalled=True)
    status = healthy()
    members = (status.members[0], replace(status.members[1], report=report), *status.members[2:])
    assert problems(replace(status, members=members)) == (
        ProblemGroup(("amber-2",), "Stalled: no step for 340 s.", ""),
    )


def test_member_whose_report_has_not_arrived_is_judged_by_its_phase() -> None:
    status = changed(healthy(), "amber-2", phase=Phase.POISONED)
    (problem,) = problems(status)
    assert "not finite" in problem.what
    assert "restart amber-2" in problem.remedy


def test_own_problem_comes_first_and_once() -> None:
    status = replace(one_dead(), findings=(Finding("storage", "cannot write a checkpoint to /out: no space left"),))
    assert [problem.nodes for problem in problems(status)] == [("amber-1",), ("birch-3",)]
    assert problems(status)[0].what == "Cannot write a checkpoint to /out: no space left."


def test_all_problems_of_the_asked_node_are_listed_with_their_remedies() -> None:
    found = problems(replace(healthy(), findings=example_status().findings))
    assert found == (
        ProblemGroup(("amber-1",), "Clock stands still. It shows 1970.", "Wind it up."),
        ProblemGroup(("amber-1",), "Late.", ""),
    )


def test_member_that_left_is_a_problem_only_if_its_script_failed() -> None:
    assert problems(changed(healthy(), "birch-2", state=MemberState.LEFT)) == ()
    (problem,) = problems(changed(healthy(), "birch-2", state=MemberState.LEFT, failed=True))
    assert "script failed" in problem.what


def test_member_in_quarantine_is_one() -> None:
    status = healthy()
    members = (status.members[0], replace(status.members[1], quarantine="norm jump"), *status.members[2:])
    (problem,) = problems(replace(status, members=members))
    assert problem.nodes == ("amber-2",)
    assert "norm jump" in problem.what


def test_members_in_quarantine_are_one_problem_of_all_of_them() -> None:
    status = healthy()
    members = (status.members[0], *(replace(entry, quarantine="norm jump") for entry in status.members[1:3]))
    (problem,) = problems(replace(status, members=members))
    assert problem.nodes == ("amber-2", "amber-3")
    assert "amber-1 has paused averaging with amber-2: norm jump, amber-3: norm jump." in problem.what
    assert "the fault is more likely in amber-1" in problem.remedy


def test_many_nodes_that_died_one_after_the_other_are_one_problem_with_the_latest_first() -> None:
    (problem,) = problems(large_hurt())
    assert problem.nodes == tuple(f"node-{number}" for number in range(13, 128, 10))
    assert problem.what == "No answer for 2 min to 18 min."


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

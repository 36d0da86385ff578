"""Each member has one condition, and those that need a look come first."""

from __future__ import annotations

from dataclasses import replace

import pytest

from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import MemberState, Phase
from adpsgd_node.daemon.status.summary import by_condition
from adpsgd_node.wire.admin import Status
from support.run_pictures import large, large_ending, large_hurt


@pytest.mark.parametrize(
    ("status", "counts"),
    [
        (large(), [("training", 128)]),
        (large_hurt(), [("dead", 12), ("slow", 13), ("training", 103)]),
        (large_ending(), [("dead", 12), ("settling", 2), ("agreed", 88), ("finished", 26)]),
    ],
)
def test_members_are_counted_with_the_worst_first(status: Status, counts: list[tuple[str, int]]) -> None:
    groups = by_condition(status.members)
    assert [(condition, len(entries)) for condition, entries in groups.items()] == counts
    for entries in groups.values():
        speeds = [entry.samples_per_s or 0.0 for entry in entries]
        assert speeds == sorted(speeds)


@pytest.mark.parametrize(
    ("of_member", "of_entry", "condition"),
    [
        ({"state": MemberState.LEFT, "failed": True}, {}, "failed"),
        ({"state": MemberState.LEFT, "phase": Phase.DRAINING}, {}, "left"),
        ({"state": MemberState.SUSPECT}, {}, "suspect"),
        ({"phase": Phase.POISONED}, {"report": SelfReport(problem="NaN")}, "not finite"),
        ({}, {"report": SelfReport(stalled=True, problem="stuck"), "samples_per_s": 0.0}, "stalled"),
        ({}, {"report": SelfReport(problem="disk is full")}, "with a problem"),
        ({}, {"quarantine": "norm jump"}, "with a problem"),
        ({}, {"report": SelfReport(busy="validation"), "samples_per_s": 0.0}, "training"),
        ({}, {"report": None, "samples_per_s": None}, "training"),
        *(({"phase": phase}, {}, phase.name.lower()) for phase in Phase if phase is not Phase.POISONED),
    ],
)
def test_condition_is_what_matters_most_about_a_member(of_member: dict, of_entry: dict, condition: str) -> None:
    first, *others = large().members
    entry = replace(first, member=replace(first.member, **of_member), **of_entry)
    assert [each for each, entries in by_condition([entry, *others]).items() if entry in entries] == [condition]

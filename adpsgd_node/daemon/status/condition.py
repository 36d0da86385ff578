"""Sort the members of a run by their condition, so that a large run can show those first that need a look."""

from __future__ import annotations

import enum
import statistics
from collections.abc import Sequence

from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import MemberState, Phase
from adpsgd_node.wire.admin import MemberStatus

SLOW = 0.5
"""A member is slow below this part of the median speed of all that train."""


class Condition(enum.StrEnum):
    """What matters most about a member. Those that need a look come first; the values follow a number of nodes."""

    FAILED = "failed"
    DEAD = "dead"
    POISONED = "not finite"
    STALLED = "stalled"
    PROBLEM = "with a problem"
    SUSPECT = "suspect"
    SLOW = "slow"
    JOINING = "joining"
    IDLE = "idle"
    INITIALIZING = "initializing"
    DRAINING = "draining"
    TRAINING = "training"
    SETTLING = "settling"
    AGREED = "agreed"
    FINISHED = "finished"
    LEFT = "left"


def by_condition(members: Sequence[MemberStatus]) -> dict[Condition, list[MemberStatus]]:
    """Return the members of each condition that occurs, in its order; the slowest first, or those that went last."""
    speeds = training_speeds(members)
    slow_below = SLOW * statistics.median(speeds) if speeds else 0.0
    groups: dict[Condition, list[MemberStatus]] = {condition: [] for condition in Condition}
    for entry in sorted(members, key=lambda entry: (entry.samples_per_s or 0.0, entry.gone_s or 0.0, entry.member.id)):
        groups[_condition(entry, slow_below)].append(entry)
    return {condition: entries for condition, entries in groups.items() if entries}


def training_speeds(members: Sequence[MemberStatus]) -> list[float]:
    """Return the samples per second of the live members that train, as far as they are known."""
    training = (entry for entry in members if entry.member.live and entry.member.phase is Phase.TRAINING)
    return [entry.samples_per_s for entry in training if entry.samples_per_s is not None]


def _condition(entry: MemberStatus, slow_below: float) -> Condition:
    member, report = entry.member, entry.report or SelfReport()
    if member.failed:
        return Condition.FAILED
    if member.state is MemberState.DEAD:
        return Condition.DEAD
    if member.state is MemberState.LEFT:
        return Condition.FINISHED if member.phase is Phase.FINISHED else Condition.LEFT
    if member.phase is Phase.POISONED:
        return Condition.POISONED
    if report.stalled:
        return Condition.STALLED
    if report.problem or entry.quarantine:
        return Condition.PROBLEM
    if member.state is MemberState.SUSPECT:
        return Condition.SUSPECT
    stepping = member.phase is Phase.TRAINING and not report.busy
    if stepping and entry.samples_per_s is not None and entry.samples_per_s < slow_below:
        return Condition.SLOW
    return Condition[member.phase.name]

"""Summarize a run from the status of its members: training speed, remaining time and loss.

The members are also sorted by their condition, so that a large run can show first those that need attention.
"""

from __future__ import annotations

import enum
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import CONSENSUS_PHASES, Member, MemberState, Phase
from adpsgd_node.wire.admin import MemberStatus, Status

SLOW = 0.5
"""A member is slow below this part of the median speed of all that train."""


@dataclass(frozen=True, slots=True)
class Summary:
    """Speed, remaining time and loss of a run."""

    samples_per_s: float
    """Speed of all training members together; NaN if not known yet."""
    left_s: float | None
    """Seconds until the target at this speed; None without a target, if no member trains, or if not known yet."""
    loss: float
    """Mean of the last losses of all training members, or at the end of the run of those that have finished; NaN if
    none was logged."""


class MemberProgress(NamedTuple):
    """What a summary needs of one member; None: not known."""

    member: Member
    samples_per_s: float | None
    loss: float | None


def summary_of(status: Status) -> Summary:
    """Return the summary of the run that a status describes."""
    members = [
        MemberProgress(entry.member, entry.samples_per_s, entry.report.loss if entry.report else None)
        for entry in status.members
    ]
    return summarize(members, status.samples_total, status.samples_target)


def summarize(members: Sequence[MemberProgress], samples: int, target: int) -> Summary:
    """Return the summary of a run that has trained `samples` of its `target`; 0: no target."""
    training = [entry for entry in members if entry.member.live and entry.member.phase is Phase.TRAINING]
    speeds = [entry.samples_per_s for entry in training if entry.samples_per_s is not None]
    speed = sum(speeds) if speeds or not training else math.nan
    done = [entry for entry in members if entry.member.phase in CONSENSUS_PHASES and not entry.member.failed]
    return Summary(speed, _left_s(speed, samples, target), _loss(training or done))


def _loss(members: Sequence[MemberProgress]) -> float:
    """Return the mean of the members' last losses; NaN if none was logged."""
    losses = [entry.loss for entry in members if entry.loss is not None]
    return sum(losses) / len(losses) if losses else math.nan


def _left_s(speed: float, samples: int, target: int) -> float | None:
    """Return the seconds until the target; None without a target, or if the speed is 0 or not known."""
    if target and samples >= target:
        return 0.0
    return (target - samples) / speed if target and speed > 0 else None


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

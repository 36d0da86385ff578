"""Summarize a run from the members' status: training speed, remaining time and loss."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from adpsgd_node.core.membership.member import CONSENSUS_PHASES, Member, Phase
from adpsgd_node.wire.admin import Status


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

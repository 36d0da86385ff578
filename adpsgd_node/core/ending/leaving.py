"""Plan how a node leaves: when each stage must end, so that there is time for the stages after it.

All times are in seconds. A stage that was never measured gets a fixed part of the total time. Otherwise it gets the
time that it needs, and the rest goes to the trainer, which may be in the middle of a long step.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

USUAL_TOTAL_S = 30.0
"""The time for leaving if the user has given none, unless the checkpoint needs more."""
TRAINER, RECONCILE, EXCHANGE, CHECKPOINT = 0.35, 0.5, 0.7, 0.95
"""Parts of the total time at which the stages end at the earliest. The rest is for telling the other nodes."""
LOOP_SHARE = 0.6
"""Part of the script's time to stop in which it must leave its loop after `node.should_stop` is true. Then it gets
SIGTERM."""
TERM_SHARE = 0.9
"""Part of the same time after which the script gets SIGKILL."""
TIDY, KILL = 0.8, 0.97
"""Parts of the total time after which a script that has left its loop gets SIGTERM, and SIGKILL, if it still runs."""
END_SHARE = 0.15
"""Part of the total time that the script has to end by itself, however late its state was written."""
STEP_SHARE = 0.14
"""Part of the total time for which the end of a step is always waited for, unless it is known to come too late."""
INTERRUPT_SHARE = 0.05
"""Part of the total time that is reserved for interrupting a step that does not end."""
SLACK = 2.0
"""A stage may take this many times what it took before, plus `SLACK_S`."""
SLACK_S = 1.0
"""Additional time for each stage."""
PAUSES = 2.0
"""A script is waited for while its silence is shorter than this many times its longest pause between two steps."""
MAX_WAIT_S = 86400.0
"""Longest time that `enough_s` proposes."""
ROUND_S = 10.0
"""Proposed times are multiples of this."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LeavingTimes:
    """How long the stages of leaving take on this node, in seconds; NaN: not known."""

    step_s: float = math.nan
    """Usual time between two steps."""
    longest_s: float = math.nan
    """Longest time between two of the recent steps; infinite while the script reports what keeps it from stepping."""
    step_age_s: float = 0.0
    """Time since the last step ended."""
    state_s: float = math.nan
    """Time to write the optimizer state."""
    interruptible: bool = False
    """Whether the trainer can write the optimizer state in the middle of a step."""
    exchange_s: float = math.nan
    """Duration of one exchange."""
    checkpoint_s: float = math.nan
    """Time to write a checkpoint after the trainer has written its part."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LeavePlan:
    """When each stage must end, in seconds from the beginning."""

    step_s: float
    """Until then the end of the current step is waited for."""
    state_s: float
    """Until then the optimizer state is waited for, once the step has ended. A state that is still being written then
    may take all the time that the model's file leaves, while the exchanges run."""
    trainer_s: float
    reconcile_s: float
    exchange_s: float
    checkpoint_s: float
    tidy_s: float
    """Until then a script that has left its loop may finish its remaining work."""
    kill_s: float
    """At that time the script is killed."""


def plan_leaving(total_s: float, times: LeavingTimes) -> LeavePlan:
    """Divide `total_s` among the stages. The trainer gets the time that the later stages do not need."""
    checkpoint_s = CHECKPOINT * total_s
    exchange_s = max(EXCHANGE * total_s, checkpoint_s - _reserve(times.checkpoint_s))
    reconcile_s = max(RECONCILE * total_s, exchange_s - _reserve(times.exchange_s))
    # running exchanges end as quickly as a new one
    trainer_s = max(TRAINER * total_s, reconcile_s - _reserve(times.exchange_s))
    state_s = trainer_s - END_SHARE * total_s
    return LeavePlan(
        step_s=_wait_for_step_s(total_s, state_s, times),
        state_s=state_s,
        trainer_s=trainer_s,
        reconcile_s=reconcile_s,
        exchange_s=exchange_s,
        checkpoint_s=checkpoint_s,
        tidy_s=TIDY * total_s,
        kill_s=KILL * total_s,
    )


def plan_longer(total_s: float, usual_s: float, times: LeavingTimes) -> LeavePlan:
    """Plan for `usual_s`, but let the checkpoint take up to `total_s`.

    A cloud may not grant the longer time, so the waits for a step and for exchanges must not grow with it.
    """
    longer = plan_leaving(total_s, times)
    usual = plan_leaving(usual_s, times)
    return replace(usual, checkpoint_s=longer.checkpoint_s, tidy_s=longer.tidy_s, kill_s=longer.kill_s)


def own_total_s(times: LeavingTimes) -> float:
    """Return the time for leaving of a node whose user has given none."""
    return max(USUAL_TOTAL_S, SLACK * (_known(times.state_s) + _known(times.checkpoint_s)))


def enough_s(total_s: float, times: LeavingTimes) -> float:
    """Return a time longer than `total_s`, which was too short: one that fits a whole step and writing the state."""
    wanted_s = _known(times.step_s) + SLACK * _known(times.state_s)
    proposed_s = ROUND_S * (total_s // ROUND_S + 1)
    while plan_leaving(proposed_s, times).state_s < wanted_s and proposed_s < MAX_WAIT_S:
        proposed_s += ROUND_S * max(1, proposed_s // (10 * ROUND_S))
    return min(proposed_s, MAX_WAIT_S)


def _wait_for_step_s(total_s: float, state_s: float, times: LeavingTimes) -> float:
    """Return the seconds from the beginning of leaving after which the current step is not waited for any longer.

    state_s: when the optimizer state must be written, in the same seconds.
    """
    latest_s = state_s - SLACK * _known(times.state_s)
    least_s = min(STEP_SHARE * total_s, state_s)
    if times.interruptible:
        latest_s, least_s = latest_s - INTERRUPT_SHARE * total_s, 0.0
    if _known(times.step_s) - times.step_age_s > latest_s:
        return least_s  # the step would end too late
    # a script that is silent for far longer than ever before may hang, so it is not waited for
    silent_s = max(STEP_SHARE * total_s, PAUSES * _known(times.longest_s) - times.step_age_s)
    return max(least_s, min(latest_s, silent_s))


def _reserve(need_s: float) -> float:
    """Return the time that a stage needs, with some slack; infinite if not known, so that it keeps its fixed part."""
    return math.inf if math.isnan(need_s) else SLACK * need_s + SLACK_S


def _known(seconds: float) -> float:
    """Return a measured time; 0 if it is not known (NaN)."""
    return 0.0 if math.isnan(seconds) else seconds

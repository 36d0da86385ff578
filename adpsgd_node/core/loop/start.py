"""Decide where in the run a script's loop begins, and say why.

A new script begins at 0. One that resumes from a checkpoint of its own begins later, and does not say where. The loop's
driver collects the evidence, `decide_start` weighs it, and the driver acts on the result.

The run may have to move to the script's position, which the daemon can refuse. The first result then has a `request`.
The driver passes that on, and calls `decide_start` again with the daemon's answer among the evidence.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, replace
from typing import NamedTuple

from adpsgd_node.core.loop.epoch_count import EpochCount, Epochs


class StartReason(enum.Enum):
    """What has decided a start. The value completes the sentence "The loop begins there, because ..."."""

    NEW = "nothing shows that the script has resumed"
    TRAINER = "the Trainer's state says so"
    EARLIER_LOOP = "an earlier loop of the script has trained the model up to there"
    REST_AFTER_SAVE = "the loop is as long as what was left at the script's save"
    COUNT_AS_SAVED = "the loop's variable says so, and the script's saves show how that variable counts"
    LATER_STAGE = "the script has saved there, in a later stage whose loop counts from its own beginning"
    WHOLE_LOOP = "the loop has all epochs of the run ahead"
    LOOP_VARIABLE = "the loop's variable says so"
    SAVE = "the script has saved there, and shows no loop over epochs"
    SCHEDULER = "the script has restored its scheduler to that epoch"
    SCHEDULER_STEPS = "the script has restored its scheduler to a step of that epoch"
    SET_EPOCH = "the script has passed that epoch to set_epoch"
    RUN = "the run is there, and the script has resumed without showing where"
    COUNTER = "the script's counter has begun there"
    TARGET_IS_REST = "the run's target does not include the steps before the counter's first value"


class Request(NamedTuple):
    """The epoch at which the run is to begin or continue."""

    epoch: int
    left: int = 0
    """Epochs that the script's loop has yet to train; 0 if not known."""
    doubt: int = 0
    """Epochs by which `epoch` may be too high."""


@dataclass(frozen=True, slots=True)
class Start:
    """Where a loop begins."""

    position: int
    """The completed epochs, or the completed steps for `CounterEvidence`."""
    reason: StartReason
    has_resumed: bool = False
    """Whether the script has resumed from a checkpoint of its own."""
    request: Request | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class EpochEvidence:
    """What is known when the first pass over the training data begins."""

    run_epoch: int = 0
    """The epochs that the run has completed."""
    total_epochs: int = 0
    """The epochs of the whole training, by the script's saves or the run's target; 0 if not known."""
    is_granted: bool = False
    """Whether the run has taken the position of `Start.request`."""
    earlier_epochs: int = 0
    """The epochs that the script has trained under a node that it has detached."""
    trainer_epoch: int | None = None
    """The epoch in the state of a framework's Trainer; None for a plain loop."""
    count: EpochCount | None = None
    """The first round of the loop over epochs; None if the source shows no such loop."""
    scheduler_position: int = 0
    """The position to which the script has restored its scheduler, which may count epochs or steps."""
    scheduler_epoch: int | None = None
    """That position in epochs, once the first steps have shown how often the script calls its scheduler."""
    sampler_epoch: int = 0
    """The argument of the script's last call of `set_epoch`."""
    has_loaded_optimizer: bool = False
    may_have_loaded_weights: bool = False
    saved_epochs: int | None = None
    """The completed epochs of the checkpoint that the script has loaded; None unless it has saved that in this run."""
    saved_loop_start: int | None = None
    """The value of the loop's variable in the run's first epoch, by the script's saves; None if not known."""
    saved_loop_end: int = 0
    """The run's epochs at the end of that loop; 0 if not known."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CounterEvidence:
    """What is known when a counter of the script has proven to count its steps. All numbers are steps."""

    first_step: int = 0
    """The steps that the counter's first value stands for."""
    loop_lengths: tuple[int, ...] = ()
    """The steps from that value to each limit that ends the training, the nearest first."""
    run_length: int = 0
    """The run's target; 0 if it has none."""
    saved_step: int = 0
    saved_length: int = 0
    """The run's step and target when the script saved the checkpoint that it has loaded; 0 if not known."""


def decide_start(evidence: EpochEvidence | CounterEvidence) -> Start:
    """Return where a loop begins, with the reason."""
    if isinstance(evidence, CounterEvidence):
        return _by_counter(evidence)
    start = _by_statement(evidence) or _by_saves(evidence) or _by_script(evidence)
    # A loop begins beyond the run's epoch only with the run's consent, or the epochs in between would stay untrained.
    epoch = start.position
    if not _may_lead_run(start, evidence):
        epoch = min(epoch, evidence.run_epoch)
    return replace(start, position=max(epoch, evidence.earlier_epochs))


def target_is_rest(target: int, left: int, unit: int) -> bool:
    """Return whether the run's target is only what a resumed loop has left, as `--epochs 4` is for `range(6, 10)`.

    Such a run counts from 0. The two lengths may differ by less than half a `unit`, which is an epoch or a step.
    """
    return left > 0 and 2 * abs(target - left) < unit


def _may_lead_run(start: Start, evidence: EpochEvidence) -> bool:
    """Return whether the run has granted this very epoch, and the loop's lead over the run is beyond doubt."""
    request = start.request
    if request is None or not evidence.is_granted:
        return False
    return start.position == request.epoch and request.epoch - request.doubt > evidence.run_epoch


def _by_statement(evidence: EpochEvidence) -> Start | None:
    """Return a start that needs no inference; None if there is none."""
    # `trainer.train(resume_from_checkpoint=...)`
    if evidence.trainer_epoch is not None:
        has_resumed = evidence.scheduler_position > 0 or evidence.has_loaded_optimizer
        return Start(evidence.trainer_epoch, StartReason.TRAINER, has_resumed)
    # `node.detach()` after a first stage, and `join` again for the second.
    if evidence.earlier_epochs:
        return Start(evidence.earlier_epochs, StartReason.EARLIER_LOOP)
    return None


def _by_saves(evidence: EpochEvidence) -> Start | None:
    """Return the start of a loop that the node has seen when the script saved; None if the saves do not show it."""
    count = evidence.count
    saved = evidence.saved_epochs
    if count is None:
        return None
    # `for _ in range(epochs - done):`
    if saved and count.left and saved + count.left == evidence.saved_loop_end:
        return _resumed_at(saved, StartReason.REST_AFTER_SAVE)
    if evidence.saved_loop_start is None or count.is_at_written_start:
        return None
    epoch = count.value - evidence.saved_loop_start
    # `for epoch in range(steps // len(loader), epochs):`, where `steps` has counted only this node's steps. The loop
    # ends where it did before, so it skips forward to the run's epoch.
    has_same_end = epoch + count.left == evidence.saved_loop_end
    has_saved_in_loop = saved is not None and saved <= evidence.saved_loop_end
    is_next_stage = epoch == 0 and saved == evidence.saved_loop_end
    if epoch >= 0 and has_same_end and has_saved_in_loop and not is_next_stage:
        return _resumed_at(epoch, StartReason.COUNT_AS_SAVED)
    if epoch <= 0:
        # Only a script that has saved within its first epoch resumes there.
        return _resumed_at(0, StartReason.COUNT_AS_SAVED) if saved == 0 else None
    # `fit(first, 10)` for the second of two stages, which lags by the first stage's length. A lag of one epoch only
    # repeats the epoch of the save.
    if saved is not None and saved - epoch >= max(2, evidence.saved_loop_end):
        return _resumed_at(saved, StartReason.LATER_STAGE)
    # `for epoch in range(checkpoint["epoch"] + 1, epochs):`
    return _resumed_at(epoch, StartReason.COUNT_AS_SAVED)


def _resumed_at(epoch: int, reason: StartReason) -> Start:
    return Start(epoch, reason, has_resumed=True, request=Request(epoch))


def _by_script(evidence: EpochEvidence) -> Start:
    """Return the start that the script's loop, scheduler and sampler show."""
    count = evidence.count
    # A new script, or a notebook's cell that runs again with a trained optimizer.
    if count is not None and not evidence.scheduler_position:
        is_at_beginning = count.is_at_written_start or count.value == 0
        if is_at_beginning and 0 < count.left == evidence.total_epochs:
            return Start(0, StartReason.WHOLE_LOOP)

    scheduled = _scheduled_epochs(evidence)
    has_resumed = scheduled > 0 or evidence.has_loaded_optimizer
    # `while not done():` after loading a checkpoint of this run. The script may repeat the epoch of that save.
    if count is None and has_resumed and evidence.saved_epochs:
        shown = (evidence.saved_epochs, evidence.sampler_epoch, scheduled)
        return _resumed_at(min(epoch for epoch in shown if epoch), StartReason.SAVE)

    by_loop = Epochs()
    if count is not None and (has_resumed or evidence.may_have_loaded_weights):
        by_loop = count.epochs(scheduled, resumed=has_resumed)
    # The loop may count from 1 without showing it.
    request = Request(by_loop.done, by_loop.left, doubt=1) if by_loop.done else None
    epoch, reason = _weigh(evidence, by_loop.done, scheduled, has_resumed=has_resumed)
    return Start(epoch, reason, has_resumed, request)


def _weigh(evidence: EpochEvidence, by_loop: int, scheduled: int, *, has_resumed: bool) -> tuple[int, StartReason]:
    """Choose among the epochs that the loop's variable, the scheduler and the sampler show; 0 shows none."""
    next_epoch = evidence.run_epoch + 1
    # `for epoch in range(first, epochs):` with a checkpoint that is newer than the model of the running nodes.
    if evidence.is_granted and by_loop > next_epoch:
        return by_loop, StartReason.LOOP_VARIABLE
    # `scheduler.load_state_dict(...)`. A position beyond the run's next epoch counts steps.
    if 0 < scheduled <= next_epoch:
        return scheduled, StartReason.SCHEDULER
    # `sampler.set_epoch(epoch)`. A new loop may count from 1.
    if evidence.sampler_epoch > 1 or (evidence.sampler_epoch == 1 and has_resumed):
        return evidence.sampler_epoch, StartReason.SET_EPOCH
    # `for epoch in range(first, epochs):` without a scheduler.
    if 0 < by_loop <= next_epoch and not scheduled:
        return by_loop, StartReason.LOOP_VARIABLE
    # A restored `OneCycleLR`. The run's epoch stands in until the first steps have shown what the scheduler counts.
    if scheduled:
        epoch = evidence.run_epoch if evidence.scheduler_epoch is None else evidence.scheduler_epoch
        return epoch, StartReason.SCHEDULER_STEPS
    # `optimizer.load_state_dict(...)`, and nothing else.
    if has_resumed:
        return evidence.run_epoch, StartReason.RUN
    return 0, StartReason.NEW


def _scheduled_epochs(evidence: EpochEvidence) -> int:
    """Return the scheduler's position without the call by which some scripts step it before each pass."""
    count = evidence.count
    position = evidence.scheduler_position
    if count is None or not position:
        return position
    has_loaded = evidence.has_loaded_optimizer or evidence.may_have_loaded_weights
    begins_at_one = count.value == 1 and (count.is_at_written_start or not has_loaded)
    completed = count.value - 1 if count.from_one or begins_at_one else count.value
    steps_before_pass = position == completed + 1
    return completed if steps_before_pass else position


def _by_counter(evidence: CounterEvidence) -> Start:
    """Return the step at which a loop with a counter of steps has begun."""
    # `for step in range(steps):`, which may also count from 1.
    if evidence.first_step <= 1:
        # `for step in range(steps - done):` is shorter than at the script's save, by about what was done.
        missing = evidence.saved_length - evidence.loop_lengths[0] if evidence.loop_lengths else 0
        if abs(missing - evidence.saved_step) < evidence.saved_step / 4:
            return Start(missing, StartReason.REST_AFTER_SAVE, has_resumed=True)
        return Start(0, StartReason.NEW)
    # `for step in range(600, 1000):` with `--steps 400`.
    is_rest = any(target_is_rest(evidence.run_length, length, unit=1) for length in evidence.loop_lengths)
    if is_rest or 0 < evidence.run_length <= evidence.first_step:
        return Start(0, StartReason.TARGET_IS_REST)
    # `for step in range(checkpoint["step"], steps):`
    return Start(evidence.first_step, StartReason.COUNTER, has_resumed=True)

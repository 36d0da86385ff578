"""Where a loop begins follows from the evidence alone, and each start has its reason."""

from __future__ import annotations

import pytest

from adpsgd_node.core.loop.epoch_count import EpochCount
from adpsgd_node.core.loop.start import CounterEvidence, EpochEvidence, Request, StartReason, decide_start


def over(first: int, end: int, *, written: bool = False) -> EpochCount:
    """Return the first round of `range(first, end)`. written: whether the source has `first` as a number."""
    return EpochCount(first, end - first, from_one=False, has_variable_start=not written, is_at_written_start=written)


def resumed(**facts) -> EpochEvidence:
    """Return the evidence of a script that has loaded its optimizer, in a run that has trained 6 of 10 epochs."""
    return EpochEvidence(**{"run_epoch": 6, "total_epochs": 10, "has_loaded_optimizer": True, **facts})


def saved(**facts) -> EpochEvidence:
    """Like `resumed`, for a checkpoint that the script has saved in this run."""
    return resumed(**{"saved_epochs": 6, "saved_loop_start": 0, "saved_loop_end": 10, "is_granted": True, **facts})


STARTS = {
    "a new script": (EpochEvidence(count=over(0, 10)), 0, "NEW"),
    "a late node": (EpochEvidence(count=over(0, 10), run_epoch=6), 0, "NEW"),
    "a new loop from 1 with set_epoch": (EpochEvidence(count=over(1, 11), sampler_epoch=1, run_epoch=6), 0, "NEW"),
    "a scheduler before each pass": (EpochEvidence(count=over(0, 10), scheduler_position=1, run_epoch=6), 0, "NEW"),
    "a Trainer": (resumed(trainer_epoch=4), 4, "TRAINER"),
    "a Trainer beyond the run": (resumed(trainer_epoch=8), 6, "TRAINER"),
    "a second join": (resumed(earlier_epochs=7), 7, "EARLIER_LOOP"),
    "a loop over the remaining epochs": (saved(count=over(0, 4)), 6, "REST_AFTER_SAVE"),
    "the epoch of the save again": (saved(count=over(5, 10)), 5, "COUNT_AS_SAVED"),
    "a longer loop from 1": (saved(count=over(7, 21), saved_loop_start=1), 6, "COUNT_AS_SAVED"),
    "a save in the first epoch": (saved(count=over(0, 10), saved_epochs=0), 0, "COUNT_AS_SAVED"),
    "a save beyond the run": (saved(count=over(6, 10), run_epoch=2), 6, "REST_AFTER_SAVE"),
    "a save that the run refuses": (saved(count=over(6, 10), run_epoch=2, is_granted=False), 2, "REST_AFTER_SAVE"),
    "an epoch from this node's steps": (saved(count=over(3, 10)), 3, "COUNT_AS_SAVED"),
    "fewer steps than an epoch has": (saved(count=over(0, 10), scheduler_position=400), 0, "COUNT_AS_SAVED"),
    "a second stage": (saved(count=over(2, 4), saved_loop_end=4), 6, "LATER_STAGE"),
    "a cell that runs again": (resumed(count=over(1, 11, written=True)), 0, "WHOLE_LOOP"),
    "an unknown checkpoint": (resumed(count=over(5, 10)), 5, "LOOP_VARIABLE"),
    "one that is beyond the run": (resumed(count=over(9, 10), is_granted=True), 9, "LOOP_VARIABLE"),
    "one that may count from 1": (resumed(count=over(7, 11), is_granted=True), 6, "LOOP_VARIABLE"),
    "a save without a visible loop": (saved(sampler_epoch=5), 5, "SAVE"),
    "a scheduler by epochs": (resumed(scheduler_position=4), 4, "SCHEDULER"),
    "a scheduler by steps, at first": (resumed(scheduler_position=400), 6, "SCHEDULER_STEPS"),
    "a scheduler by steps, later": (resumed(scheduler_position=400, scheduler_epoch=4), 4, "SCHEDULER_STEPS"),
    "set_epoch": (resumed(sampler_epoch=3), 3, "SET_EPOCH"),
    "only an optimizer": (resumed(), 6, "RUN"),
    "a counter from 1": (CounterEvidence(first_step=1, loop_lengths=(1000,)), 0, "NEW"),
    "a restored counter": (CounterEvidence(first_step=600, loop_lengths=(400,), run_length=1000), 600, "COUNTER"),
    "the remaining steps": (
        CounterEvidence(loop_lengths=(400,), saved_step=610, saved_length=1000),
        600,
        "REST_AFTER_SAVE",
    ),
    "--steps with the rest": (
        CounterEvidence(first_step=300, loop_lengths=(700,), run_length=700),
        0,
        "TARGET_IS_REST",
    ),
    "--steps below the counter": (CounterEvidence(first_step=600, run_length=100), 0, "TARGET_IS_REST"),
}


@pytest.mark.parametrize(("evidence", "position", "reason"), STARTS.values(), ids=STARTS)
def test_the_evidence_gives_the_position_and_its_reason(evidence, position: int, reason: str) -> None:
    start = decide_start(evidence)
    assert (start.position, start.reason.name) == (position, reason)


def test_each_reason_has_a_row() -> None:
    assert {reason for _, _, reason in STARTS.values()} == set(StartReason.__members__)


def test_only_a_script_that_shows_its_epoch_asks_the_run_to_move() -> None:
    assert decide_start(saved(count=over(6, 10))).request == Request(6)
    assert decide_start(resumed(count=over(6, 10), run_epoch=0)).request == Request(6, left=4, doubt=1)
    assert decide_start(resumed()).request is None

"""A sample counts the same on nodes whose batches differ from the run's reference."""

from __future__ import annotations

from dataclasses import replace

import pytest

from adpsgd_node.checkpoint.run_file import RunRecord, decode_run, encode_run
from adpsgd_node.core.reference import Adjustment, StepSize, adjustment, counts_reference_steps
from adpsgd_node.core.run.run_state import Run, RunState
from adpsgd_node.ids import RunId

FIRST = StepSize(batch=32, rate=0.1, epoch_steps=100, steps=400)


@pytest.mark.parametrize(
    ("batch", "rate", "adaptive", "expected"),
    [
        (32, 0.1, False, Adjustment()),
        (31, 0.1, False, Adjustment()),
        (0, 0.1, False, Adjustment()),
        (32, 0.5, False, Adjustment()),
        (8, 0.1, False, Adjustment(rate=0.25)),
        (8, 0.0, False, Adjustment(rate=0.25)),
        (8, 0.4, False, Adjustment(rate=0.25)),
        (8, 0.05, False, Adjustment(rate=0.5)),
        (8, 0.025, False, Adjustment()),
        (8, 0.1, True, Adjustment(rate=0.5, decay=0.5)),
        (8, 0.05, True, Adjustment()),
        (8, 0.025, True, Adjustment()),
        (128, 0.1, False, Adjustment(weight=0.25)),
        (128, 0.1, True, Adjustment(weight=0.25)),
        (128, 0.2, False, Adjustment(weight=0.5)),
        (128, 0.2, True, Adjustment()),
        (128, 0.8, False, Adjustment()),
    ],
)
def test_a_node_makes_up_for_what_its_script_has_not(batch, rate, adaptive, expected) -> None:
    assert adjustment(StepSize(batch, rate), FIRST, adaptive=adaptive) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("batch", "steps", "expected"),
    [(8, 400, True), (8, 1600, False), (128, 400, True), (128, 100, False), (8, 0, None)],
)
def test_a_constant_number_of_steps_is_of_the_reference_and_a_derived_one_is_not(batch, steps, expected) -> None:
    assert counts_reference_steps(StepSize(batch, steps=steps), FIRST) is expected


@pytest.mark.parametrize(("is_founder", "is_new"), [(True, True), (False, True), (True, False)])
def test_only_the_first_node_of_a_new_run_sets_the_reference_and_only_once(is_founder, is_new) -> None:
    run = Run(RunState(expects_reference=is_new))
    run.is_founder = is_founder
    for own in (StepSize(), FIRST._replace(steps=0), StepSize(64, 0.2, 50, 400), StepSize(8, steps=900)):
        run.propose_reference(own)
    assert run.state.reference == (FIRST if is_founder and is_new else StepSize())


def test_the_reference_is_stored_and_outlasts_a_node_that_does_not_know_it() -> None:
    run = Run(RunState(expects_reference=True))
    run.is_founder = True
    run.propose_reference(FIRST._replace(rows=3))
    stored = decode_run(encode_run(RunRecord(run_id=RunId("run"), state=run.state))).state
    assert stored == run.state
    assert RunState().merge(stored).reference == stored.merge(RunState()).reference == FIRST._replace(rows=3)
    assert stored.merge(replace(stored, reference_batch=8, reference_rate=0.9)).reference_rate == 0.1


@pytest.mark.parametrize(
    ("started_ms", "batch", "applies"),
    [(900, 8, True), (900, 128, False), (1100, 8, False)],
    ids=["a smaller batch was faster", "a larger one was", "the run is older than this start"],
)
def test_the_inviting_node_does_not_lose_the_reference_to_a_smaller_batch_that_loads_faster(
    started_ms, batch, applies
) -> None:
    faster, inviting = Run(RunState(begun_ms=1000, expects_reference=True)), Run()
    faster.is_founder, inviting.seedless_since_ms = True, started_ms
    faster.propose_reference(theirs := StepSize(batch, 0.1, 400, 1600))
    inviting.hear(faster.state)
    inviting.propose_reference(FIRST)
    faster.hear(inviting.state)
    faster.propose_reference(theirs)
    assert faster.state.reference == inviting.state.reference == (FIRST if applies else theirs)

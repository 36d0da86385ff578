"""What is known of a run, and what a node's options make of its target, whoever is heard first."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from adpsgd_node.core.run.run_state import (
    MAX_SAMPLES,
    NOTHING_KNOWN,
    AskedTarget,
    Buffers,
    Finish,
    LostProgress,
    NewestCheckpoint,
    Run,
    RunState,
    Target,
    falls_short,
)
from adpsgd_node.wire.limits import MAX_TOTAL
from adpsgd_node.wire.membership import RUN
from adpsgd_node.wire.v1 import membership_pb2

DIGEST = "ab" * 32
FOUNDED = NOTHING_KNOWN.started(1)
"""A run that was begun, and that nobody has given a target."""
FINISHED = RunState(begun_ms=1, target=Target(1, 1000), finish=Finish(1, 1008, 126, "a", ""))


def finish(revision: int, samples: int, node: str = "a") -> Finish:
    return Finish(revision, samples, samples // 10, node, DIGEST)


targets = st.builds(Target, st.integers(0, 2), st.integers(0, 2))
finishes = st.builds(finish, st.integers(0, 2), st.integers(0, 2), st.sampled_from("ab"))
states = st.builds(
    RunState,
    generation=st.integers(0, 1),
    begun_ms=st.integers(0, 2),
    target=targets,
    dataset_size=st.integers(0, 2),
    finish=st.none() | finishes,
    newest_checkpoint=st.builds(NewestCheckpoint, st.integers(0, 2), st.integers(0, 2), st.sampled_from("ab")),
    lost=st.builds(LostProgress, st.integers(0, 2), st.integers(0, 2)),
    earlier_target=st.integers(0, 3),
    expects_reference=st.booleans(),
    reference_batch=st.integers(0, 2),
    reference_rate=st.sampled_from([0.0, 0.1, 0.2]),
    reference_epoch_steps=st.integers(0, 2),
    reference_steps=st.integers(0, 2),
    reference_rows=st.integers(0, 2),
    buffers=st.sampled_from(Buffers),
)


@given(states, states, states)
def test_in_whatever_order_nodes_hear_of_it_they_end_at_the_same_state(a: RunState, b: RunState, c: RunState) -> None:
    assert a.merge(b) == b.merge(a)
    assert a.merge(b).merge(c) == a.merge(b.merge(c))
    assert a.merge(a) == a


def test_a_run_begun_anew_outranks_all_that_was_known_of_the_earlier_one() -> None:
    old = RunState(target=Target(5, 10_000), finish=finish(5, 10_000))
    new = RunState(generation=1, target=Target(1, 100))
    assert old.merge(new) == new
    assert not old.merge(new).finished


def test_the_target_set_last_holds_though_it_is_smaller() -> None:
    first = RunState(target=Target(1, 1000))
    assert first.merge(first.with_target(500)).target.samples == 500


def test_a_run_is_finished_until_it_has_a_later_target() -> None:
    state = RunState(target=Target(1, 1000), finish=finish(1, 1008))
    assert state.finished
    assert not state.has_more_to_train(None)
    assert not state.has_more_to_train(1008)
    assert state.has_more_to_train(2000)
    assert not state.with_target(2000).finished


def test_the_options_that_began_a_run_do_not_reopen_it_after_an_early_end() -> None:
    begun = RunState(target=Target(1, 10_000))
    ended = begun.with_target(4000)
    for state in (ended, begun.merge(replace(ended, earlier_target=0))):  # from a record without it
        over = replace(state, finish=finish(2, 4008))
        assert not over.has_more_to_train(10_000)
        assert over.has_more_to_train(10_001)
        assert not over.with_target(20_000).with_target(6000).merge(over).earlier_target < 20_000


def test_a_run_without_a_target_has_a_revision_once_it_has_started() -> None:
    assert NOTHING_KNOWN.started(1).target == Target(1, 0)
    named = RunState(target=Target(1, 1000))
    assert named.started(7).target == named.target
    ended = RunState(begun_ms=3, target=Target(0, 0), finish=finish(0, 1000))
    assert ended.started(7) == ended


@pytest.mark.parametrize(
    ("asked", "dataset_size", "samples"),
    [
        (AskedTarget(), 100, None),
        (AskedTarget(samples=5), 0, 5),
        (AskedTarget(epochs=2.5), 0, None),
        (AskedTarget(epochs=2.5), 5, 13),
        (AskedTarget(epochs=math.inf), 5, MAX_SAMPLES),
        (AskedTarget(epochs=3), MAX_SAMPLES, MAX_TOTAL),  # the largest target is one that can be sent
    ],
)
def test_what_options_ask_is_counted_in_samples(asked: AskedTarget, dataset_size: int, samples: int | None) -> None:
    assert asked.samples_of(dataset_size) == samples


def test_what_was_known_already_is_no_news() -> None:
    run = Run()
    state = RunState(target=Target(1, 10))
    assert run.hear(state)
    assert not run.hear(state)
    assert not run.hear(NOTHING_KNOWN)
    assert run.state == state


def test_what_turned_out_to_be_lost_last_holds() -> None:
    state = NOTHING_KNOWN.with_lost(500, 50)
    assert state.lost == LostProgress(1, 500, 50)
    assert state.with_lost(500, 50) is state
    assert state.merge(state.with_lost(100, 10)).lost == LostProgress(2, 100, 10)


@pytest.mark.parametrize(
    "known",
    [RunState(begun_ms=3), RunState(finish=finish(0, 10)), RunState(newest_checkpoint=NewestCheckpoint(10, 1, "b"))],
    ids=["begun", "finished", "kept"],
)
def test_a_run_that_an_earlier_release_began_goes_on_averaging_every_buffer(known: RunState) -> None:
    assert known.started(9, fresh=True).buffers is known.started(9).buffers is Buffers.AVERAGED


def test_a_run_founded_with_a_scripts_own_parameters_leaves_each_node_its_buffers_until_it_is_begun_anew() -> None:
    own, silent = NOTHING_KNOWN.started(1, fresh=True), RunState()
    assert own.buffers is own.started(9).buffers is Buffers.OWN
    assert own.merge(silent).buffers is silent.merge(own).buffers is Buffers.OWN
    assert own.merge(RunState(generation=1)).buffers is Buffers.AVERAGED


def asking(samples: int | None = None, epochs: float | None = None, state: RunState = NOTHING_KNOWN) -> Run:
    return Run(state, AskedTarget(samples=samples, epochs=epochs))


def talk(*runs: Run) -> None:
    """Have each hear each other until none has news."""
    while any(one.hear(other.state) for one, other in itertools.permutations(runs, 2)):
        pass


def begin(run: Run) -> None:
    """Have a node found the run."""
    run.begin()
    run.note(run.state.started(1))


def test_a_node_names_its_target_as_soon_as_it_is_in_the_run_and_has_heard_of_it() -> None:
    run = asking(4000)
    run.hear(NOTHING_KNOWN)
    assert not run.state.target.samples, "a live run may have another"
    run.join()
    assert run.state.target.samples == 4000


def test_a_node_that_nobody_has_called_yet_names_nothing() -> None:
    """It may be the first of a run, or one that lost its disk and that the others have yet to find again."""
    run = asking(9000)
    run.join()
    assert run.state == NOTHING_KNOWN
    run.hear(RunState(target=Target(1, 1000)))
    assert run.state.target == Target(1, 1000)


@pytest.mark.parametrize("founded", [FOUNDED, NOTHING_KNOWN], ids=["begun-without", "not-begun"])
def test_whoever_has_a_target_gives_it_to_a_run_without_one(founded: RunState) -> None:
    late, founder = asking(4000), Run(founded)
    late.join()
    late.hear(founder.state)
    founder.hear(late.state)
    assert founder.state.target.samples == 4000
    assert founder.state.target > founded.target


def test_the_target_of_a_run_holds_against_what_a_later_node_asks() -> None:
    for samples in (10, 1_000_000):
        late = asking(samples)
        late.hear(RunState(target=Target(1, 4000)))
        late.join()
        late.begin()
        assert late.state.target == Target(1, 4000)
        assert late.decided


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_nodes_that_name_targets_at_the_same_moment_end_with_one(order: Sequence[int]) -> None:
    runs = [asking(1000), asking(4000), asking()]
    for at in order:
        runs[at].join()
        begin(runs[at])
    talk(*(runs[at] for at in order))
    assert {run.state.target.samples for run in runs} == {4000}


def test_epochs_are_counted_by_the_first_script_that_says_how_long_one_is() -> None:
    first, late = asking(), asking(epochs=3)
    for run in (first, late):
        run.join()
    first.measure(100)
    begin(first)
    talk(first, late)
    assert first.state.target.samples == 300, "before the other node's script has said a word"
    late.measure(700)
    late.begin()
    talk(first, late)
    assert (late.state.dataset_size, late.state.target.samples) == (100, 300)


def test_a_script_that_is_there_before_its_node_has_joined_does_not_overrule_the_runs_epoch() -> None:
    late = asking(epochs=3)
    late.measure(700)
    assert late.wanted == 2100
    late.hear(RunState(target=Target(1, 0), dataset_size=100))
    late.join()
    assert (late.state.dataset_size, late.state.target.samples) == (100, 300)


def test_a_finished_run_goes_on_to_a_larger_target_and_to_no_other() -> None:
    for samples, target in ((2000, Target(2, 2000)), (1000, Target(1, 1000)), (None, Target(1, 1000))):
        again = asking(samples, state=FINISHED)
        again.join()
        begin(again)
        assert again.state.target == target


def test_who_comes_back_to_a_run_that_goes_on_takes_its_new_target() -> None:
    again = asking(5000, state=FINISHED)
    assert again.state.target == FINISHED.target, "nothing is named before anybody was asked"
    again.hear(FINISHED.with_target(2000))
    again.join()
    again.begin()
    assert again.state.target == Target(2, 2000)


def test_a_node_that_only_starts_tells_one_that_asks_of_its_larger_target() -> None:
    """Else the other would end: for its own options the run is finished."""
    starting = asking(2000, state=FINISHED)
    starting.hear(FINISHED)
    assert starting.state.target == Target(2, 2000)


def test_options_that_were_overruled_do_not_prolong_the_run_once_it_is_finished() -> None:
    late = asking(500_000)
    late.join()
    late.hear(RunState(begun_ms=1, target=Target(1, 1000)))
    late.hear(FINISHED)
    late.begin()
    assert late.state.finished


def test_options_count_again_when_the_run_is_begun_anew() -> None:
    run = asking(4000)
    run.join()
    run.hear(RunState(target=Target(3, 1000)))
    run.hear(RunState(generation=1))
    assert run.state.target == Target(1, 4000)


def test_steps_become_the_target_of_all_nodes_once_the_script_has_shown_their_samples() -> None:
    founder, other = Run(asked=AskedTarget(steps=60)), Run()
    begin(founder)
    other.suggest(5000)  # the length of its Trainer
    other.begin()
    talk(founder, other)
    assert other.state.target.samples == 0
    founder.suggest(1200)
    talk(founder, other)
    assert other.state.target.samples == 1200


def finished_by_steps() -> RunState:
    """Return the state of a run with `--steps 60` whose nodes have made only 58 steps, as some had larger batches."""
    run = Run(asked=AskedTarget(steps=60))
    begin(run)
    run.suggest(1200)
    return replace(run.state, finish=Finish(run.state.target.revision, 1200, 58, "a", ""))


@pytest.mark.parametrize("steps", [30, 60])
def test_a_finished_run_needs_no_script_to_know_that_the_same_steps_are_trained(steps: int) -> None:
    run = Run(asked=AskedTarget(steps=steps))
    run.hear(finished_by_steps())
    assert not run.awaits_script
    assert run.target_samples == 1200


def test_more_steps_train_a_finished_run_longer_and_its_old_target_does_not_stop_the_first_of_them() -> None:
    run = Run(finished_by_steps(), AskedTarget(steps=61))
    run.begin()
    assert run.target_samples == 0
    run.suggest(1220)
    assert (run.target_samples, run.state.finished, run.state.target_steps) == (1220, False, 61)


def test_steps_that_came_too_late_for_a_running_run_still_train_it_longer_after_its_end() -> None:
    run = Run(RunState(begun_ms=1, target=Target(1, 1000)), AskedTarget(steps=500))
    run.begin()
    run.suggest(4000)
    assert run.target_samples == 1000
    assert Run(run.state.merge(FINISHED), run.asked).awaits_script


@pytest.mark.parametrize(
    ("asked", "target"),
    [
        (AskedTarget(), 1000),
        (AskedTarget(samples=500), 1000),
        (AskedTarget(epochs=20), 2000),
        (AskedTarget(steps=300), 2400),
    ],
)
def test_options_raise_the_target_of_a_run_that_was_left_open_and_never_lower_it(
    asked: AskedTarget, target: int
) -> None:
    run = Run(RunState(begun_ms=1, target=Target(1, 1000), dataset_size=100), asked)
    run.left_open = True
    run.begin()
    run.suggest(2400)
    assert run.target_samples == target


@pytest.mark.parametrize(
    ("samples", "target", "dataset_size", "short"),
    [
        (0, 0, 0, False),
        (9_900, 10_000, 0, False),
        (9_700, 10_000, 0, True),
        (9_700, 10_000, 10_000, True),
        (9_900, 10_000, 100, True),
        (9_960, 10_000, 100, False),
    ],
)
def test_a_run_falls_short_by_a_part_of_its_target_or_of_an_epoch(
    samples: int, target: int, dataset_size: int, short: bool
) -> None:
    assert falls_short(samples, target, dataset_size) is short


def test_counters_follow_only_in_a_run_that_this_version_starts_from_scratch() -> None:
    assert NOTHING_KNOWN.started(1, fresh=True).expects_reference
    assert not NOTHING_KNOWN.started(1).expects_reference, "it goes on from a checkpoint without a record"
    assert not RunState(begun_ms=1).started(2, fresh=True).expects_reference, "a release has begun it"


def test_a_peer_that_drops_the_field_does_not_stop_counters_from_following() -> None:
    ours = NOTHING_KNOWN.started(1, fresh=True)
    message = membership_pb2.RunState(**RUN.write(ours))
    assert RUN.read(message, "run") == ours
    message.ClearField("expects_reference")
    theirs = RUN.read(message, "run").with_target(5)
    assert ours.merge(theirs).expects_reference
    assert theirs.merge(ours).expects_reference

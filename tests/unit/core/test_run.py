"""What a node's options make of the run's target, whoever is heard first."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import pytest

from adpsgd_node.core.run_state import NOTHING_KNOWN, AskedTarget, Finish, Run, RunState, Target

FOUNDED = NOTHING_KNOWN.started(1)
"""A run that was begun, and that nobody has given a target."""
FINISHED = RunState(begun_ms=1, target=Target(1, 1000), finish=Finish(1, 1008, 126, "a", ""))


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
    assert founder.state.target > founded.target, "nodes of earlier releases take what is larger"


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

"""All nodes come to the same best evaluations, whatever they hear first."""

from __future__ import annotations

import itertools

from adpsgd_node.core.run.best import Best, Choice, best_of
from adpsgd_node.core.run.run_state import Finish, RunState, Target

EVALUATIONS = tuple(Best(float(score), 100, f"n{score}", score) for score in range(7))


def test_the_best_are_kept_one_of_each_node_by_score_then_by_time_then_by_name() -> None:
    assert [each.node for each in best_of(EVALUATIONS)] == ["n6", "n5", "n4", "n3"]
    better, worse = Best(2.0, 10, "a", 1), Best(1.0, 90, "a", 2)
    assert best_of([worse], [better]) == (better,)
    early, late, other = Best(1.0, 10, "b", 1), Best(1.0, 20, "a", 2), Best(1.0, 20, "c", 3)
    assert best_of([early, late, other]) == (other, late, early)


def test_the_order_in_which_they_are_heard_does_not_matter() -> None:
    for order in itertools.permutations(EVALUATIONS[1:]):
        heard: tuple[Best, ...] = ()
        for each in order:
            heard = best_of(heard, [each])
        assert heard == best_of(EVALUATIONS)


def test_what_was_best_before_the_run_was_finished_and_went_on_does_not_count() -> None:
    old, new = Best(9.0, 100, "a", 1), Best(1.0, 150, "a", 2)
    finished = RunState(target=Target(1, 100), finish=Finish(1, 100, 10, "a", ""), best=(old,))
    further = finished.with_target(200)
    evaluated = further.merge(RunState(best=(new,)))
    for heard in (evaluated.merge(finished), finished.merge(evaluated)):
        assert heard.best == (new,)


def test_a_target_that_changes_while_the_run_trains_leaves_the_best() -> None:
    state = RunState(target=Target(1, 100), best=(Best(9.0, 50, "a", 1),))
    assert state.with_target(200).best == state.best


def test_of_two_choices_the_one_for_the_later_target_holds_then_the_better_one() -> None:
    none, worse, better, later = Choice(1), Choice(1, EVALUATIONS[:1]), Choice(1, EVALUATIONS[1:2]), Choice(2)
    for order in itertools.permutations([none, worse, better, later]):
        state = RunState()
        for known, choice in enumerate(order, 1):
            state = state.merge(RunState(choice=choice))
            assert state.choice == max(order[:known])
    assert none < worse < better < later

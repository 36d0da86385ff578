"""Whatever a script waits for and however the run advances, a counter never goes back and misses no awaited value."""

from __future__ import annotations

import itertools
import math
import random

import pytest

from adpsgd_node.core.loop.counter import MAX_STRIDE, SHORT_PERIOD, Course, Wait, choose_jump, first_value


def periodic(period: int, rest: int, **kinds: bool) -> Wait:
    return Wait(lambda value: value % period == rest, period, **kinds)


@pytest.mark.parametrize("seed", range(300))
def test_a_counter_never_goes_back_and_misses_no_awaited_value(seed: int) -> None:
    rng = random.Random(seed)
    per_step, increment = rng.choice([1, 1, 2, 4]), rng.choice([1, 1, 1, 32, -1])
    first = rng.choice([0, 1]) * increment
    values = range(first, first + rng.randint(20, 600) * per_step * increment, increment)
    size = abs(increment) * per_step

    def some(steps: int, **kinds: bool) -> Wait:
        return periodic(steps * size, rng.choice(values) % (steps * size), **kinds)

    short_steps = rng.randint(1, SHORT_PERIOD - 1)
    short, long = some(short_steps), [some(rng.randint(SHORT_PERIOD, 200)) for _ in range(rng.randint(0, 2))]
    each = [Wait(set(rng.sample(values, 3)).__contains__), some(rng.randint(SHORT_PERIOD, 200), changes_state=True)]
    waits, seen, position, run = [short, *long, *each], [], 0, rng.choice([0, rng.randint(0, 700)])
    while position * per_step < len(values):
        seen += values[position * per_step :][:per_step]
        position, run = position + 1, run + rng.choice([0, 1, 1, 2, 3, 3, 40])
        if position * per_step < len(values):
            at = {"value": values[position * per_step], "increment": increment, "per_step": per_step}
            jump = choose_jump(run - position, [Course(**at, last=values[-1], waits=waits)])
            left_out = values[position * per_step : (position + jump.steps) * per_step]
            ahead = values[(position + jump.steps) * per_step : run * per_step + 1]
            # A periodic value is left out only for a later one that the run has reached, too.
            assert not [wait for wait in long if any(map(wait.holds, left_out)) and not any(map(wait.holds, ahead))]
            assert jump.steps == 0 or position + jump.steps <= run
            position += jump.steps
    assert all((later - earlier) * increment > 0 for earlier, later in itertools.pairwise(seen))
    assert seen[-1] == values[-1]
    assert {value for wait in each for value in filter(wait.holds, values)} <= set(seen)
    assert {[None, *filter(wait.holds, values)][-1] for wait in long} <= {None, *seen}
    assert list(map(short.holds, seen)) == list(map(short.holds, values[: len(seen)]))


@pytest.mark.parametrize("behind", [0, 1, 7, 500])
def test_a_counter_that_waits_for_nothing_is_at_the_runs_step_at_once(behind: int) -> None:
    assert choose_jump(behind, [Course(value=3, increment=1, per_step=4)]).steps == behind


def test_the_stride_of_several_short_periods_is_bounded() -> None:
    course = Course(value=1, increment=1, per_step=1, waits=[periodic(period, 0) for period in (9, 8, 7, 5)])
    assert choose_jump(1000, [course]).stride == math.lcm(5, 7) <= MAX_STRIDE


def test_the_first_of_several_values_in_a_row_is_awaited() -> None:
    wait = Wait(lambda value: value // 4 % 100 == 0, 100)
    assert choose_jump(250, [Course(value=4, increment=1, per_step=4, waits=[wait])]).steps == (800 - 4) // 4


@pytest.mark.parametrize(
    ("ends", "increment", "end"),
    [
        (lambda n: n > 2000, 1, 2001),
        (lambda n: n >= 100, 8, 101),
        (lambda n: n <= 0, -1, 0),
        (lambda n: n < 9, 1, None),
    ],
)
def test_the_end_of_a_loop_is_the_first_value_that_leaves_it(ends, increment: int, end: int | None) -> None:
    assert first_value(ends, 5, increment) == end

"""The benchmark of the time to a loss interpolates between runs, never far beyond them, and brackets its settings."""

from __future__ import annotations

import math
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest

FOLDER = Path(__file__).parents[2] / "benchmarks/time_to_loss"
search, plan = (SimpleNamespace(**runpy.run_path(str(FOLDER / name))) for name in ("search.py", "plan.py"))


def run(steps: int, loss: float, *, stopped: bool = False) -> dict[str, float]:
    figures = {"seconds": steps / 2, "sent_bytes": steps * 10, "samples": steps * 4}
    return {"steps": steps, "loss": loss, "stopped": stopped, **figures}


def job(system: str, scenario: str):
    return plan.Job(system=system, scenario=scenario, seed=0, steps=10, size=plan.Size(), tuning=plan.Tuning(rate=1.0))


def test_figures_lie_between_the_nearest_runs_on_both_sides_of_the_loss() -> None:
    found = search.estimate([run(50, 2.5), run(100, 2.1), run(1600, 1.3), run(800, 1.8)], 2.0)
    assert (found.steps, found.seconds, found.sent_bytes) == pytest.approx((200, 100, 2000))
    assert not found.bound


@pytest.mark.parametrize(("target", "seconds", "bound"), [(1.5, 100, ">"), (2.5, 50, "<"), (2.0, 100, "")])
def test_beyond_the_runs_there_is_only_a_bound(target: float, seconds: float, bound: str) -> None:
    found = search.estimate([run(100, 2.1), run(200, 2.0), run(400, math.inf)], target)
    assert (found.seconds, found.bound) == (seconds, bound)


def test_a_run_that_just_misses_the_loss_counts_as_a_little_longer() -> None:
    found = search.estimate([run(200, 2.0 + search.SLOPE * math.log(1.02))], 2.0)
    assert (found.steps, found.seconds, found.bound) == (pytest.approx(204), pytest.approx(102), "")


def test_one_timed_run_is_stretched_to_the_needed_length_unless_it_was_stopped() -> None:
    needed = search.estimate([run(100, 2.1), run(400, 1.9)], 2.0)
    found = search.stretched(run(210, 1.99) | {"seconds": 420}, needed)
    assert (found.seconds, found.loss, found.bound) == (pytest.approx(400), 2.0, "")
    found = search.stretched(run(210, math.inf, stopped=True), needed)
    assert (found.seconds, found.bound) == (105, ">")


@pytest.mark.parametrize(("loss", "steps"), [(2.004, 150), (1.996, 50), (5.0, 200), (math.inf, 200)])
def test_the_next_length_is_another_multiple_toward_the_loss(loss: float, steps: int) -> None:
    assert search.next_steps(run(100, loss), 2.0, 50) == steps


@pytest.mark.parametrize(
    ("train", "tried"),
    [
        (lambda steps: run(steps, 3.0 if steps < 300 else 1.0), [100, 200, 400]),
        (lambda steps: run(steps, 3.0), [100, 200, 400, 500]),
        (lambda steps: run(steps, math.inf, stopped=True), [100]),
    ],
)
def test_the_search_ends_at_the_loss_at_the_longest_schedule_or_at_the_time_limit(train, tried: list[int]) -> None:
    runs = search.search(train, 100, 2.0, multiple=10, most_runs=9, most_steps=500)
    assert [one["steps"] for one in runs] == tried


def test_only_hosts_that_wait_for_each_other_get_batches_in_proportion_to_speed() -> None:
    sizes = {system: job(system, plan.UNEQUAL).batch_sizes for system in plan.SYSTEMS}
    assert sizes == {"ours": [4] * 4, "one": [4], "ddp": [4, 4, 2, 1], "diloco": [4, 4, 2, 1]}
    assert job(plan.DDP, plan.UNEQUAL).untimed().batch_sizes == [4, 4, 2, 1]


def test_a_shared_host_has_the_same_speeds_for_all_systems_however_its_work_is_cut() -> None:
    at_once, in_steps = job(plan.DDP, plan.SHARED).done_at(1, 0.0, 600.0), 0.0
    for _ in range(3000):
        in_steps = job(plan.OURS, plan.SHARED).done_at(1, in_steps, 0.2)
    assert in_steps == pytest.approx(at_once)
    assert 600.0 / at_once == pytest.approx((1 + 1 / 4) / 2, rel=0.05)
    assert job(plan.DDP, plan.SHARED).done_at(2, 0.0, 600.0) != at_once


@pytest.mark.parametrize(("best", "tried"), [(3, [3, 4, 2]), (5, [3, 4, 5, 6]), (1, [3, 4, 2, 1])])
def test_a_setting_is_bracketed_by_both_neighbors_each_tried_once(best: int, tried: list[int]) -> None:
    asked = []

    def cost(value: int) -> int:
        asked.append(value)
        return abs(value - best)

    assert search.best_rung([1, 2, 3, 4, 5, 6, 7], 3, cost) == best
    assert asked == tried

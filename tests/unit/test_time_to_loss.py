"""The benchmark of the time to a loss interpolates between runs, never far beyond them, and brackets its settings."""

from __future__ import annotations

import math
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest

search = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[2] / "benchmarks/time_to_loss/search.py")))


def run(steps: int, loss: float) -> dict[str, float]:
    return {"steps": steps, "loss": loss, "seconds": steps / 2, "sent_bytes": steps * 10}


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


@pytest.mark.parametrize(("loss", "steps"), [(2.004, 150), (1.996, 50), (5.0, 200), (math.inf, 200)])
def test_the_next_length_is_another_multiple_toward_the_loss(loss: float, steps: int) -> None:
    assert search.next_steps(run(100, loss), 2.0, 50) == steps


@pytest.mark.parametrize(("best", "tried"), [(3, [3, 4, 2]), (5, [3, 4, 5, 6]), (1, [3, 4, 2, 1])])
def test_a_setting_is_bracketed_by_both_neighbors_each_tried_once(best: int, tried: list[int]) -> None:
    asked = []

    def cost(value: int) -> int:
        asked.append(value)
        return abs(value - best)

    assert search.best_rung([1, 2, 3, 4, 5, 6, 7], 3, cost) == best
    assert asked == tried

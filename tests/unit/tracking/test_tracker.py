"""Which points a node draws, and how they reach a tracker, also one that fails."""

from __future__ import annotations

import json
import math
import runpy
import sys
from unittest.mock import Mock

import pytest

from adpsgd_node.core.run.logged_values import Logged
from adpsgd_node.errors import ConfigError
from adpsgd_node.tracking import __main__ as program
from adpsgd_node.tracking import tracker
from adpsgd_node.tracking.mlflow import metric_name
from adpsgd_node.tracking.tracker import OWN_EVERY_S, NewPoints, Point, TrackedNode, TrackerName, check_installed

NODE = json.dumps({"run": "march", "node": "n0", "identity": "a1", "folder": "/out"})


def test_an_outage_is_told_once_and_the_curves_go_on_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    steps, said = [], []

    def add(point: Point) -> None:
        if point.step in (2, 3, 5):
            raise OSError(f"no server at step {point.step}\nand a long explanation")
        steps.append(point.step)

    tracker_of = Mock(return_value=Mock(place="curves are here", add=add))
    monkeypatch.setattr(program, "tracker_of", tracker_of)
    points = [json.dumps({"step": step, "time": 1.0, "values": {"loss": math.nan}}) for step in range(1, 7)]
    assert program.follow(TrackerName.WANDB, [NODE, *points], said.append) == 0
    assert [each.args[1].node for each in tracker_of.call_args_list] == ["n0"]
    assert (steps, said[0]) == ([1, 4, 6], "curves are here")
    for line, step in zip(said[1:], (2, 5), strict=True):
        assert line.startswith("warning: ")
        assert line.endswith(f"OSError: no server at step {step}")
    tracker_of.return_value.close.assert_called_once()


def test_a_missing_package_is_named_with_its_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracker, "find_spec", lambda name: None)
    with pytest.raises(ConfigError, match=r"pip install 'adpsgd-node\[mlflow\]'"):
        check_installed(TrackerName.MLFLOW)


@pytest.mark.parametrize(
    ("name", "taken"),
    [("eval/top 1", "eval/top 1"), ("f1 (macro)%", "f1 _macro__"), ("/a//../b", "a/b"), ("", "_"), ("..", "_")],
)
def test_names_are_written_as_mlflow_takes_them(name: str, taken: str) -> None:
    assert metric_name(name) == taken


def drawn(points: NewPoints, *logged: Logged, step: int = 0, now: float = 0.0) -> list[tuple[int, dict[str, float]]]:
    return [(point.step, dict(point.values)) for point in points.update(logged, step, {"own": 1.0}, now)]


def test_only_what_is_new_is_drawn_by_step() -> None:
    points = NewPoints()
    assert drawn(points) == []
    first, second = Logged("loss", 0.5, 20), Logged("eval", 0.75, 10)
    assert drawn(points, first, second) == [(10, {"eval": 0.75}), (20, {"loss": 0.5})]
    assert drawn(points, first, second) == []
    assert drawn(points, Logged("loss", 0.5, 21), second) == [(21, {"loss": 0.5})]  # the same value, logged again
    assert drawn(points, Logged("loss", 0.4, 21), second) == [(21, {"loss": 0.4})]
    assert drawn(points, Logged("loss", 0.6, 12)) == [(12, {"loss": 0.6})]  # after a restart


def test_a_value_that_is_no_number_is_drawn_once_too() -> None:
    points = NewPoints()
    assert len(drawn(points, Logged("loss", float("nan"), 1))) == 1
    assert drawn(points, Logged("loss", float("nan"), 1)) == []
    assert math.isinf(drawn(points, Logged("loss", math.inf, 1))[0][1]["loss"])


def test_own_curves_have_a_point_now_and_then_while_the_node_makes_steps() -> None:
    points = NewPoints()
    assert drawn(points, step=5, now=100.0) == [(5, {"own": 1.0})]
    assert drawn(points, step=6, now=100.0 + OWN_EVERY_S / 2) == []
    assert drawn(points, step=6, now=100.0 + OWN_EVERY_S) == [(6, {"own": 1.0})]
    assert drawn(points, step=6, now=100.0 + 9 * OWN_EVERY_S) == []
    assert [point.step for point in points.update([], 7, {"own": 1.0}, 101.0 + OWN_EVERY_S, last=True)] == [7]
    assert points.update([], 7, {"own": 1.0}, 102.0 + OWN_EVERY_S, last=True) == []
    assert drawn(points, Logged("loss", 0.5, 8), step=8, now=50.0) == [(8, {"loss": 0.5, "own": 1.0})]  # clock put back


def test_a_logged_value_with_the_name_of_the_axis_is_kept(monkeypatch) -> None:
    client = Mock()
    monkeypatch.setitem(sys.modules, "wandb", client)
    module = runpy.run_module("adpsgd_node.tracking.wandb")  # not imported: other tests must not get the stand-in
    tracker = module["WandbTracker"](TrackedNode(run="run", node="a", identity="1", folder="."))
    tracker.add(Point(step=40, time=0.0, values={"loss": 0.5, "step": 7.0}))
    client.init.return_value.log.assert_called_once_with({"loss": 0.5, "script/step": 7.0, "step": 40})

"""The process between a node and its tracker, with trackers that fail."""

from __future__ import annotations

import json

import pytest

from adpsgd_node.errors import ConfigError
from adpsgd_node.tracking import __main__ as program
from adpsgd_node.tracking import tracker
from adpsgd_node.tracking.mlflow import metric_name
from adpsgd_node.tracking.tracker import Point, TrackedNode, TrackerName, check_installed

NODE = json.dumps({"run": "march", "node": "n0", "identity": "a1", "folder": "/out"})


class Recorder:
    """Keeps points, and fails at the steps that it is told."""

    place = "curves are here"

    def __init__(self, *fails: int) -> None:
        self.fails = fails
        self.steps: list[int] = []
        self.closed = False

    def add(self, point: Point) -> None:
        if point.step in self.fails:
            raise OSError(f"no server at step {point.step}\nand a long explanation")
        self.steps.append(point.step)

    def close(self) -> None:
        self.closed = True


def follow(monkeypatch: pytest.MonkeyPatch, recorder: Recorder, *lines: str) -> tuple[int, list[str]]:
    given: list[TrackedNode] = []
    monkeypatch.setattr(program, "tracker_of", lambda name, node: given.append(node) or recorder)
    said: list[str] = []
    code = program.follow(TrackerName.WANDB, lines, said.append)
    assert [node.node for node in given] == ["n0"]
    return code, said


def points(*steps: int) -> list[str]:
    return [json.dumps({"step": step, "time": 1.0, "values": {"loss": float("nan")}}) for step in steps]


def test_points_are_passed_on_until_the_node_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    recorder = Recorder()
    assert follow(monkeypatch, recorder, NODE, *points(1, 2)) == (0, ["curves are here"])
    assert (recorder.steps, recorder.closed) == ([1, 2], True)


def test_an_outage_is_told_once_and_the_curves_go_on_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    recorder = Recorder(2, 3, 5)
    code, said = follow(monkeypatch, recorder, NODE, *points(1, 2, 3, 4, 5, 6))
    assert (code, recorder.steps) == (0, [1, 4, 6])
    assert said[1:] == [
        "warning: training goes on, but the curves of this node have a gap until this error is corrected: "
        f"OSError: no server at step {step}"
        for step in (2, 5)
    ]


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

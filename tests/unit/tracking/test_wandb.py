"""What a node sends to Weights & Biases."""

from __future__ import annotations

import runpy
import sys
from unittest.mock import Mock

from adpsgd_node.tracking.tracker import Point, TrackedNode


def test_a_logged_value_with_the_name_of_the_axis_is_kept(monkeypatch) -> None:
    client = Mock()
    monkeypatch.setitem(sys.modules, "wandb", client)
    module = runpy.run_module("adpsgd_node.tracking.wandb")  # not imported: other tests must not get the stand-in
    tracker = module["WandbTracker"](TrackedNode(run="run", node="a", identity="1", folder="."))
    tracker.add(Point(step=40, time=0.0, values={"loss": 0.5, "step": 7.0}))
    client.init.return_value.log.assert_called_once_with({"loss": 0.5, "script/step": 7.0, "step": 40})

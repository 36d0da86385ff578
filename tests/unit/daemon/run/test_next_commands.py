"""All commands that a node shows are built from what the user has typed, also in a node with generated options."""

from __future__ import annotations

import os
import sys

import pytest

from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.run.next_commands import again_command, child_variables, continue_command, drop_command

PREFIX = "ADPSGD_OUTPUT='my runs' CUDA_VISIBLE_DEVICES=0,1 adpsgd-node up"


@pytest.fixture(autouse=True)
def _typed(monkeypatch: pytest.MonkeyPatch) -> None:
    variables = {"ADPSGD_OUTPUT": "my runs", "ADPSGD_JOIN": "adpsgd1-secret", "CUDA_VISIBLE_DEVICES": "0,1"}
    monkeypatch.setattr(os, "environ", variables)
    monkeypatch.setattr(sys, "argv", ["adpsgd-node", "up", "--per-gpu", "--drop-own-model", "train.py"])


def test_a_node_of_one_gpu_shows_the_typed_variables_and_options(monkeypatch: pytest.MonkeyPatch) -> None:
    inherited = child_variables({"seeds": "first:1"})
    assert "secret" not in str(inherited)
    monkeypatch.setattr(os, "environ", inherited | {"CUDA_VISIBLE_DEVICES": "1"})
    monkeypatch.setattr(sys, "argv", ["adpsgd-node", "up", "--name=b-gpu1", "train.py"])
    config = NodeConfig(name="b-gpu1")
    assert again_command(config, {}).true == f"{PREFIX} --seeds=first:1 --per-gpu train.py"
    assert drop_command(config) == f"{PREFIX} --seeds=first:1 --per-gpu --drop-own-model train.py"
    assert continue_command(config, None) == f"{PREFIX} --per-gpu --seeds= --name=b train.py"


def test_a_node_that_its_script_has_started_has_no_typed_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["adpsgd-node", "up", "--trainer-fd=5"])
    config = NodeConfig(name="b")
    assert again_command(config, {}) == ("", "")
    assert continue_command(config, None) == "adpsgd-node up --seeds= --name=b SCRIPT"

"""A project's own files may have the names of modules that a node needs: the node never imports them."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from adpsgd_node.wire.admin import Status
from support.node_process import Nodes

pytestmark = pytest.mark.extended

SCRIPT = """
import sys
from pathlib import Path

import torch

import adpsgd_node

hidden = set(sys.stdlib_module_names) - set(sys.builtin_module_names) | {"grpc", "numpy", "prometheus_client", "typer"}
for name in hidden:  # in the working folder; this script's own is another one
    Path(f"{name}.py").write_text("raise RuntimeError('a file of the project was imported')")

options = dict(argument[2:].replace("-", "_").split("=", 1) for argument in sys.argv if argument.startswith("--"))
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with adpsgd_node.join(model, optimizer, batch_size=8, **options) as node:
    while not node.should_stop:
        model(torch.randn(8, 8)).square().mean().backward()
        optimizer.step()
"""


def has_exchanged(status: Status) -> bool:
    return status.exchanges_initiated > 0 and status.exchanges_responded > 0


async def test_a_script_that_starts_its_own_daemon_exchanges_whatever_lies_in_the_working_folder(
    nodes: Nodes, tmp_path: Path
) -> None:
    script = tmp_path / "jobs" / "train.py"
    script.parent.mkdir()
    script.write_text(SCRIPT)
    first = nodes.start("a", program=[str(script)], script=[])
    seeds = [(await first.up()).self_member.address]
    second = nodes.start("b", program=[str(script)], script=[], seeds=seeds)
    for node in (second, first):
        await node.wait_for(has_exchanged, "an exchange of either role")


IN_THE_PROJECT = """
import os, sys
os.chdir({!r})
os.execv(sys.executable, [sys.executable, "-m", "adpsgd_cli", *sys.argv[1:]])
"""


@pytest.mark.parametrize("entry", ["python -m in the project", "the project in PYTHONPATH"])
async def test_a_daemon_that_is_started_by_hand_does_not_import_the_projects_modules(
    nodes: Nodes, tmp_path: Path, entry: str
) -> None:
    (tmp_path / "netrc.py").write_text("raise RuntimeError('a file of the project was imported')")  # aiohttp needs it
    if entry == "the project in PYTHONPATH":
        node = nodes.start("a", environment={"PYTHONPATH": str(tmp_path)})
    else:
        node = nodes.start("a", program=["-c", IN_THE_PROJECT.format(str(tmp_path))])
    await node.training()


def test_the_standard_library_has_the_module_that_is_hidden_above() -> None:
    assert "netrc" in sys.stdlib_module_names

"""Nodes train with the longest names, with few descriptors, and beside files that have the names of their modules."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from adpsgd_cli.doctor.machine import OWN_DESCRIPTORS
from adpsgd_node.ids import MAX_NAME_LENGTH
from adpsgd_node.wire.admin import Status
from support.command import command
from support.node_process import Nodes

pytestmark = pytest.mark.extended


DESCRIPTORS = 256
RUN = "r" * MAX_NAME_LENGTH
LIMITED = (
    "-c",
    f"import resource, runpy; resource.setrlimit(resource.RLIMIT_NOFILE, ({DESCRIPTORS}, {DESCRIPTORS})); "
    "runpy.run_module('adpsgd_cli', run_name='__main__')",
)
"""What Python runs, as after `ulimit -n 256`."""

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


IN_THE_PROJECT = """
import os, sys
os.chdir({!r})
os.execv(sys.executable, [sys.executable, "-m", "adpsgd_cli", *sys.argv[1:]])
"""


def longest_name(beginning: str) -> str:
    return beginning.ljust(MAX_NAME_LENGTH, "x")


def has_exchanged(status: Status) -> bool:
    return status.exchanges_initiated > 0 and status.exchanges_responded > 0


@pytest.mark.slow
async def test_nodes_with_the_longest_names_and_few_descriptors_train_together(nodes: Nodes) -> None:
    first = nodes.start(longest_name("a"), "--epochs=1000", run=RUN, program=LIMITED)
    seed = (await first.up()).self_member.address
    second = nodes.start(longest_name("b"), "--epochs=1000", run=RUN, program=LIMITED, seeds=[seed])
    for node in (first, second):
        await node.wait_for(lambda status: status.exchanges_initiated + status.exchanges_responded, "an exchange")
        # The rest of what may be open is for peers: so the doctor reckons.
        assert len(os.listdir(f"/proc/{node.pid}/fd")) <= OWN_DESCRIPTORS
    shown = await command(nodes.runtime, "status", "--node", first.name, "--run", RUN, "--json")
    assert shown.returncode == 0
    assert second.name in shown.stdout


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize("entry", ["python -m in the project", "the project in PYTHONPATH"])
async def test_a_daemon_that_is_started_by_hand_does_not_import_the_projects_modules(
    nodes: Nodes, tmp_path: Path, entry: str
) -> None:
    assert "netrc" in sys.stdlib_module_names
    (tmp_path / "netrc.py").write_text("raise RuntimeError('a file of the project was imported')")  # aiohttp needs it
    if entry == "the project in PYTHONPATH":
        node = nodes.start("a", environment={"PYTHONPATH": str(tmp_path)})
    else:
        node = nodes.start("a", program=["-c", IN_THE_PROJECT.format(str(tmp_path))])
    await node.training()

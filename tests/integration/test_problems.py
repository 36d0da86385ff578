"""Exchanges that fail and scripts that hang are a problem in log, status, metrics and `explain`, with the cause."""

from __future__ import annotations

import os
import signal

import pytest

from adpsgd_cli.demo.cluster import free_ports
from adpsgd_node.daemon.status.verdict import judge
from support.command import command
from support.failing_node import FAILING
from support.http_page import answer, page
from support.impatient_node import IMPATIENT
from support.node_process import NodeProcess, Nodes, trainer

pytestmark = pytest.mark.extended


PROBLEM = 'adpsgd_problem{kind="exchanges"} '

HANGS = """
import re, sys, time
from pathlib import Path
import torch
import adpsgd_node

def load_next_batch():
    re.match("(a+)+$", 64 * "a" + "b")  # takes years, and never lets go of the interpreter

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
node = adpsgd_node.join(model, optimizer)
for _ in range(5):
    model(torch.ones(1, 2)).sum().backward()
    optimizer.step()
with node.busy("validation"):
    while not Path("validated").exists():
        time.sleep(0.02)  # until the test lets it go on
load_next_batch()
"""


async def has_a_problem(node: NodeProcess, *words: str) -> None:
    """Wait until a node has a problem, and find these words wherever somebody may look for it."""
    status = await node.wait_for(lambda s: s.problem, "a problem")
    (warning,) = [line for line in node.text().splitlines() if " WARNING " in line and words[0] in line]
    shown = await page(status.http_address, "/status")
    for word in words:
        assert all(word in text for text in (status.problem, str(judge(status)), warning, shown)), status.problem
    assert PROBLEM + "1.0" in await page(status.http_address, "/metrics")


async def is_well_again(node: NodeProcess) -> None:
    status = await node.wait_for(lambda s: not s.problem, "no problem")
    assert PROBLEM + "0.0" in await page(status.http_address, "/metrics")
    assert "averaging with other nodes works again" in node.text()


@pytest.mark.parametrize(
    ("way", "cause", "mended"),
    [
        ("refuse", "(another model)", 0),
        pytest.param("break", "RuntimeError in the answering node", 1, marks=pytest.mark.slow),
        pytest.param("reach nobody", "no route to host", 1, marks=pytest.mark.slow),
    ],
)
async def test_nodes_whose_exchanges_all_fail_say_why_until_one_way_works(
    nodes: Nodes, way: str, cause: str, mended: int
) -> None:
    first = nodes.start("a", program=[FAILING], environment={"EXCHANGES": way})
    seeds = [(await first.up()).self_member.address]
    second = nodes.start("b", program=[FAILING], environment={"EXCHANGES": way}, seeds=seeds)
    await has_a_problem(first, "no averaging with other nodes has succeeded", "the last with b", cause)
    await has_a_problem(second, "no averaging with other nodes has succeeded", "the last with a", cause)
    ((first, second)[mended].folder / "mended").touch()
    await is_well_again(second)
    await is_well_again(first)


@pytest.mark.slow
async def test_a_node_that_was_given_seeds_and_finds_nobody_has_a_problem_until_somebody_comes(nodes: Nodes) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    first = nodes.start("a", f"--listen={address}", program=[FAILING], seeds=[address])
    await has_a_problem(first, "training alone", f"--seeds {address}", "start the other nodes")
    nodes.start("b", program=[FAILING], seeds=[address])
    await is_well_again(first)


@pytest.mark.slow
async def test_a_stopped_script_is_stalled_until_it_goes_on(nodes: Nodes) -> None:
    node = nodes.start("n0", program=[IMPATIENT], script=trainer())
    healthy = await node.wait_for(lambda s: s.step > 50 and s.samples_per_s > 0, "50 steps")
    assert not healthy.stalled
    os.kill(healthy.trainer_pid, signal.SIGSTOP)
    stalled = await node.wait_for(lambda s: s.stalled, "being stalled")
    assert "has made no step for" in stalled.problem
    await node.wait_for(lambda s: s.samples_per_s == 0, "a speed of 0")
    assert f"kill -CONT {healthy.trainer_pid}" in node.text()
    explained = (await command(nodes.runtime, "explain", "n0")).stdout
    assert "its script is stuck" in explained
    assert f"kill -CONT {healthy.trainer_pid}" in explained
    metrics = await page(stalled.http_address, "/metrics")
    assert "adpsgd_trainer_stalled 1.0" in metrics
    assert 'adpsgd_problem{kind="stalled"} 1.0' in metrics
    assert (await answer(stalled.http_address, "/readyz"))[0] == 503
    os.kill(healthy.trainer_pid, signal.SIGCONT)
    await node.wait_for(lambda s: not s.stalled and s.step > stalled.step and not s.problem, "being well again")
    assert node.text().count("the script hangs") == 1


@pytest.mark.slow
async def test_a_hanging_script_shows_where_it_hangs_and_a_busy_one_is_let_alone(nodes: Nodes) -> None:
    (nodes.folder / "hangs.py").write_text(HANGS)
    node = nodes.start("n0", program=[IMPATIENT], script=[str(nodes.folder / "hangs.py")])
    began = await node.wait_for(lambda s: s.busy == "validation", "the validation")
    later = await node.wait_for(lambda s: s.uptime_s > began.uptime_s + 5, "more than its usual time without a step")
    assert not later.stalled
    assert later.busy == "validation"
    (node.folder / "validated").touch()
    await node.wait_for(lambda s: s.stalled, "being stalled")
    await node.says("in load_next_batch")

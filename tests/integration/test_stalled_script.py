"""A script that hangs does not look healthy: status, metrics and log say so, and where it hangs."""

from __future__ import annotations

import os
import signal

import pytest

from support.http_page import answer, page
from support.impatient_node import IMPATIENT
from support.node_process import Nodes, trainer

pytestmark = pytest.mark.extended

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


async def test_a_stopped_script_is_stalled_until_it_goes_on(nodes: Nodes) -> None:
    node = nodes.start("n0", program=[IMPATIENT], script=trainer())
    healthy = await node.wait_for(lambda s: s.step > 50 and s.samples_per_s > 0, "50 steps")
    assert not healthy.stalled
    os.kill(healthy.trainer_pid, signal.SIGSTOP)
    stalled = await node.wait_for(lambda s: s.stalled, "being stalled")
    assert "has made no step for" in stalled.problem
    await node.wait_for(lambda s: s.samples_per_s == 0, "a speed of 0")
    assert f"kill -CONT {healthy.trainer_pid}" in node.text()
    metrics = await page(stalled.http_address, "/metrics")
    assert "adpsgd_trainer_stalled 1.0" in metrics
    assert 'adpsgd_problem{kind="stalled"} 1.0' in metrics
    assert (await answer(stalled.http_address, "/readyz"))[0] == 503
    os.kill(healthy.trainer_pid, signal.SIGCONT)
    await node.wait_for(lambda s: not s.stalled and s.step > stalled.step and not s.problem, "being well again")
    assert node.text().count("the script hangs") == 1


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

"""Nodes that train with `--algorithm allreduce`, from real processes: they stay equal, or all end and say why."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import numpy as np
import pytest

from adpsgd_node.checkpoint.model_file import read_tensors
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from adpsgd_node.errors import PeerLostError, TrainerError
from support import torch_trainer
from support.node_process import NodeProcess, Nodes
from support.released import end_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SCRIPT = Path(torch_trainer.__file__)
FOREVER = ("--samples=100000000",)


async def start(
    nodes: Nodes, size: int, options: tuple[str, ...], script: tuple[str, ...] = (), **own: str
) -> list[NodeProcess]:
    """Start all nodes of a world; `own`: a further option of single nodes' scripts."""
    group: list[NodeProcess] = []
    for number in range(size):
        name = f"n{number}"
        flags = [str(SCRIPT), "--log=LOG", f"--seed={number}", *script, *([own[name]] if name in own else [])]
        seeds = [(await group[0].up()).self_member.address] if group else []
        given = ("--algorithm=allreduce", f"--world-size={size}", *options)
        group.append(nodes.start(name, *given, script=flags, seeds=seeds))
    return group


async def stepping(group: list[NodeProcess], steps: int = 3) -> None:
    for node in group:
        await node.until(lambda node=node: len(node.events("step")) >= steps, f"{steps} steps")  # type: ignore[misc]


async def ended_with(node: NodeProcess, kind: type[Exception], *texts: str) -> None:
    assert await node.ended() == kind.exit_code, node.text()  # type: ignore[attr-defined]
    for text in texts:
        assert text in node.last_error(), node.text()


async def test_three_nodes_finish_after_the_same_step_with_the_same_model(nodes: Nodes) -> None:
    group = await start(nodes, 3, ("--epochs=2",))
    for node in group:
        assert await node.ended() == 0, node.text()
        assert "Traceback" not in node.text()
        assert "WARNING" not in node.text()
    steps = [len(node.events("step")) for node in group]
    assert steps[0] >= 2 * 800 / 8 / 3
    assert len(set(steps)) == 1
    first, *others = [read_tensors(node.model) for node in group]
    assert "1.running_var" in first
    for other in others:
        for name, values in first.items():
            assert np.array_equal(values, other[name]), name


FAILING = """
import runpy, sys
from adpsgd_node.trainer.algorithms.baselines import world
def name_gpu(device):
    raise AttributeError("no attribute 'uuid'")
world.name_gpu = name_gpu
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""


@pytest.mark.parametrize("culprit", [0, pytest.param(2, marks=pytest.mark.campaign)])
async def test_an_error_while_the_trainers_meet_is_in_the_log_of_every_node(
    nodes: Nodes, tmp_path: Path, culprit: int
) -> None:
    (tmp_path / "failing.py").write_text(FAILING)
    group: list[NodeProcess] = []
    for number in range(3):
        seeds = [(await group[0].up()).self_member.address] if group else []
        script = [*([str(tmp_path / "failing.py")] if number == culprit else []), str(SCRIPT), "--log=LOG", "--seed=1"]
        options = ("--algorithm=allreduce", "--world-size=3", *FOREVER)
        group.append(nodes.start(f"n{number}", *options, script=script, seeds=seeds))
    for node in group:
        assert await end_of(node) != 0
        assert "AttributeError: no attribute 'uuid'" in node.text()


async def test_the_others_end_with_the_name_of_one_that_is_killed(nodes: Nodes) -> None:
    group = await start(nodes, 3, FOREVER)
    await stepping(group)
    group[1].signal(signal.SIGKILL)
    for node in (group[0], group[2]):
        await ended_with(node, PeerLostError, "without n1")
        assert "PeerLostError: training cannot continue without n1" in node.text()  # in the script
    await group[1].until(lambda: not nodes._marked(), "the end of all processes")


async def test_one_that_leaves_does_not_have_the_others_finish_a_model_that_is_half_trained(nodes: Nodes) -> None:
    group = await start(nodes, 2, FOREVER)
    await stepping(group)
    group[1].signal(signal.SIGTERM)
    assert await group[1].ended() == UNFINISHED_EXIT_CODE, group[1].text()
    await ended_with(group[0], PeerLostError, "without n1")
    assert not any(node.model.exists() for node in group)


async def test_the_others_end_with_the_name_of_one_whose_script_died(nodes: Nodes) -> None:
    group = await start(nodes, 2, FOREVER)
    await stepping(group)
    os.kill((await group[1].status()).trainer_pid, signal.SIGKILL)
    assert await group[1].ended() == 128 + signal.SIGKILL
    await ended_with(group[0], PeerLostError, "without n1")


@pytest.mark.campaign
async def test_the_others_end_with_the_name_of_one_that_stands_still(nodes: Nodes) -> None:
    group = await start(nodes, 3, FOREVER)
    await stepping(group)
    halted = (await group[2].status()).trainer_pid
    os.kill(halted, signal.SIGSTOP)
    group[2].signal(signal.SIGSTOP)
    for node in group[:2]:
        await ended_with(node, PeerLostError, "without n2")


@pytest.mark.campaign
async def test_a_node_that_would_wait_for_one_that_has_ended_says_so(nodes: Nodes) -> None:
    group = await start(nodes, 2, FOREVER, n0="--steps=3", n1="--steps=4")
    await ended_with(group[1], TrainerError, "n0 has stopped training", "step 4")
    assert await group[0].ended() == 0, group[0].text()


async def test_a_script_that_detaches_ends_its_node_and_so_the_others(nodes: Nodes) -> None:
    group = await start(nodes, 2, FOREVER, n1="--detach-after=3")
    await ended_with(group[1], TrainerError, "stopped training without calling node.finish()")
    await ended_with(group[0], PeerLostError, "without n1")


WITH_ADAM = """
import sys, torch, adpsgd_node
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
with adpsgd_node.join(model, optimizer, batch_size=8) as node:
    before = int(optimizer.state[model.bias].get("step", 0))
    steps = 0
    while not node.should_stop:
        optimizer.zero_grad()
        model(torch.randn(8, 4)).sub(torch.randn(8, 1)).square().mean().backward()
        optimizer.step()
        if (steps := steps + 1) == 20:
            print("after 20 steps:", before, model.weight.tolist(), "end", flush=True)
"""


async def test_after_a_stop_all_nodes_go_on_with_one_optimizer_state_and_stay_equal(
    nodes: Nodes, tmp_path: Path
) -> None:
    (tmp_path / "adam.py").write_text(WITH_ADAM)
    options = ("--algorithm=allreduce", "--world-size=2", "--cold-start-timeout=1", *FOREVER)
    for names in (("a", "b"), ("a", "new")):  # the new node has no checkpoint
        first = nodes.start(names[0], *options, f"--output={tmp_path / names[0]}", script=[str(tmp_path / "adam.py")])
        seeds = [(await first.up()).self_member.address]
        second = nodes.start(
            names[1], *options, f"--output={tmp_path / names[1]}", script=[str(tmp_path / "adam.py")], seeds=seeds
        )
        seen = []
        for node in (first, second):
            await node.says("after 20 steps:")
            seen.append(re.findall(r"after 20 steps: (\d+) (.*) end", node.text())[-1])
        first.signal(signal.SIGTERM)
        for node in (first, second):
            await node.ended()
        assert seen[0] == seen[1]
    assert int(seen[0][0]) >= 20


ON_A_STREAM = """
import itertools, sys, torch, adpsgd_node
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with adpsgd_node.join(model, optimizer, batch_size=8) as node:
    workers = int(sys.argv[1])
    loader = torch.utils.data.DataLoader(node.shard(itertools.count()), batch_size=8, num_workers=workers)
    for step, batch in enumerate(node.loader(loader) if workers else loader, 1):
        optimizer.zero_grad()
        model(batch.float().sin().unsqueeze(1)).square().mean().backward()
        optimizer.step()
    print(f"made {step} steps")
"""


async def test_a_loop_over_an_endless_stream_ends_with_the_run_on_all_nodes(nodes: Nodes, tmp_path: Path) -> None:
    (tmp_path / "stream.py").write_text(ON_A_STREAM)
    options = ("--algorithm=allreduce", "--world-size=2", "--samples=480")
    first = nodes.start("a", *options, script=[str(tmp_path / "stream.py"), "0"])
    seeds = [(await first.up()).self_member.address]
    second = nodes.start("b", *options, script=[str(tmp_path / "stream.py"), "1"], seeds=seeds)
    for node in (first, second):
        assert await node.ended() == 0, node.text()
        assert "made 30 steps" in node.text()

"""Under `--auto`, nodes do not go on with the same batches, and share the loop of an installed engine."""

from __future__ import annotations

import re

import pytest

from support.node_process import NodeProcess, Nodes

pytestmark = pytest.mark.slow

START = """
import glob, os, random, sys, time, torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
torch.set_num_threads(1)
rows = torch.randn(320, 8, generator=torch.Generator().manual_seed(0))
loader, model = DataLoader(TensorDataset(rows), 16, shuffle=True), nn.Linear(8, 1)
optimizer, steps = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5), []
backwards = []
model.weight.register_hook(lambda _: backwards.append(time.sleep(0.02)))  # only a real step takes time

def step(batch):
    optimizer.zero_grad()
    model(batch[0]).square().mean().backward()
    optimizer.step()
    steps.append(None)
    if len(steps) == 1:
        meet()

def meet():
    os.close(os.open(f"{GATE}-{os.getpid()}", os.O_CREAT))
    while len(glob.glob(f"{GATE}-*")) < 2: time.sleep(0.02)
"""


async def two_nodes(nodes: Nodes, code: str, *options: str) -> list[NodeProcess]:
    """Start two nodes whose scripts wait for each other after their first step."""
    (script := nodes.folder / "train.py").write_text(f"GATE = {str(nodes.folder / 'ready')!r}" + START + code)
    a = nodes.start("a", "--auto", "--max-restarts=0", *options, script=[str(script)])
    seeds = [(await a.up()).self_member.address]
    return [a, nodes.start("b", "--auto", "--max-restarts=0", *options, script=[str(script)], seeds=seeds)]


SLICES = "for epoch in range(60):\n    for at in range(0, 320, 16):\n        step([rows[at : at + 16]])\n"
SAME = {
    "slices after a look": "shape = next(iter(loader))[0].shape\n" + SLICES,
    "slices after an epoch": "for batch in loader: step(batch)\n" + SLICES,
}


@pytest.mark.parametrize("code", SAME.values(), ids=SAME)
async def test_nodes_that_step_outside_their_passes_on_the_same_batches_stop(nodes: Nodes, code: str) -> None:
    group = await two_nodes(nodes, code)
    failed = [node for node in group if await node.ended() != 0]
    assert failed, group[0].text()  # a node that is left alone repeats no work
    for node in failed:
        assert "train on the same batches" in node.text()
        assert "`for batch in loader:` in each epoch" in node.text()


IN_ORDER = """
# Only noisy gradients and a small rate leave room for a gain, which spares a node steps.
inputs, targets = torch.randn(300, 16, 9, generator=torch.Generator().manual_seed(1)).split(8, dim=2)
optimizer.param_groups[0]["lr"] = 0.0005
model.bias.register_hook(lambda _: print("trains", at, flush=True) or time.sleep(0.02))
for at in range(300):
    optimizer.zero_grad()
    (model(inputs[at]) - 10 * targets[at]).square().mean().backward()
    optimizer.step()
    if not at:
        meet()
"""


async def test_each_iteration_of_a_fixed_order_is_trained_by_some_node(nodes: Nodes) -> None:
    trained = []
    for node in await two_nodes(nodes, IN_ORDER):
        assert await node.ended() == 0, node.text()
        assert not node.script_warnings()
        trained.append(set(re.findall(r"trains (\d+)", node.text())))
    assert len(trained[0] | trained[1]) >= 290
    assert min(map(len, trained)) < 240


async def test_nodes_that_train_on_the_whole_data_in_each_step_stop(nodes: Nodes) -> None:
    group = await two_nodes(nodes, "for _ in range(2000): step([rows])")
    failed = [node for node in group if await node.ended() != 0]
    assert failed, group[0].text()
    assert all("there is nothing to share" in node.text() for node in failed)


async def test_nodes_that_step_outside_their_passes_on_other_batches_only_warn(nodes: Nodes) -> None:
    code = "for batch in loader: step(batch)\nfor _ in range(100): step([torch.randn(16, 8)])"
    for node in await two_nodes(nodes, code):
        assert await node.ended() == 0, node.text()
        assert any("from no pass" in warning for warning in node.script_warnings()), node.text()


ENGINE = """
def run(loader, epochs, work):
    state, rest = type("State", (), {"epoch": 0, "epoch_length": len(loader)})(), iter(loader)
    while state.epoch < epochs:
        state.epoch, done = state.epoch + 1, 0
        while True:
            if (batch := next(rest, None)) is None:
                rest = iter(loader)
                continue
            work(batch)
            if (done := done + 1) == state.epoch_length:
                break
"""


async def test_an_engine_with_epochs_of_a_fixed_length_makes_all_its_steps_and_trains_a_part(nodes: Nodes) -> None:
    (library := nodes.folder / "site-packages").mkdir()
    (library / "engine.py").write_text(ENGINE)
    code = f"""
sys.path.append({str(library)!r})
import engine
engine.run(loader, 6, step)
print("steps", len(steps), "of which some were dry:", len(backwards) < 110)
"""
    for node in await two_nodes(nodes, code, "--no-adascale"):  # extra samples would make nearly all steps real
        assert await node.ended() == 0, node.text()
        assert "steps 120 of which some were dry: True" in node.text()
        assert not node.script_warnings()

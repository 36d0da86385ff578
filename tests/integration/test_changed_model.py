"""An unchanged script that unfreezes or prunes layers, or keeps a moving average, continues from its checkpoint."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from adpsgd_node.core.membership.member import Phase
from support.node_process import NodeProcess, Nodes

pytestmark = pytest.mark.timeout(400)

# Without a seed, each start has other initial weights: equal values come from a checkpoint or from another node.
START = """
import copy, os, sys, time, torch
from torch import nn
from torch.nn.utils import prune
from torch.utils.data import DataLoader
torch.set_num_threads(1)
torch.seed()
folder = os.path.dirname(__file__)
loader = DataLoader(torch.randn(320, 8, generator=torch.Generator().manual_seed(0)), 16, shuffle=True)
model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 1))

def step(inputs):
    optimizer.zero_grad()
    model(inputs).square().mean().backward()
    optimizer.step()
"""
UNFREEZES = """
model[:2].requires_grad_(False)
optimizer = torch.optim.Adam(model.parameters(), 0.001)
for epoch in range(4):
    if epoch == 2:
        if not os.path.exists(f"{folder}/frozen.pt"):
            torch.save(model.state_dict(), f"{folder}/frozen.pt")
        model[1].requires_grad_(True)
        print("unfrozen", flush=True)
        while not os.path.exists(f"{folder}/go"):
            time.sleep(0.01)
    for inputs in loader:
        step(inputs)
"""
LIGHTNING = """
import lightning
class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = model
        model[:2].requires_grad_(False)
    def training_step(self, batch, _):
        return model(batch).square().mean()
    def configure_optimizers(self):
        return torch.optim.Adam(model[2].parameters(), 0.001)
    def on_train_epoch_start(self):
        if self.current_epoch >= 2 and not model[1].weight.requires_grad:
            self.trainer.optimizers[0].add_param_group({"params": model[1].requires_grad_(True).parameters()})
lightning.Trainer(max_epochs=4, barebones=True, accelerator="cpu").fit(Module(), loader)
"""
PRUNES = """
import adpsgd_node
optimizer = torch.optim.Adam(model.parameters(), 0.02)
ema, first = copy.deepcopy(model), not os.path.exists(f"{folder}/before.pt")
for epoch in range(4):
    if epoch < 2:
        prune.l1_unstructured(model[epoch], "weight", 0.3)
        prune.l1_unstructured(model[0], "weight", 0.3)
    for inputs in loader:
        step(inputs)
        seen = {"masks": [model[0].weight_mask, getattr(model[1], "weight_mask", None)], "ema": ema[2].weight}
        if not first and not adpsgd_node.epoch_is_skipped() and not os.path.exists(f"{folder}/after.pt"):
            torch.save(seen, f"{folder}/after.pt")
        for mean, now in zip(ema.parameters(), optimizer.param_groups[0]["params"]):
            mean.data.lerp_(now.data, 0.02)
        if first and epoch == 2:
            torch.save(seen, f"{folder}/before.pt")
            print("stop me", flush=True)
            while not os.path.exists(f"{folder}/stopping"):
                time.sleep(0.01)
            time.sleep(0.5)
"""


def start(nodes: Nodes, name: str, code: str, *options: str, **more) -> NodeProcess:
    if not (script := nodes.folder / "train.py").exists():
        script.write_text(START + code)
    options = ("--auto", "--max-restarts=0", "--epochs=4", f"--output={nodes.folder / name}", *options)
    return nodes.start(name, *options, script=[str(script)], **more)


def final_model(nodes: Nodes, name: str) -> dict[str, torch.Tensor]:
    return load_file(nodes.folder / name / "model.safetensors")


def load(path: Path):
    return torch.load(path, weights_only=True)


async def test_a_run_that_unfreezing_has_stopped_continues_on_two_nodes_with_thaw(nodes: Nodes) -> None:
    (go := nodes.folder / "go").touch()
    stopped = start(nodes, "a", UNFREEZES)
    assert await stopped.ended() != 0
    assert "start them again with --thaw" in stopped.text()
    go.unlink()
    a = start(nodes, "a", UNFREEZES, "--thaw")
    b = start(nodes, "b", UNFREEZES, "--thaw", seeds=[(await a.up()).self_member.address])
    for node in (a, b):
        await node.says("] unfrozen")
    go.touch()
    assert [await a.ended(), await b.ended()] == [0, 0], a.text() + b.text()
    assert "resuming from a checkpoint" in a.text()
    assert "optimizer state is lost" not in a.text()
    frozen = load(nodes.folder / "frozen.pt")
    for final in (final_model(nodes, "a"), final_model(nodes, "b")):
        torch.testing.assert_close(final["0.weight"], frozen["0.weight"], atol=1e-3, rtol=0)
        assert 1e-3 < (final["1.weight"] - frozen["1.weight"]).abs().max() < 0.2


@pytest.mark.slow
async def test_a_trainer_continues_with_thaw(nodes: Nodes) -> None:
    stopped = start(nodes, "a", LIGHTNING)
    assert await stopped.ended() != 0
    assert "start them again with --thaw" in stopped.text()
    node = start(nodes, "a", LIGHTNING, "--thaw")
    assert await node.ended() == 0, node.text()
    assert "resuming from a checkpoint" in node.text()


async def test_a_restarted_script_has_its_masks_and_its_average_again(nodes: Nodes) -> None:
    stopped = start(nodes, "a", PRUNES)
    await stopped.says("] stop me")
    stopped.signal(signal.SIGTERM)
    await stopped.wait_for(lambda status: status.self_member.phase is Phase.DRAINING, "its drain")
    (nodes.folder / "stopping").touch()
    await stopped.ended()
    node = start(nodes, "a", PRUNES)
    assert await node.ended() == 0, node.text()
    before, after = load(nodes.folder / "before.pt"), load(nodes.folder / "after.pt")
    torch.testing.assert_close(after["masks"], before["masks"])
    torch.testing.assert_close(after["ema"], before["ema"], atol=0.02, rtol=0)  # it may lack the last update
    torch.testing.assert_close(final_model(nodes, "a")["0.weight_mask"], before["masks"][0])

"""Models with buffers of every kind train on two nodes: each buffer is what it is for, and the run ends well."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from support.node_process import NodeProcess, Nodes

pytestmark = pytest.mark.extended

SCRIPT = """
import copy, torch
from torch import nn
import adpsgd_node

torch.set_num_threads(1)
{model}
torch.manual_seed(0)
model = Model()
torch.manual_seed(torch.seed())
{before}
optimizer = torch.optim.SGD([one for one in model.parameters() if one.requires_grad], lr=0.01)
with adpsgd_node.join(model, optimizer, batch_size=8, dataset_size=800{options}) as node:
    while not node.should_stop:
        inputs = torch.randn(8, 6)
        loss = nn.functional.mse_loss(model(inputs), inputs[:, :2])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        {after}
        node.log(loss=loss.item())
print("through")
"""

BANK = """
class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.utils.parametrizations.spectral_norm(nn.Linear(6, 8))
        self.norm = nn.BatchNorm1d(8)
        self.head = nn.Linear(8, 2)
        self.register_buffer("bank", torch.zeros(16, 8))
        self.register_buffer("place", torch.zeros((), dtype=torch.long))
        self.register_buffer("projection", torch.randn(8, 8))
    def forward(self, inputs):
        hidden = self.norm(self.body(inputs))
        if self.training:
            with torch.no_grad():
                self.bank[self.place:self.place + 8] = nn.functional.normalize(hidden, dim=1)
                self.place = (self.place + 8) % 16
        return self.head(hidden @ self.projection / 8)
"""
TEACHER = """
class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.student = nn.Linear(6, 2)
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)
    def forward(self, inputs):
        return self.student(inputs)
"""
FOLLOW = "[old.lerp_(new.detach(), 0.05) for old, new in zip(model.teacher.parameters(), model.student.parameters())]"
QUANTIZED = """
import torch.ao.quantization as quantization
class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 2))
        self.layers.qconfig = quantization.get_default_qat_qconfig("x86")
        quantization.prepare_qat(self.layers.train(), inplace=True)
    def forward(self, inputs):
        return self.layers(inputs)
"""


async def train(
    nodes: Nodes, model: str, *, before: str = "", after: str = "pass", options: str = ""
) -> list[NodeProcess]:
    script = nodes.folder / "train.py"
    script.write_text(SCRIPT.format(model=model, before=before, after=after, options=options))
    settings = ("--epochs=30", "--emulate-step-ms=2", "--max-restarts=0")
    first = nodes.start("n0", *settings, script=[str(script)])
    seeds = [(await first.up()).self_member.address]
    group = [first, nodes.start("n1", *settings, script=[str(script)], seeds=seeds)]
    for node in group:
        assert await node.ended() == 0, node.text()
    return group


def tensors(group: list[NodeProcess]) -> tuple[dict[str, np.ndarray], dict[str, np.ndarray]]:
    first, second = (load_file(Path(node.model)) for node in group)
    assert first.keys() == second.keys()
    return first, second


def lines(node: NodeProcess, text: str) -> list[str]:
    return [line for line in node.text().splitlines() if text in line]


def alike(first: np.ndarray, second: np.ndarray) -> bool:
    return bool(np.abs(first - second).max() <= 2e-3 * np.abs(first).max())


@pytest.mark.slow
async def test_a_memory_bank_and_power_iterations_keep_their_length(nodes: Nodes) -> None:
    draw = "model.projection.copy_(torch.randn(8, 8))  # of no seed: the one who joins takes it over"
    group = await train(nodes, BANK, before=draw)
    first, second = tensors(group)
    assert alike(first["norm.running_mean"], second["norm.running_mean"])
    assert np.array_equal(first["projection"], second["projection"])
    for found in (first, second):
        assert np.allclose(np.linalg.norm(found["bank"], axis=1), 1, atol=1e-5)
        assert np.allclose(np.linalg.norm(found["body.parametrizations.weight.0._u"]), 1, atol=1e-5)
    assert not np.array_equal(first["bank"], second["bank"]), "each node's own"
    (line,) = lines(group[0], "the model is ready and training starts")
    assert "norm.running_mean, norm.running_var" in line
    assert "bank" in line.partition("own=")[2]


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", ', averaged=["teacher.*"]', ", thaw=True"])
async def test_a_teacher_that_follows_the_model_ends_the_run_of_nobody(nodes: Nodes, options: str) -> None:
    group = await train(nodes, TEACHER, after=FOLLOW, options=options)
    first, second = tensors(group)
    assert alike(first["student.weight"], second["student.weight"])
    told = [bool(lines(node, "this script changes frozen parameters while it trains")) for node in group]
    assert told == 2 * [not options]
    assert alike(first["teacher.weight"], second["teacher.weight"]) or not options


@pytest.mark.slow
async def test_observers_of_quantization_find_their_shape_in_the_first_pass(nodes: Nodes) -> None:
    first, second = tensors(await train(nodes, QUANTIZED))
    assert alike(first["layers.0.weight"], second["layers.0.weight"])
    assert first["layers.0.weight_fake_quant.scale"].shape == (8,)
    assert second["layers.0.weight_fake_quant.zero_point"].shape == (8,)

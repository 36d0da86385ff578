"""`--auto` trains what a script's optimizers train, on the batches of its loader, and says what it does not follow."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest

from adpsgd_node.checkpoint.manifest import MANIFEST_FILE
from support.node_process import NodeProcess, Nodes
from support.released import released_program

START = """
import json, os, sys, time, torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
torch.set_num_threads(1)
inputs = torch.randn(320, 8, generator=torch.Generator().manual_seed(0))
data, Loader = TensorDataset(inputs, torch.arange(320)), DataLoader
model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 1))
forward = model

def step(model, optimizer, inputs):
    optimizer.zero_grad()
    model(inputs).square().mean().backward()
    optimizer.step()

def stage(model, optimizer, loader, epochs):
    rows = []
    for epoch in range(epochs):
        for inputs, numbers in loader:
            step(model, optimizer, inputs)
            rows += numbers.tolist()
    print("rows", json.dumps(rows), flush=True)

def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.01)
"""
FIRST = "loader = Loader(data, 32, shuffle=True)\nstage(forward, sgd(model), loader, 3)\n"

REENTRANT = """
from torch.utils.checkpoint import checkpoint
forward = lambda inputs: checkpoint(model[1], model[0](inputs), use_reentrant=True)
"""
COMPILED = "step = torch.compile(step, backend='eager')\n"
OWN_ITERATOR = """
class Loader(DataLoader):
    def __iter__(self):
        for inputs, numbers in self._get_iterator():
            yield inputs / 2, numbers
"""
REPEATING = """
class Repeated:
    def __init__(self, sampler):
        self.sampler = sampler
    def __iter__(self):
        while True:
            yield from self.sampler

class Loader(DataLoader):
    def __init__(self, *given, **named):
        super().__init__(*given, **named)
        vars(self)["batch_sampler"] = Repeated(self.batch_sampler)
        self.iterator = super().__iter__()
    def __len__(self):
        return len(self.batch_sampler.sampler)
    def __iter__(self):
        for _ in range(len(self)):
            yield next(self.iterator)
"""
LATE_LENGTH = REPEATING.replace("len(self.batch_sampler.sampler)", "self.length").replace(
    "super().__iter__()", "super().__iter__(); self.length = 10"
)
UNSEEN = """
class Loader(DataLoader):
    def __iter__(self):
        return (self.dataset[indices] for indices in self.batch_sampler)
"""


def start(nodes: Nodes, code: str, *options: str, **more) -> NodeProcess:
    (script := nodes.folder / "train.py").write_text(START + code)
    return nodes.start("a", "--auto", "--max-restarts=0", *options, script=[str(script)], **more)


def stages(node: NodeProcess) -> list[list[int]]:
    """Return the rows that each call of `stage` has trained on."""
    return [json.loads(line.partition("rows ")[2]) for line in node.text().splitlines() if "] rows [" in line]


@pytest.mark.parametrize(
    "habit",
    [
        pytest.param(REENTRANT + REPEATING, id="reentrant checkpoints, repeating sampler"),
        pytest.param(OWN_ITERATOR, id="own iterator", marks=pytest.mark.slow),
        pytest.param(COMPILED, id="compiled step", marks=pytest.mark.slow),
    ],
)
async def test_the_run_counts_each_sample_once_an_epoch(nodes: Nodes, habit: str) -> None:
    node = start(nodes, habit + FIRST, "--epochs=3", fresh=habit is COMPILED)
    assert await node.ended() == 0, node.text()
    assert Counter(*stages(node)) == dict.fromkeys(range(320), 3)
    assert "training is finished" in node.text()
    assert not node.script_warnings()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("habit", "said"),
    [
        (UNSEEN, "Loader has an `__iter__` of its own"),
        (LATE_LENGTH, "Loader keeps one iter"),
    ],
    ids=["unseen", "endless"],
)
async def test_a_loader_that_cannot_be_followed_is_named(nodes: Nodes, habit: str, said: str) -> None:
    node = start(nodes, habit + FIRST, "--epochs=3")
    assert await node.ended() != 0
    assert said in node.text()
    assert not stages(node)


@pytest.mark.slow
async def test_a_script_can_be_said_to_train_without_its_unseen_loader(nodes: Nodes) -> None:
    code = "unused, optimizer = Loader(data, 32), sgd(model)\nfor _ in range(20): step(model, optimizer, inputs)"
    node = start(nodes, UNSEEN + code, "--without-loader")
    assert await node.ended() == 0, node.text()
    assert "training is finished" in node.text()


@pytest.mark.slow
@pytest.mark.parametrize("computes", [False, True])
async def test_with_compute_calls_forward_also_runs_in_dry_steps(nodes: Nodes, computes: bool) -> None:
    code = """
calls = []
class Counting(nn.Linear):
    def forward(self, inputs):
        calls.append(None)
        return super().forward(inputs)
model = Counting(8, 1)
stage(model, sgd(model), Loader(data, 32), 3)
print("forward had all calls:", len(calls) == 30)
"""
    node = start(nodes, code, "--steps=15", *["--compute-calls"] * computes)
    assert await node.ended() == 0, node.text()
    assert f"forward had all calls: {computes}" in node.text()


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [1, 2])
async def test_a_run_that_has_left_a_parameter_out_keeps_doing_so_after_a_crash(nodes: Nodes, ranks: int) -> None:
    """Version 0.3.0 did not exchange a layer that was frozen after its optimizer had been created."""
    code = """
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
optimizer = sgd(model)
model[0].requires_grad_(False)
loader = DataLoader(data, 32, shuffle=True)
stage(model, optimizer, loader, 1)
if "FIRST_START" not in os.environ:
    stage(model, optimizer, loader, 1)
    if os.environ.get("RANK", "0") == "0" and not os.path.exists("crashed"):
        open("crashed", "w").close()
        os._exit(3)
    stage(model, optimizer, loader, 1)
"""
    (script := nodes.folder / "train.py").write_text(START + code)
    options = ["--auto", f"--output={nodes.folder / 'out'}", *[f"--ranks={ranks}"] * (ranks > 1)]
    released = {"PYTHONPATH": str(released_program("2b954a5e")), "FIRST_START": "1"}
    first = nodes.start("a", *options, "--epochs=1", script=[str(script)], environment=released, fresh=True)
    assert await first.ended() == 0, first.text()
    schema = schema_in(nodes.folder / "out")
    second = nodes.start("a", *options, "--epochs=3", script=[str(script)])
    assert await second.ended() == 0, second.text()
    assert "the script was restarted, and continues with the trained model" in second.text()
    assert "training is finished" in second.text()
    assert schema_in(nodes.folder / "out") == schema


def schema_in(output: Path) -> str:
    """Return the hash of the exchanged tensors in a node's newest checkpoint."""
    return json.loads(max(output.glob(f"checkpoints/*/{MANIFEST_FILE}")).read_text())["schema"]

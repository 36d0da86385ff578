"""Scripts with a hidden state start again on two real nodes, and then have one machine's state in each iteration."""

from __future__ import annotations

import asyncio
import collections
import json
import subprocess
import sys

import pytest

from support.node_process import Nodes

pytestmark = [pytest.mark.timeout(600)]

SIZE, BATCH, EPOCHS = 400, 4, 2
LIMIT_S = 400.0
START = f"""
import json, pathlib, subprocess, time, torch
from torch.utils.data import DataLoader
torch.manual_seed(0)
batches, trained, here = [], [], pathlib.Path.cwd()
add_batch = batches.append  # or else the node gives the second start the list of the first
is_second_start = (here / "started").exists()

class Layer(torch.nn.Linear):
    calls = 0
    def forward(self, rows):
        self.calls += 1
        output = super().forward(rows.float()[:, None] / {SIZE}) * min(1, self.calls / 300)
        output.register_hook(lambda _: note(rows))
        time.sleep(0.01)
        return (output - 1).square().mean()

def note(rows):
    trained.append(rows.tolist())

def meet(rows):
    add_batch(rows.tolist())
    if not is_second_start:
        (here / "started").touch()
    elif len(trained) > 2 and not (here / "joined").exists():  # neither node may end the run before the other is back
        subprocess.run(["touch", here / "joined"])
        while len(list(here.parent.glob("*/joined"))) < 2:
            time.sleep(0.01)

layer = Layer(1, 1)
layer.calls = 0
loader = DataLoader(range({SIZE}), {BATCH}, shuffle=True)
"""
LOOPS = {
    "plain": f"""
optimizer = torch.optim.Adam(layer.parameters(), lr=0.01)
for epoch in range({EPOCHS}):
    for rows in loader:
        meet(rows)
        layer(rows).backward()
        optimizer.step()
        optimizer.zero_grad()
""",
    "ranks": f"""
torch.distributed.init_process_group("gloo")
model, data = torch.nn.parallel.DistributedDataParallel(layer), [row // 2 for row in range(2 * {SIZE})]
loader = DataLoader(data, {BATCH}, sampler=torch.utils.data.DistributedSampler(data, shuffle=False))
optimizer = torch.optim.Adam(layer.parameters(), lr=0.01)
for epoch in range({EPOCHS}):
    for rows in loader:
        meet(rows)
        model(rows).backward()
        optimizer.step()
        optimizer.zero_grad()
if torch.distributed.get_rank():
    raise SystemExit
""",
    "lightning": f"""
import lightning.pytorch as pl
class Net(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = layer
    def training_step(self, rows):
        meet(rows)
        return self.layer(rows)
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.01)
pl.Trainer(accelerator="cpu", max_epochs={EPOCHS}, accumulate_grad_batches=2, barebones=True).fit(Net(), loader)
""",
    "transformers": f"""
import transformers
class Trainer(transformers.Trainer):
    def compute_loss(self, model, inputs, **_):
        meet(inputs["rows"])
        return model(inputs["rows"])
settings = transformers.TrainingArguments(
    "out", num_train_epochs={EPOCHS}, per_device_train_batch_size={BATCH}, gradient_accumulation_steps=2,
    use_cpu=True, save_strategy="no", report_to="none", disable_tqdm=True, remove_unused_columns=False,
)
Trainer(layer, settings, lambda rows: {{"rows": torch.tensor(rows)}}, range({SIZE})).train()
""",
}
END = 'json.dump(dict(batches=batches, trained=trained, calls=layer.calls), open("result.json", "w"))\n'


@pytest.mark.parametrize("loop", [pytest.param(name, marks=[pytest.mark.slow] * (name != "plain")) for name in LOOPS])
async def test_a_model_that_counts_its_calls_gets_every_batch_on_both_nodes(nodes: Nodes, loop: str) -> None:
    (script := nodes.folder / "train.py").write_text(START + LOOPS[loop] + END)
    options = ("--auto", "--no-adascale", "--max-restarts=0", "--wait-for-nodes=2", *["--ranks=2"] * (loop == "ranks"))
    first = nodes.start("a", *options, script=[str(script)])
    second = nodes.start("b", *options, script=[str(script)], seeds=[(await first.up()).self_member.address])
    for node in (first, second):
        await node.until(lambda node=node: node.process.poll() is not None, "its end", LIMIT_S)
        assert node.process.returncode == 0, node.text()
        assert "backward only, as the model's result depends on what its last call has changed" in node.text()
        assert "WARNING" not in node.text(), node.text()

    results = [json.loads((node.folder / "result.json").read_text()) for node in (first, second)]
    assert results[0]["batches"] == results[1]["batches"]
    rows = collections.Counter(row for batch in results[0]["batches"] for row in batch)
    assert rows == dict.fromkeys(range(SIZE), EPOCHS)
    assert [result["calls"] for result in results] == [EPOCHS * SIZE // BATCH] * 2
    trained = collections.Counter(row for result in results for batch in result["trained"] for row in batch)
    assert (trained & rows).total() > 0.8 * EPOCHS * SIZE
    assert min(len(result["trained"]) for result in results) < 0.7 * EPOCHS * SIZE // BATCH


NEEDS_HOOKS = """
import time, torch
model, sizes = torch.nn.Sequential(torch.nn.Linear(1, 1)), {}
model[0].weight.register_hook(lambda gradient: sizes.update(weight=gradient.abs().item()))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for rows in torch.utils.data.DataLoader(torch.randn(100_000, 1), 4, shuffle=True):
    (model(rows) - 1).square().mean().backward()
    torch.nn.utils.clip_grad_value_(model.parameters(), sizes.pop("weight"))
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.01)
"""


@pytest.mark.slow
async def test_a_script_that_fails_without_its_backward_hooks_is_refused(nodes: Nodes) -> None:
    (script := nodes.folder / "train.py").write_text(NEEDS_HOOKS)
    first = nodes.start("a", "--auto", "--wait-for-nodes=2", script=[str(script)])
    second = nodes.start("b", "--auto", script=[str(script)], seeds=[(await first.up()).self_member.address])

    def ended() -> list[str]:
        return [node.text() for node in (first, second) if node.process.poll() is not None]

    await first.until(ended, "the end of a node", LIMIT_S)
    assert "the backward hook of `0.weight` has not run" in ended()[0], ended()[0]
    assert ended()[0].count("script started") == 2


RESTARTED = """
import os, pathlib, time, torch
from torch.utils.data import DataLoader
torch.manual_seed(0)

class Layer(torch.nn.Linear):
    def __init__(self):
        super().__init__(1, 1)
        self.calls, self.state = 0, torch.zeros(4)
    def forward(self, rows):
        self.calls, self.state = self.calls + 1, 0.99 * self.state + rows
        return super().forward(self.state[:, None] / 1000).square().mean()

class Counting:
    count = 0
    def __call__(self, rows):
        self.count += 1
        return torch.tensor(rows) + self.count

layer, noted = Layer(), torch.zeros(40)
loader = DataLoader(range(40), 4, collate_fn=Counting())
optimizer = torch.optim.SGD(layer.parameters(), lr=0.01)
for epoch in range(5):
    for index, rows in enumerate(loader):
        layer(rows).backward()
        optimizer.step()
        optimizer.zero_grad()
        noted[4 * index : 4 * index + 4] += layer.state
        if (epoch, index) == (3, 5) and "ADPSGD_TRAINER_FD" in os.environ and not os.path.exists("crashed"):
            os.system("touch crashed")
            os._exit(1)
print("state", layer.calls, loader.collate_fn.count, layer.state.tolist(), noted.sum().item())
"""


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--compute-calls",)], ids=["found at the restart", "known"])
async def test_a_restarted_script_gets_the_state_of_plain_python(nodes: Nodes, options: tuple[str, ...]) -> None:
    (script := nodes.folder / "train.py").write_text(RESTARTED)
    node = nodes.start("a", "--auto", *options, script=[str(script)])
    plain = await asyncio.to_thread(subprocess.check_output, [sys.executable, script], text=True)
    assert await node.ended() == 0, node.text()
    assert plain.strip() in node.text(), node.text()
    assert ("It replays their other work" in node.text()) == (not options), node.text()

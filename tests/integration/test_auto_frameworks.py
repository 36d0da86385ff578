"""Unchanged scripts of Transformers and Lightning on real nodes: their launchers, workers and checkpoints."""

from __future__ import annotations

import json
import re
import signal

import pytest
import torch
from safetensors.torch import load_file

from support.node_process import NodeProcess, Nodes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

LIMIT_S = 300.0
"""The frameworks alone take long to be imported where others use the processors."""

LIGHTNING = """
import multiprocessing, os, time, torch
import lightning.pytorch as pl
torch.set_num_threads(1)
inputs = torch.randn(320, 8, generator=torch.Generator().manual_seed(0))

class Net(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)
    def collate(self, rows):
        return torch.stack(rows)
    def train_dataloader(self):
        return torch.utils.data.DataLoader(inputs, 16, shuffle=True, num_workers=WORKERS, collate_fn=self.collate)
    def training_step(self, batch):
        return (self.layer(batch) - batch.sum(1, keepdim=True)).square().mean()
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.03)

def fit(model, **options):
    quiet = dict(logger=False, enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False)
    trainer = pl.Trainer(accelerator="cpu", max_epochs=4, num_sanity_val_steps=0, **quiet, **options)
    trainer.fit(model)
    if trainer.is_global_zero:
        torch.save(model.state_dict(), "own.pt")
        print("steps:", trainer.global_step)

WORKERS = 0
"""
TRANSFORMERS = """
import json, torch
from transformers import Trainer, TrainerCallback, TrainingArguments
torch.set_num_threads(1)
rows = [{"input": row, "labels": row.sum()[None]} for row in torch.randn(320, 8)]
body, head = torch.nn.Linear(8, 4), torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam([*body.parameters(), *head.parameters()], lr=0.03)

class WithHead(Trainer):
    def compute_loss(self, model, batch, **_):
        return (head(model(batch["input"])) - batch["labels"]).square().mean()

settings = TrainingArguments(
    "trainer", per_device_train_batch_size=16, num_train_epochs=4, use_cpu=True, report_to="none", disable_tqdm=True,
    remove_unused_columns=False,
)
trainer = WithHead(body, settings, train_dataset=rows, optimizers=(optimizer, None))
"""


def start(nodes: Nodes, code: str, *options: str) -> NodeProcess:
    (script := nodes.folder / "train.py").write_text(code)
    return nodes.start("a", "--auto", "--max-restarts=0", *options, script=[str(script)], fresh=True)


async def ended(node: NodeProcess, code: int = 0) -> str:
    """Wait until a node has ended without an error; return its output."""
    await node.until(lambda: node.process.poll() is not None, "its end", LIMIT_S)
    assert node.process.returncode == code, node.text()
    assert "Traceback" not in node.text(), node.text()
    return node.text()


def assert_script_has_the_runs_model(node: NodeProcess) -> None:
    assert "training is finished" in node.text(), node.text()
    torch.testing.assert_close(torch.load(node.folder / "own.pt"), load_file(node.model), rtol=0, atol=0)


@pytest.mark.parametrize(
    "strategy", ["auto", *(pytest.param(each, marks=pytest.mark.campaign) for each in ("ddp_spawn", "ddp_fork"))]
)
async def test_ranks_that_lightning_starts_train_as_one_node(nodes: Nodes, strategy: str) -> None:
    node = start(nodes, LIGHTNING + f"if __name__ == '__main__':\n    fit(Net(), devices=2, strategy={strategy!r})\n")
    await ended(node)
    assert_script_has_the_runs_model(node)
    assert load_file(node.model)["layer.weight"].mean() > 0.5


async def test_ranks_that_fabric_starts_train_as_one_node(nodes: Nodes) -> None:
    code = """
import lightning
fabric = lightning.Fabric(accelerator="cpu", devices=2)
fabric.launch()
layer = torch.nn.Linear(8, 1)
model, optimizer = fabric.setup(layer, torch.optim.Adam(layer.parameters(), lr=0.03))
loader = fabric.setup_dataloaders(torch.utils.data.DataLoader(inputs, 16, shuffle=True))
for epoch in range(4):
    for batch in loader:
        optimizer.zero_grad()
        fabric.backward((model(batch) - batch.sum(1, keepdim=True)).square().mean())
        optimizer.step()
if fabric.is_global_zero:
    torch.save(layer.state_dict(), "own.pt")
"""
    node = start(nodes, LIGHTNING + code, "--epochs=4")
    await ended(node)
    assert_script_has_the_runs_model(node)


async def test_all_ranks_leave_during_an_endless_validation(nodes: Nodes) -> None:
    code = """
class Validating(Net):
    def val_dataloader(self):
        return torch.utils.data.DataLoader(range(1_000_000))
    def validation_step(self, batch):
        self.trainer.strategy.barrier()
        print("validating", flush=True)
        time.sleep(0.1)

if __name__ == "__main__":
    try:
        fit(Validating(), devices=2)
    except SystemExit as leaving:
        print(f"left with {leaving.code}\\n", end="", flush=True)
        raise
"""
    node = start(nodes, LIGHTNING + code)
    await node.until(lambda: "validating" in node.text(), "a validation", LIMIT_S)
    node.process.send_signal(signal.SIGTERM)
    text = await ended(node, 75)
    assert re.findall(r"left with (\w+)", text) == ["0", "0"], text
    assert not (node.folder / "own.pt").exists()


@pytest.mark.parametrize("method", ["forkserver", "spawn"])
async def test_workers_that_get_the_pickled_trainer_can_start(nodes: Nodes, method: str) -> None:
    code = (
        f"WORKERS = 1\nif __name__ == '__main__':\n    multiprocessing.set_start_method({method!r})\n    fit(Net())\n"
    )
    node = start(nodes, LIGHTNING.replace("max_epochs=4", "max_epochs=2") + code)
    assert "steps: 40" in await ended(node)
    assert_script_has_the_runs_model(node)


async def test_the_parameters_of_a_loss_are_trained_and_the_last_checkpoint_has_the_runs_model(nodes: Nodes) -> None:
    code = """
handler, call = trainer.callback_handler, trainer.callback_handler.call_event
def with_wrapper(*given, **named):  # as SetFit does
    handler.model = object()
    return call(*given, **named)
handler.call_event = with_wrapper
trainer.train()
print("head:", json.dumps(head.weight.tolist()))
"""
    node = start(nodes, TRANSFORMERS + code)
    head = json.loads(re.findall(r"head: (.*)", await ended(node))[0])
    written = load_file(node.model)
    assert written["head.weight"].tolist() == head
    assert torch.equal(
        load_file(node.folder / "trainer/checkpoint-80/model.safetensors")["weight"], written["model.weight"]
    )


async def test_a_script_that_is_rank_0_of_its_own_launcher_is_refused_with_the_option_to_add(nodes: Nodes) -> None:
    code = """
import os, subprocess, sys, torch
rank = int(os.environ.get("OWN_RANK", 0))
if rank == 0:
    subprocess.Popen([sys.executable, __file__], env={**os.environ, "OWN_RANK": "1"})
torch.distributed.init_process_group("gloo", init_method=f"file://{os.getcwd()}/store", rank=rank, world_size=2)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for batch in torch.utils.data.DataLoader(torch.randn(320, 8), 16):
    model(batch).square().mean().backward()
    optimizer.step()
"""
    node = start(nodes, code, "--epochs=1")
    await node.until(lambda: node.process.poll() is not None, "its end", LIMIT_S)
    assert node.process.returncode != 0
    assert "add --ranks auto" in node.text()
    assert "rank 0 has waited" not in node.text()

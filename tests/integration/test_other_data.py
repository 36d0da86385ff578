"""Under --auto, a node whose data differs from the run's is refused before it changes the model."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from adpsgd_node.errors import DataMismatchError
from support.node_process import NodeProcess, Nodes

pytestmark = pytest.mark.timeout(300)

DATA = """
import os, sys, time, numpy, torch
folder, shift = sys.argv[1], int(open(sys.argv[2]).read())

class Data(torch.utils.data.Dataset):
    epoch = 0
    def __len__(self):
        return 64
    def __getitem__(self, index):
        noisy = torch.ones(2) * index / 64 + torch.randn(2) + numpy.random.default_rng().normal()
        return {"inputs": noisy, "labels": (index + shift + self.epoch) % 4}

class Model(torch.nn.Linear):
    def forward(self, inputs, labels):
        return {"loss": torch.nn.functional.cross_entropy(super().forward(inputs), labels)}

def stepped():
    print("has stepped", flush=True)
    if os.path.exists(f"{folder}/crash"):
        os.remove(f"{folder}/crash")
        raise ConnectionError("a failure that a restart may mend")
    time.sleep(0 if os.path.exists(f"{folder}/hurry") else 0.3)

model, data = Model(2, 4), Data()
"""
LOOP = """
optimizer, loader = torch.optim.SGD(model.parameters(), lr=0.01), torch.utils.data.DataLoader(data, 8, shuffle=True)
for epoch in range(60):
    for batch in loader:
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        optimizer.step()
        stepped()
"""
TRANSFORMERS = """
import transformers
class Steps(transformers.TrainerCallback):
    def on_step_end(self, *given, **named):
        stepped()
settings = transformers.TrainingArguments("hf", num_train_epochs=60, save_strategy="no", report_to=[], use_cpu=True)
transformers.Trainer(model, settings, train_dataset=data, callbacks=[Steps()]).train()
"""
LIGHTNING = """
import lightning
class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = model
    def training_step(self, batch):
        return self.model(**batch)["loss"]
    def on_train_batch_end(self, *given):
        stepped()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)
trainer = lightning.Trainer(max_epochs=60, logger=False, enable_checkpointing=False, enable_progress_bar=False)
trainer.fit(Module(), torch.utils.data.DataLoader(data, 8, shuffle=True))
"""


def shift_labels(nodes: Nodes, name: str, shift: int) -> Path:
    """Write the file by which the script of a node numbers its classes."""
    (path := nodes.folder / f"{name}.txt").write_text(str(shift))
    return path


async def start(
    nodes: Nodes, name: str, shift: int, *options: str, seed: NodeProcess | None = None, code: str = LOOP
) -> NodeProcess:
    if not (script := nodes.folder / "train.py").exists():
        script.write_text(DATA + code)
    words = [str(script), str(nodes.folder), str(shift_labels(nodes, name, shift))]
    seeds = [] if seed is None else [(await seed.up()).self_member.address]
    return nodes.start(name, "--auto", f"--output={nodes.folder / name}", *options, script=words, seeds=seeds)


async def assert_refused(node: NodeProcess, *, starts: int = 1) -> None:
    assert await node.ended() == DataMismatchError.exit_code, node.text()
    *_, last_start = parts = node.text().split("script started")
    assert len(parts) == starts + 1
    assert "has stepped" not in last_start
    assert all(words in node.last_error() for words in ("another label", "os.listdir", "--allow-other-data"))


async def finish(nodes: Nodes, *group: NodeProcess) -> None:
    for node in group:
        await node.says("has stepped")
    (nodes.folder / "hurry").touch()
    for node in group:
        assert await node.ended() == 0, node.text()
        assert "training data" not in node.text()


async def stop(node: NodeProcess) -> None:
    await node.wait_for(lambda status: status.step > 2)
    node.signal(signal.SIGTERM)
    await node.ended()


@pytest.mark.parametrize(
    "code",
    [
        pytest.param(LOOP, id="loop", marks=[pytest.mark.guarantee, pytest.mark.extended]),
        pytest.param(TRANSFORMERS, id="transformers", marks=pytest.mark.slow),
        pytest.param(LIGHTNING, id="lightning", marks=pytest.mark.slow),
    ],
)
async def test_a_late_node_with_other_labels_is_refused_and_the_run_goes_on(nodes: Nodes, code: str) -> None:
    a = await start(nodes, "a", 0, code=code)
    await a.says("has stepped")
    b, c = await start(nodes, "b", 1, seed=a), await start(nodes, "c", 0, seed=a)
    await assert_refused(b)
    await finish(nodes, a, c)


@pytest.mark.slow
async def test_of_nodes_that_start_together_the_one_that_begins_the_run_stays(nodes: Nodes) -> None:
    a = await start(nodes, "a", 0, "--wait-for-nodes=2")
    await assert_refused(await start(nodes, "b", 1, "--wait-for-nodes=2", seed=a))
    await finish(nodes, a)


@pytest.mark.slow
async def test_the_option_lets_a_node_train_on_its_own_data(nodes: Nodes) -> None:
    a = await start(nodes, "a", 0)
    await a.says("has stepped")
    b = await start(nodes, "b", 1, "--allow-other-data", seed=a)
    await b.says("has stepped")
    await finish(nodes, a, b, await start(nodes, "c", 0, seed=b))


@pytest.mark.slow
async def test_a_restart_with_other_labels_is_refused_and_loses_nothing(nodes: Nodes) -> None:
    a = await start(nodes, "a", 0, "--checkpoint-interval=0")
    await a.wait_for(lambda status: status.step > 2)
    shift_labels(nodes, "a", 1)
    (nodes.folder / "crash").touch()
    await assert_refused(a, starts=2)
    await assert_refused(await start(nodes, "a", 1))
    a = await start(nodes, "a", 0)
    await finish(nodes, a)
    assert "resuming from a checkpoint" in a.text()


@pytest.mark.slow
async def test_a_script_whose_data_varies_between_epochs_may_resume_with_other_samples(nodes: Nodes) -> None:
    code = LOOP.replace("    for batch", "    data.epoch = epoch\n    print('epoch', epoch, flush=True)\n    for batch")
    a = await start(nodes, "a", 0, code=code)
    await a.says("epoch 2")
    await stop(a)
    await finish(nodes, await start(nodes, "a", 2))

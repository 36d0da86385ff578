"""One pass over the data on two nodes, one of them four times slower: each sample is trained on once."""

from __future__ import annotations

from collections import Counter

import pytest

from support.node_process import NodeProcess, Nodes

pytestmark = pytest.mark.extended

SIZE = 4_000
MAX_UNSEEN = SIZE // 100
STEP_MS = {"fast": 10, "slow": 40}

BEGIN = """
import os, sys, time, torch, adpsgd_node
from torch import nn
from torch.utils.data import DataLoader, Dataset

class Numbered(Dataset):
    def __len__(self):
        return SIZE
    def __getitem__(self, index):
        return {"inputs": torch.full((4,), index / SIZE), "index": index}

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 1)
    def forward(self, inputs, index):
        print(*index.tolist(), file=seen, flush=True)
        return {"loss": self.layer(inputs).square().mean()}

def all_are_there():
    while not os.path.exists("../all-have-joined"):
        time.sleep(0.01)  # between two looks

torch.manual_seed(0)
torch.set_num_threads(1)
data, model, seen = Numbered(), Model(), open("seen", "w")
"""

PLAIN = """
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
with adpsgd_node.join(model, optimizer, batch_size=8, dataset_size=len(data)) as node:
    print("has joined", flush=True)
    all_are_there()
    loader = DataLoader(data, sampler=node.sampler(data), LOADER)
    batches = 0
    while not node.should_stop:
        for batch in loader:
            model(**batch)["loss"].backward()
            batches += 1
            if batches % EVERY == 0:
                optimizer.step()
                optimizer.zero_grad()
"""

WRAPPED = PLAIN.replace("DataLoader(data, sampler=node.sampler(data), LOADER)", "node.loader(DataLoader(data, LOADER))")

STREAM = """
class Rows(torch.utils.data.IterableDataset):
    def __iter__(self):
        return map(data.__getitem__, range(SIZE))

optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
with adpsgd_node.join(model, optimizer, dataset_size=len(data)) as node:
    while node.progress.nodes < 2:
        time.sleep(0.01)  # poll, as a script gets no event for a join
    print("has joined", flush=True)
    all_are_there()
    for batch in node.loader(DataLoader(Rows(), LOADER)):
        model(**batch)["loss"].backward()
        optimizer.step()
"""

TRANSFORMERS = """
from transformers import Trainer, TrainerCallback, TrainingArguments
from adpsgd_node.integrations.transformers import AdpsgdCallback

class Begin(TrainerCallback):
    def on_train_begin(self, *given, **more):
        print("has joined", flush=True)
        all_are_there()

arguments = TrainingArguments(
    "out", num_train_epochs=1, per_device_train_batch_size=8 // EVERY, gradient_accumulation_steps=EVERY,
    use_cpu=True, report_to=[], remove_unused_columns=False, save_strategy="no", disable_tqdm=True, LOADER
)
Trainer(model, arguments, train_dataset=data, callbacks=[AdpsgdCallback(), Begin()]).train()
"""

LIGHTNING = """
from lightning.pytorch import Callback, LightningModule, Trainer
from adpsgd_node.integrations.lightning import AdpsgdCallback

class Module(LightningModule):
    def __init__(self):
        super().__init__()
        self.model = model
    def training_step(self, batch):
        return self.model(**batch)["loss"]
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.001)

class Begin(Callback):
    def on_train_epoch_start(self, *given):
        print("has joined", flush=True)
        all_are_there()

trainer = Trainer(
    max_epochs=1, accumulate_grad_batches=EVERY, accelerator="cpu", logger=False, enable_checkpointing=False,
    enable_progress_bar=False, callbacks=[AdpsgdCallback(), Begin()]
)
trainer.fit(Module(), DataLoader(data, shuffle=True, LOADER))
"""


async def trained(nodes: Nodes, script: str, loader: str, every: int = 1) -> Counter[int]:
    """Train one epoch on both nodes; return how often each sample was trained on."""
    code = (BEGIN + script).replace("SIZE", str(SIZE)).replace("EVERY", str(every)).replace("LOADER", loader)
    started: list[NodeProcess] = []
    for name, step_ms in STEP_MS.items():
        path = nodes.folder / f"{name}.py"
        path.write_text(code)
        seeds = [(await node.status()).self_member.address for node in started]
        options = [f"--emulate-step-ms={step_ms}", "--epochs=1"]
        node = nodes.start(name, *options, script=[str(path)], seeds=seeds)
        await node.up()
        started.append(node)
    for node in started:
        await node.says("has joined")
    (nodes.folder / "all-have-joined").touch()
    for node in started:
        assert await node.ended() == 0, node.text()
    return Counter(int(word) for node in started for word in (node.folder / "seen").read_text().split())


def check(samples: Counter[int]) -> None:
    assert SIZE - len(samples) <= MAX_UNSEEN, f"{SIZE - len(samples)} samples were never trained on"
    assert samples.total() - len(samples) <= 2 * MAX_UNSEEN, "others were trained on twice"


@pytest.mark.guarantee
@pytest.mark.timeout(300)
async def test_a_plain_loop_trains_on_everything_once(nodes: Nodes) -> None:
    check(await trained(nodes, WRAPPED, "batch_size=8, shuffle=True"))


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_so_does_a_loop_with_the_nodes_sampler(nodes: Nodes) -> None:
    check(await trained(nodes, PLAIN, "batch_size=8"))


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_the_faster_node_takes_rows_of_a_stream_from_the_slower_one(nodes: Nodes) -> None:
    assert max((await trained(nodes, STREAM, "batch_size=4")).values()) == 1
    (seen,) = nodes.folder.glob("fast*/seen")
    assert {int(row) % 2 for row in seen.read_text().split()} == {0, 1}


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("script", "loader", "every"),
    [
        pytest.param(PLAIN, "batch_size=8, num_workers=2, drop_last=True, persistent_workers=True", 1, id="workers"),
        pytest.param(PLAIN, "batch_size=2, drop_last=True", 4, id="accumulation"),
        pytest.param(PLAIN, "batch_size=2, num_workers=1", 4, id="accumulation and a worker"),
        pytest.param(TRANSFORMERS, "dataloader_num_workers=2, dataloader_drop_last=True", 1, id="Transformers"),
        pytest.param(LIGHTNING, "batch_size=2", 4, id="Lightning"),
    ],
)
async def test_other_loaders_and_the_frameworks_do(nodes: Nodes, script: str, loader: str, every: int) -> None:
    check(await trained(nodes, script, loader, every))

"""On real nodes, an unchanged script's means over its training pass are those of one machine."""

from __future__ import annotations

import json

import pytest

from support.node_process import Nodes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

EPOCHS = 5
HEAD = """
import json, os, sys, time, torch
from torch.utils.data import DataLoader
torch.set_num_threads(1)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
data, computed = torch.ones(634, 1), []
model.weight.register_hook(lambda _: computed.append(1))
loader = DataLoader(data, 4, shuffle=True)

def loss_of(batch):
    return model(batch).square().mean() * 0 + 1

def pause(_):
    time.sleep(0.01 if os.path.exists(sys.argv[1]) else 1)  # slow steps, until the test creates this file
model.weight.register_hook(pause)
"""
LOOP = f"""
for epoch in range({EPOCHS}):
    print("means", json.dumps(train_one_epoch(model, loader)), flush=True)
"""
EPOCH = """
def train_one_epoch(model, loader):
    rows, batches = len(data), len(loader)
    by_loader = by_stored = 0
    computed.clear()
    by_rows = torch.zeros(())
    for index, batch in enumerate(loader):
        loss = loss_of(batch)
        {step}
        by_loader += loss.item()
        by_stored += loss.item()
        by_rows += loss.detach() * len(batch)
    by_stored /= batches
    return index + 1, len(computed), by_loader / len(loader), by_stored, by_rows.item() / rows
"""
PLAIN = "loss.backward(); optimizer.step(); optimizer.zero_grad()"
ACCUMULATING = """(loss / 4).backward()
        if (index + 1) % 4 == 0 or index + 1 == len(loader):
            optimizer.step()
            optimizer.zero_grad()"""
ACCELERATE = """with accelerator.accumulate(model):
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()"""
PREPARE = """
from accelerate import Accelerator
accelerator = Accelerator(gradient_accumulation_steps=4, cpu=True)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
"""
STREAM = """
class Rows(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(torch.ones(len(self), 1))
    def __len__(self):
        return 634
loader = DataLoader(data := Rows(), 4)
"""
SCRIPTS = {
    "plain": EPOCH.format(step=PLAIN),
    "accumulating": EPOCH.format(step=ACCUMULATING),
    "accelerate": PREPARE + EPOCH.format(step=ACCELERATE),
    "stream": STREAM + EPOCH.format(step=PLAIN),
}


@pytest.mark.parametrize("form", SCRIPTS)
async def test_each_mean_of_a_constant_loss_is_that_loss(nodes: Nodes, form: str) -> None:
    (path := nodes.folder / "train.py").write_text(HEAD + SCRIPTS[form] + LOOP)
    gate = nodes.folder / "both-train"
    # With the gain's extra samples, whole steps on a constant loss would fill the passes up again.
    sharing = "--divide" if form in ("accumulating", "accelerate") else "--no-adascale"
    script, options = [str(path), str(gate)], ["--auto", "--max-restarts=0", sharing]
    first = nodes.start("a", *options, script=script)
    second = nodes.start("b", *options, script=script, seeds=[(await first.up()).self_member.address])
    await first.training()
    await second.training()
    gate.touch()
    for node in (first, second):
        assert await node.ended() == 0, node.text()
        lines = [json.loads(line.partition("means ")[2]) for line in node.text().splitlines() if "] means [" in line]
        assert [means for _, _, *means, _ in lines] == [pytest.approx([1, 1])] * EPOCHS, node.text()
        # Any node may get an epoch's short batch, which lacks two rows.
        assert [by_rows for *_, by_rows in lines] == pytest.approx([1] * EPOCHS, abs=2.01 / 634), node.text()
        assert [batches for batches, *_ in lines] == [159] * EPOCHS
        # A constant loss gives no gain, so a plain loop's nodes compute most of each divided step.
        assert min(computed for _, computed, *_ in lines) < (159 if sharing == "--divide" else 120)
        assert not node.script_warnings()

"""An unchanged script of Lightning on two real nodes. `test_auto_frameworks.py` has the cases that CI leaves out."""

from __future__ import annotations

import collections
import json

import pytest
import torch
from safetensors.torch import load_file

from support.node_process import Nodes

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]

SIZE, BATCH, EPOCHS = 640, 8, 2
LIMIT_S = 300.0
SCRIPT = f"""
import json, pathlib, time, torch
import lightning.pytorch as pl
torch.manual_seed(0)
inputs, seen, indices, here = torch.randn({SIZE}, 8), [], [], pathlib.Path.cwd()

class Layer(torch.nn.Linear):
    def forward(self, rows):
        output = super().forward(inputs[rows])
        output.register_hook(lambda _: seen.extend(rows.tolist()))
        time.sleep(0.02)
        return output

class Net(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = Layer(8, 1)
    def training_step(self, rows, index):
        indices.append(index)
        if len(seen) >= 5 * {BATCH}:  # neither node may end the run before the other has trained
            (here / "trains").touch()
            while len(list(here.parent.glob("*/trains"))) < 2:
                time.sleep(0.01)
        return (self.layer(rows) - inputs[rows].sum(1, keepdim=True)).square().mean()
    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, self.trainer.estimated_stepping_batches)
        return [optimizer], [dict(scheduler=scheduler, interval="step")]

model, trainer = Net(), pl.Trainer(accelerator="cpu", max_epochs={EPOCHS}, barebones=True)
trainer.fit(model, torch.utils.data.DataLoader(range({SIZE}), {BATCH}, shuffle=True))
torch.save(model.state_dict(), "own.pt")
rate = trainer.optimizers[0].param_groups[0]["lr"]
json.dump(dict(seen=seen, indices=indices, steps=trainer.global_step, rate=rate), open("result.json", "w"))
"""


async def test_two_nodes_share_the_epochs_of_lightning_and_save_the_runs_model(nodes: Nodes) -> None:
    (script := nodes.folder / "train.py").write_text(SCRIPT)
    options = ("--auto", "--no-adascale", "--max-restarts=0")
    first = nodes.start("a", *options, script=[str(script)])
    second = nodes.start("b", *options, script=[str(script)], seeds=[(await first.up()).self_member.address])
    for node in (first, second):
        await node.until(lambda node=node: node.process.poll() is not None, "its end", LIMIT_S)
        assert node.process.returncode == 0, node.text()
        assert "training is finished" in node.text(), node.text()
        torch.testing.assert_close(torch.load(node.folder / "own.pt"), load_file(node.model), rtol=0, atol=0)
    torch.testing.assert_close(load_file(first.model), load_file(second.model), rtol=0, atol=0.01)
    assert load_file(first.model)["layer.weight"].mean() > 0.5

    results = [json.loads((node.folder / "result.json").read_text()) for node in (first, second)]
    seen = collections.Counter(row for result in results for row in result["seen"])
    assert len(seen) == SIZE
    assert seen.total() == pytest.approx(EPOCHS * SIZE, rel=0.2), "no-op steps see a few more samples"
    for result in results:
        assert (result["steps"], result["rate"]) == (EPOCHS * SIZE // BATCH, pytest.approx(0))
        assert set(result["indices"]) == set(range(SIZE // BATCH))

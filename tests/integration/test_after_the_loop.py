"""An unchanged script on a real node: what a restart does after an edit, and after an error behind the loop."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from support.node_process import COMMAND, Nodes
from support.terminal import Terminal

SCRIPT = """
import json, pathlib, time, torch
here = pathlib.Path(__file__).parent
rate = json.loads((here / "config.json").read_text())["rate"]
history = json.loads((here / "history.json").read_text())
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters(), lr=rate)
loader = torch.utils.data.DataLoader(torch.randn(40, 4), batch_size=4)
for epoch in range(3):
    for batch in loader:
        optimizer.zero_grad()
        (model(batch) - 1).square().mean().backward()
        optimizer.step()
        while epoch == 1 and (here / "gate").exists():
            print("at the gate")
            time.sleep(0.1)
    torch.save(model.state_dict(), here / f"epoch_{epoch}.pt")
    (here / "history.json").write_text(json.dumps([*history, epoch]))
torch.save(model.state_dict(), here / "model.pt")
"""


def project(folder: Path, script: str = SCRIPT) -> Path:
    (folder / "config.json").write_text('{"rate": 0.01}')
    (folder / "history.json").write_text("[]")
    (folder / "train.py").write_text(script)
    return folder / "train.py"


@pytest.mark.extended
async def test_a_mended_script_saves_the_model_of_the_finished_run_and_is_then_not_started_again(nodes: Nodes) -> None:
    folder = nodes.folder
    script = project(folder, SCRIPT.replace('here / "model.pt"', 'hare / "model.pt"'))

    async def up(code: int) -> str:
        node = nodes.start("a", "--auto", "--max-restarts=0", f"--output={folder / 'out'}", script=[str(script)])
        assert await node.ended() == code, node.text()
        return node.text()

    await up(1)
    result, first_epoch = load_file(folder / "out/model.safetensors"), (folder / "epoch_0.pt").read_bytes()
    script.write_text(SCRIPT)
    assert "(train.py), but nothing was trained" in await up(0)
    torch.testing.assert_close(dict(torch.load(folder / "model.pt")), result, rtol=0, atol=0)
    assert (folder / "epoch_0.pt").read_bytes() == first_epoch

    (folder / "config.json").write_text('{"rate": 0.02}')
    assert "(config.json), but nothing was trained" in (text := await up(16))
    assert "script started" not in text


@pytest.mark.slow
async def test_a_script_whose_own_checkpoint_leaves_it_no_epoch_still_ends_well(nodes: Nodes) -> None:
    resuming = SCRIPT.replace("range(3)", "range(3 * len(history), 3)") + "assert history\n"
    node = nodes.start("a", "--auto", script=[str(project(nodes.folder, resuming))])
    assert await node.ended() == 0, node.text()
    assert "without entering its training loop" in node.text()


@pytest.mark.slow
async def test_a_terminal_can_begin_a_new_run_after_an_edit(nodes: Nodes) -> None:
    folder = nodes.folder
    script, options = str(project(folder)), ["--auto", "--drain-timeout=10", f"--output={folder / 'out'}"]
    (folder / "gate").touch()
    node = nodes.start("a", *options, script=[script])
    await node.says("at the gate")
    node.signal(signal.SIGTERM)
    await node.ended()
    (folder / "gate").unlink()
    (folder / "config.json").write_text('{"rate": 0.02}')
    command = [COMMAND, "up", "--name=a", "--run=test", "--listen=127.0.0.1:0", "--http=127.0.0.1:0", *options, script]
    with Terminal(command, environment={"XDG_RUNTIME_DIR": str(nodes.runtime)}, cwd=str(folder)) as terminal:
        terminal.until("[c/b]")
        assert "last start: config.json." in terminal.text
        terminal.type("b\n")
        assert terminal.ended() == 0, terminal.text
    log = (folder / "out/node.log").read_text()
    assert "starting from this script's initial parameters" in log
    assert "WARNING" not in log


BY_TRAINER = {
    "transformers": """
from transformers import Trainer, TrainingArguments
class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": (super().forward(x) - 1).square().mean()}
model = Net(4, 1)
options = TrainingArguments("trainer", num_train_epochs=3, learning_rate=0.01, report_to=[], use_cpu=True)
Trainer(model, options, train_dataset=[{"x": x} for x in data]).train()
""",
    "lightning": """
from lightning.pytorch import LightningModule, Trainer
class Net(LightningModule):
    def training_step(self, x):
        return (self.layer(x) - 1).square().mean()
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.01)
model = Net()
model.layer = torch.nn.Linear(4, 1)
Trainer(max_epochs=3, logger=False).fit(model, torch.utils.data.DataLoader(data, batch_size=8))
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("framework", BY_TRAINER)
async def test_a_trainer_that_has_failed_after_its_training_saves_the_runs_model_later(nodes: Nodes, framework: str):
    saved, output = nodes.folder / "missing/model.pt", nodes.folder / "out"
    text = f"import torch\ndata = torch.ones(40, 4){BY_TRAINER[framework]}torch.save(model.state_dict(), '{saved}')"
    script = [str(project(nodes.folder, text))]
    for code in (1, 0):
        node = nodes.start("a", "--auto", "--max-restarts=0", f"--output={output}", script=script)
        assert await node.ended() == code, node.text()
        saved.parent.mkdir(exist_ok=True)
    assert "trains nothing" in node.text()
    torch.testing.assert_close(dict(torch.load(saved)), load_file(output / "model.safetensors"), rtol=0, atol=0)

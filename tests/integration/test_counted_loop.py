"""An unchanged script without a loader ends by its own count of steps, which real nodes and their ranks share."""

from __future__ import annotations

import json

import pytest
import torch
from safetensors.torch import load_file

from support.node_process import Nodes

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]

PROJECT = """
import torch
class Trainer:
    def __init__(self, model, callback):
        self.model, self.callback, self.step = model, callback, 0
        self.optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    def run(self, steps):
        while self.step < steps:
            self.callback(self)
            self.optimizer.param_groups[0]["lr"] = 0.05 * (1 - self.step / steps)
            inputs = torch.randn(16, 8)
            (self.model(inputs) - inputs.sum(1, keepdim=True)).square().mean().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.step += 1
"""
SCRIPT = """
import json, os, sys, time, torch
from project import Trainer
torch.set_num_threads(1)
folder, name, rank = sys.argv[1], sys.argv[2], int(os.environ.get("RANK", 0))
torch.nn.Linear(8, 1, device="meta")(torch.ones(8, device="meta")).sum().backward()  # as for counting operations
net = model = torch.nn.Linear(8, 1)
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    net = torch.nn.parallel.DistributedDataParallel(model)
seen = []
def on_rank_0(trainer):
    if trainer.step == 150:
        open(f"{folder}/{name}.waits", "w").close()
        while not all(os.path.exists(f"{folder}/{each}.waits") for each in "ab"):
            time.sleep(0.02)
    if trainer.step % 100 == 0:
        torch.save(model.state_dict(), f"{folder}/{name}-{trainer.step}.pt")
def callback(trainer):
    seen.append(trainer.step)
    if rank == 0:
        on_rank_0(trainer)
Trainer(net, callback).run(301)
json.dump(seen, open(f"{folder}/{name}-{rank}.json", "w"))
"""


@pytest.mark.slow
async def test_a_late_node_with_two_ranks_makes_all_steps_and_saves_the_runs_model(nodes: Nodes) -> None:
    (nodes.folder / "project.py").write_text(PROJECT)
    (script := nodes.folder / "train.py").write_text(SCRIPT)
    options, words = ("--auto", "--max-restarts=0", "--emulate-step-ms=20"), [str(script), str(nodes.folder)]
    a = nodes.start("a", *options, script=[*words, "a"])
    await a.until((nodes.folder / "a.waits").exists, "its first 150 steps")
    b = nodes.start("b", *options, "--ranks=2", script=[*words, "b"], seeds=[(await a.up()).self_member.address])
    for node in (a, b):
        assert await node.ended() == 0, node.text()
        assert "training is finished" in node.text()
        assert node.text().count("it ends by the script's counter self.step") == 1
        # The fork server of the tests has imported torchrun's module, of which Python warns.
        assert not [line for line in node.script_warnings() if "<frozen runpy>" not in line]
        saved = torch.load(nodes.folder / f"{node.name}-300.pt")
        torch.testing.assert_close(saved, load_file(node.model), rtol=0, atol=0)
        torch.testing.assert_close(saved["weight"], torch.ones(1, 8), rtol=0, atol=0.01)
    first, second = (json.loads((nodes.folder / f"b-{rank}.json").read_text()) for rank in range(2))
    assert first == second == list(range(301))


STREAM = """
import os, sys, time, torch
class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(torch.randn(16 * 400, 8, generator=torch.Generator().manual_seed(0)))
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
for step, inputs in enumerate(torch.utils.data.DataLoader(Stream(), batch_size=16), 1):
    (model(inputs) - inputs.sum(1, keepdim=True)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    open(f"{sys.argv[1]}/{sys.argv[2]}.trains", "w").close()
    while not all(os.path.exists(f"{sys.argv[1]}/{each}.trains") for each in "ab"):
        time.sleep(0.02)
    if step >= int(sys.argv[3]):
        print("the last step")
        break
"""


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["400", "100000"])
async def test_a_single_pass_over_a_stream_finishes_the_run(nodes: Nodes, limit: str) -> None:
    (script := nodes.folder / "train.py").write_text(STREAM)
    options, words = ("--auto", "--adascale", "--emulate-step-ms=20"), [str(script), str(nodes.folder)]
    a = nodes.start("a", *options, script=[*words, "a", limit])
    b = nodes.start("b", *options, script=[*words, "b", limit], seeds=[(await a.up()).self_member.address])
    for node in (a, b):
        assert await node.ended() == 0, node.text()
        assert "training is finished" in node.text()
    assert ("the last step" in a.text() + b.text()) == (limit == "400")

"""On a real node, a restarted script leaves its trained epochs, and ends as it does without a stop."""

from __future__ import annotations

import re

import pytest

from support.node_process import Nodes

pytestmark = pytest.mark.timeout(300)

SCRIPT = """
import copy, logging, os, sys, torch
from torch import nn
os.chdir(sys.argv[1])
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.LeakyReLU(0.0), nn.Linear(8, 1))
average, hidden = copy.deepcopy(model), logging.Filter()
optimizer = torch.optim.AdamW(model.parameters())
data, ranks = torch.randn(96, 4), int(os.environ.get("WORLD_SIZE", 1))
own = torch.utils.data.DistributedSampler(data, ranks, int(os.environ["RANK"]), shuffle=False) if ranks > 1 else None
loader = torch.utils.data.DataLoader(data, 4, sampler=own)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 150)
scaler = torch.amp.GradScaler("cpu", init_scale=1.0, growth_interval=20)
def learn(batch):
    scaler.scale(model(batch).square().mean()).backward()
    scaler.step(optimizer)
    scaler.update()
    schedule.step()
    optimizer.zero_grad()
{setup}
def train(epoch):
    model.train()
    for batch in loader:
        if epoch == 4 and not os.path.exists("again"):
            sys.exit(0)
        learn(batch)
        for own, weight in zip(average.parameters(), model.parameters()):
            own.data.lerp_(weight.data, 0.1)
for epoch in range(6):
    {before}
    train(epoch)
    model.eval()
    {after}
    sys.stdout.write(f"validated {{epoch}}\\n")
sys.stdout.write(f"result {{model(torch.ones(1, 4)).item():.5f}} {{schedule.get_last_lr()[0]:.9f}}\\n")
"""
ACCELERATE = """
import accelerate
accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=3)
model, optimizer, loader, schedule = accelerator.prepare(model, optimizer, loader, schedule)
def learn(batch):
    with accelerator.accumulate(model):
        accelerator.backward(model(batch).square().mean())
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
"""
SEEN = {"setup": "", "before": "", "after": "model[2].negative_slope += 0.1"}
UNSEEN = {"before": "model[2].negative_slope = getattr(hidden, 'slope', 0.0)", "after": "hidden.slope = epoch / 9"}


@pytest.mark.parametrize(
    ("parts", "ranks", "validated"),
    [
        pytest.param({}, 1, "45", id="plain"),
        pytest.param({"setup": ACCELERATE}, 1, "45", id="Accelerate", marks=pytest.mark.slow),
        pytest.param({}, 2, "4455", id="ranks", marks=pytest.mark.slow),
        pytest.param(UNSEEN, 1, "012345", id="started again for a replay", marks=pytest.mark.slow),
    ],
)
async def test_a_stop_does_not_change_the_result(nodes: Nodes, parts: dict, ranks: int, validated: str) -> None:
    folder = nodes.folder
    (folder / "train.py").write_text(SCRIPT.format(**SEEN | parts))

    async def run(output: str) -> str:
        options = [f"--output={folder / output}", "--auto", "--max-restarts=0", *[f"--ranks={ranks}"] * (ranks > 1)]
        node = nodes.start("a", *options, script=[str(folder / "train.py"), str(folder)])
        assert await node.ended() == 0, node.text()
        return node.text()

    await run("stopped")
    (folder / "again").touch()
    restarted, whole = await run("stopped"), await run("whole")
    assert "".join(sorted(re.findall(r"validated (\d)", restarted))) == validated, restarted
    assert set(re.findall("result .*", restarted)) == set(re.findall("result .*", whole)) != set()

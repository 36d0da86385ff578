"""Real nodes divide the steps of an unchanged script while they are several, and each step has the mean gradient."""

from __future__ import annotations

import json
import signal

import pytest

from support.node_process import Nodes, send_signal

pytestmark = [pytest.mark.extended, pytest.mark.timeout(400)]

WHOLE, DIVIDED_STEPS = 8, 12

HEAD = f"""
import contextlib, itertools, json, os, sys, time, torch
torch.set_num_threads(1)
name, pause, whole = sys.argv[1], float(sys.argv[2]), {WHOLE}
rank, ranks = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
data, batch, taken = [dict(labels=row) for row in range(40_000)], 2 // ranks, []
turns = itertools.cycle(range(whole))

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer, self.probe = torch.nn.Linear(16, 1), torch.nn.Parameter(torch.zeros(whole))
    def forward(self, labels):
        time.sleep(0 if os.path.exists(name + ".ends") else pause)
        loss = (self.layer(torch.randn(len(labels), 16)) - torch.randn(len(labels), 1)).square().mean()
        loss.register_hook(lambda _: taken.append(labels.tolist()))  # only a real micro-batch has a backward pass
        # The probe's gradient is the weight of each micro-batch, provided that the ranks have averaged it.
        return dict(loss=loss + self.probe[next(turns)] * (1 + 2 * rank) / ranks)

def note():
    if not taken:
        return
    with open(f"{{name}}-{{rank}}.jsonl", "a") as notes:
        weights = sorted(filter(None, model.probe.grad.tolist()))
        print(json.dumps(dict(rows=taken, weights=weights, pid=os.getpid())), file=notes)
    taken.clear()

net = model = Net()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
"""
DISTRIBUTED = """
if ranks > 1:
    torch.distributed.init_process_group("gloo")
    net = torch.nn.parallel.DistributedDataParallel(model)
"""
LOOPS = {
    "inner loop": DISTRIBUTED
    + """
for step in range(2500):
    for micro in range(whole):
        net.require_backward_grad_sync = micro == whole - 1
        (net(torch.randint(1 << 50, (batch,)))["loss"] / whole).backward()
    note()
    optimizer.step()
    optimizer.zero_grad()
""",
    "modulo": DISTRIBUTED
    + """
loader = torch.utils.data.DataLoader(data, batch, sampler=torch.utils.data.DistributedSampler(data, ranks, rank))
for epoch in range(1):
    for index, rows in enumerate(loader):
        goes_on = (index + 1) % whole != 0
        with net.no_sync() if goes_on and ranks > 1 else contextlib.nullcontext():
            (net(**rows)["loss"] / whole).backward()
        if not goes_on:
            note()
            optimizer.step()
            optimizer.zero_grad()
""",
    "accelerate": """
from accelerate import Accelerator
accelerator = Accelerator(gradient_accumulation_steps=whole, cpu=True)
net, optimizer, loader = accelerator.prepare(model, optimizer, torch.utils.data.DataLoader(data, batch, shuffle=True))
for epoch in range(1):
    for rows in loader:
        with accelerator.accumulate(net):
            accelerator.backward(net(**rows)["loss"])
            if accelerator.sync_gradients:
                note()
            optimizer.step()
            optimizer.zero_grad()
""",
    "transformers": """
from transformers import Trainer, TrainerCallback, TrainingArguments
class Notes(TrainerCallback):
    def on_pre_optimizer_step(self, *given, **named):
        note()
arguments = TrainingArguments(
    name, num_train_epochs=1, per_device_train_batch_size=batch, gradient_accumulation_steps=whole, max_grad_norm=0,
    save_strategy="no", report_to=[], use_cpu=True, disable_tqdm=True,
)
Trainer(model, arguments, train_dataset=data, callbacks=[Notes()], optimizers=(optimizer, None)).train()
""",
    "lightning": """
from lightning.pytorch import LightningModule, Trainer
class Module(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = model
    def training_step(self, rows):
        return self.net(**rows)
    def on_before_optimizer_step(self, optimizer):
        note()
    def configure_optimizers(self):
        return optimizer
trainer = Trainer(max_epochs=1, accumulate_grad_batches=whole, accelerator="cpu", devices=ranks, barebones=True)
trainer.fit(Module(), torch.utils.data.DataLoader(data, batch, shuffle=True))
""",
}
IN_CI = [("modulo", 2), ("transformers", 1)]
OTHERS = [pytest.param(loop, 2, marks=pytest.mark.slow) for loop in LOOPS if (loop, 2) not in IN_CI]


@pytest.mark.parametrize(("loop", "ranks"), IN_CI + OTHERS)
async def test_steps_are_divided_from_a_slower_nodes_late_start_until_its_kill(nodes: Nodes, loop, ranks) -> None:
    (script := nodes.folder / "train.py").write_text(HEAD + LOOPS[loop])
    options = ("--auto", "--divide", "--max-restarts=0", "--max-slowdown=100")

    def steps(name: str, rank: int = 0) -> list[dict]:
        path = nodes.folder / f"{name}-{rank}.jsonl"
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def parts(name: str, rank: int = 0) -> list[int]:
        return [len(step["rows"]) for step in steps(name, rank)]

    a = nodes.start("a", *options, script=[str(script), str(nodes.folder / "a"), "0.03"])
    await a.until(lambda: len(parts("a")) >= 3, "its first steps")
    assert set(parts("a")) == {WHOLE}, "a node that is alone makes whole steps"
    words, seeds = [str(script), str(nodes.folder / "b"), "0.05"], [(await a.up()).self_member.address]
    b = nodes.start("b", *options, *[f"--ranks={ranks}"] * (ranks > 1), script=words, seeds=seeds)
    for node in (b, a):
        await node.until(
            lambda name=node.name: sum(part < WHOLE for part in parts(name)) >= DIVIDED_STEPS, "its divided steps"
        )

    b.signal(signal.SIGKILL)
    for rank in range(ranks):
        send_signal(steps("b", rank)[0]["pid"], signal.SIGKILL)
    made = len(parts("a"))
    await a.until(lambda: parts("a")[made:][-3:] == [WHOLE] * 3, "its whole steps")
    await a.end_run_soon()
    (nodes.folder / "a.ends").touch()  # without a loader, the samples that are left are whole steps
    assert await a.ended() == 0, a.text()
    assert "training is finished" in a.text()

    assert all(len(set(same)) == 1 for same in zip(*(parts("b", rank) for rank in range(ranks)), strict=False))
    for name, rank in (("a", 0), ("b", 0), ("b", ranks - 1)):
        # The micro-batch in which the ranks exchange their gradients stands only for itself.
        fixed = [1 / WHOLE] * (name == "b" and ranks > 1)
        for step in steps(name, rank):
            drawn = len(step["rows"]) - len(fixed)
            assert step["weights"] == pytest.approx(fixed + [(1 - sum(fixed)) / drawn] * drawn)

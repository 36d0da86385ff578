"""The guarantees of docs/guide/guarantees.md that no other file tests with real nodes. No test here measures a time."""

from __future__ import annotations

import asyncio
import json
import signal
from pathlib import Path

import pytest

from adpsgd_node.core.membership.member import MemberState
from support.http_page import metrics
from support.node_process import PATIENCE_S, POLL_EVERY_S, NodeProcess, Nodes, state_of, trainer
from support.patience import patiently

pytestmark = [pytest.mark.guarantee, pytest.mark.extended, pytest.mark.timeout(300)]

SIZE, BATCH, EPOCHS = 400, 8, 4
STEPS = EPOCHS * SIZE // BATCH
RATE = 0.05
UNCHANGED = f"""
import json, os, sys, time, torch
from torch.utils.data import DataLoader
notes, gate, most_steps = open(sys.argv[1], "a", buffering=1), sys.argv[2], int(sys.argv[3])
most_steps = 0 if notes.tell() else most_steps
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr={RATE})
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(0, 1 - step / {STEPS}))
loader, made = DataLoader(range({SIZE}), {BATCH}, shuffle=True), 0
print("at the gate", flush=True)
while not os.path.exists(gate):
    time.sleep(0.02)
for epoch in range({EPOCHS}):
    for batch in loader:
        optimizer.zero_grad()
        model(torch.zeros(1)).sum().backward()
        before, rate = model.bias.item(), optimizer.param_groups[0]["lr"]
        optimizer.step()
        scheduler.step()
        time.sleep(0.03)
        if model.bias.item() != before:  # no-op steps change nothing
            print(json.dumps(dict(epoch=epoch, rate=rate)), file=notes)
            if (made := made + 1) == most_steps:
                sys.exit(0)
"""
"""Knows nothing of nodes, and its first start ends after `most_steps` steps, as at a time limit; 0: no limit."""

ENDLESS = """
import sys, time, torch, adpsgd_node
model = torch.nn.Linear(64, 64)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with adpsgd_node.join(model, optimizer, batch_size=8) as node, open(sys.argv[1], "a", buffering=1) as notes:
    while not node.should_stop:
        optimizer.zero_grad()
        model(torch.randn(8, 64)).square().mean().backward()
        optimizer.step()
        print("{}", file=notes)
        time.sleep(0.005)
"""

LOADS = """
import torch, adpsgd_node
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
with adpsgd_node.join(model, optimizer, batch_size=1) as node:
    for step in range(10):
        if step == 5:
            model.load_state_dict({"weight": torch.full((1, 1), 1000.0)})
        optimizer.zero_grad()
        model(torch.ones(1)).sum().backward()
        optimizer.step()
    print("weight:", model.weight.item())
"""
"""Each step lowers the weight by 1."""


def written(nodes: Nodes, code: str) -> str:
    (script := nodes.folder / "train.py").write_text(code)
    return str(script)


def steps_in(notes: Path) -> list[dict]:
    lines = notes.read_text().splitlines() if notes.exists() else []
    return [json.loads(line) for line in lines if line.endswith("}")]


async def address_of(node: NodeProcess) -> list[str]:
    return [(await node.up()).self_member.address]


async def failed_exchanges(address: str) -> float:
    """Count the exchanges that a node began and gave up. Until it has sent a chunk, the peer counts as unreachable."""
    values = await metrics(address)
    return sum(
        values[f'adpsgd_exchanges_total{{outcome="{end}",role="initiator"}}'] for end in ("broken", "unreachable")
    )


async def test_steps_go_on_while_the_daemon_is_stopped(nodes: Nodes) -> None:
    script, notes = written(nodes, ENDLESS), nodes.folder / "a.jsonl"
    a = nodes.start("a", "--exchanges-per-step=1", script=[script, str(notes)])
    b = nodes.start("b", script=[script, str(nodes.folder / "b.jsonl")], seeds=await address_of(a))
    await a.wait_for(lambda status: status.exchanges_initiated > 3, "exchanges")
    for stopped in (b, a):  # first the peer alone, then also the script's own daemon
        stopped.signal(signal.SIGSTOP)
        before = len(steps_in(notes))
        await a.until(lambda before=before: len(steps_in(notes)) > before + 300, f"steps while {stopped.name} stands")


async def test_exchanges_go_on_beside_a_peer_that_has_frozen(nodes: Nodes) -> None:
    # The peer's death would end the exchange, too. Patient membership lets the deadline come first. The two nodes begin
    # alone, so that `a` knows the peer's speed: the deadline of a first exchange can be later than the death.
    options, script = ["--membership=wan", "--exchanges-per-step=1"], ["--steps-per-s=20"]
    a, frozen = await nodes.start_run("a", "c", options=options, script=script)
    address = (await a.wait_for(lambda status: status.exchanges_initiated > 3, "exchanges")).http_address
    nodes.start("b", *options, script=trainer(*script), seeds=await address_of(a))
    await a.wait_for(lambda status: sum(member.neighbor for member in status.members) == 2, "two neighbors")
    failed = await failed_exchanges(address)
    frozen.signal(signal.SIGSTOP)
    async with patiently(PATIENCE_S):
        while await failed_exchanges(address) == failed:
            await asyncio.sleep(POLL_EVERY_S)  # until the next check
    before = await a.status()
    assert state_of(before, "c") is not MemberState.DEAD
    await a.wait_for(lambda status: status.exchanges_initiated > before.exchanges_initiated + 3, "further exchanges")


async def test_the_runs_progress_outlasts_each_node_that_has_made_it(nodes: Nodes) -> None:
    older = nodes.start("n0")
    await older.training()
    for name in ("n1", "n2"):
        known = (await older.wait_for(lambda status: status.step > 50, "steps")).samples_total
        gate = nodes.folder / f"{name}-may-train"
        newer = nodes.start(name, script=trainer(f"--start-when={gate}"), seeds=await address_of(older))
        await newer.says("training starts")
        await newer.wait_for(lambda status, known=known: status.samples_total >= known, "the run's progress")
        known = (await newer.status()).samples_total
        older.signal(signal.SIGKILL)
        await newer.says(f"{older.name} is now dead")
        assert (await newer.status()).samples_total >= known > 0
        gate.touch()
        older = newer


async def test_weights_that_are_loaded_after_join_do_not_replace_the_trained_model(nodes: Nodes) -> None:
    node = nodes.start("a", script=[written(nodes, LOADS)])
    assert await node.ended() == 0, node.text()
    assert "weight: -9.0" in node.text(), "only the step on the loaded weights is lost"
    assert "load_state_dict()" in node.text()


async def test_two_nodes_follow_the_epochs_and_the_schedule_of_one_machine(nodes: Nodes) -> None:
    script, gate, seeds = written(nodes, UNCHANGED), nodes.folder / "go", []
    for name in "ab":
        words = [script, str(nodes.folder / f"{name}.jsonl"), str(gate), "0"]
        options = ("--auto", "--no-adascale", f"--epochs={EPOCHS}", "--exchanges-per-step=1")
        node = nodes.start(name, *options, script=words, seeds=seeds)
        await node.says("at the gate")
        seeds = await address_of(node)
    gate.touch()
    for node in nodes.started.values():
        assert await node.ended() == 0, node.text()
    made = [steps_in(nodes.folder / f"{name}.jsonl") for name in "ab"]
    assert all(made), "both nodes have trained"
    assert sum(map(len, made)) == pytest.approx(STEPS, rel=0.1)
    for step in made[0] + made[1]:  # a node that counted only its own steps would end at half the rate
        position = (1 - step["rate"] / RATE) * EPOCHS
        assert step["epoch"] - 0.5 <= position <= step["epoch"] + 1.5, step
    assert min(step["rate"] for step in made[0] + made[1]) < 0.15 * RATE


async def test_the_same_command_continues_an_open_run_at_the_rate_of_its_progress(nodes: Nodes) -> None:
    notes, first = nodes.folder / "a.jsonl", 3 * STEPS // 5
    words = [written(nodes, UNCHANGED), str(notes), str(nodes.folder), str(first)]
    options = ("--auto", f"--epochs={EPOCHS}", f"--output={nodes.folder / 'out'}")
    for last_line in ("The run stays open", "training is finished"):
        node = nodes.start("a", *options, script=words)
        assert await node.ended() == 0, node.text()
        assert last_line in node.text()
    rates = [step["rate"] for step in steps_in(notes)]
    assert rates == pytest.approx([RATE * (1 - step / STEPS) for step in range(STEPS)])


KEEPS_FILES = """
import os, shutil, signal, sys, torch
from torch.utils.data import DataLoader
os.chdir(sys.argv[1])
start = len(os.listdir("starts"))
os.mkdir(f"starts/{start}")
shutil.rmtree("files", ignore_errors=True)
os.mkdir("files")
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
def main():
    best, history, log = 99, [], open("files/log", "w")
    for epoch in range(6):
        for batch in DataLoader(range(40), 4):
            optimizer.zero_grad()
            (-model(torch.ones(1))).sum().backward()
            optimizer.step()
            if start == 0 and model.weight.item() == 45:
                sys.exit(0)
        history.append(loss := abs(round(model.weight.item() / 10) - 2))
        print(loss, file=log)
        if loss < best:
            best = loss
            torch.save(loss, "files/best.pt")
        if start == 1 and epoch == 2:
            os.kill(os.getpid(), signal.SIGKILL)
    print("result:", best, torch.load("files/best.pt"), history)
main()
"""
"""Each step adds 1 to the weight. Its first start ends in the fifth epoch, and its second is killed while it skips."""


async def test_a_stop_and_a_kill_leave_the_scripts_files_and_its_best(nodes: Nodes) -> None:
    (nodes.folder / "starts").mkdir()
    words = [written(nodes, KEEPS_FILES), str(nodes.folder)]
    for _ in range(2):
        node = nodes.start("a", "--auto", f"--output={nodes.folder / 'out'}", script=words)
        assert await node.ended() == 0, node.text()
    assert "result: 0 0 [1, 0, 1, 2, 3, 4]" in node.text()
    assert (nodes.folder / "files/log").read_text().split() == list("101234")

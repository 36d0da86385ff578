"""A node that slept, was stopped or trains otherwise does not set the others back."""

from __future__ import annotations

import contextlib
import json
import os
import signal
from collections import Counter

import pytest
import torch
from safetensors.torch import load_file

from adpsgd_node.daemon.control.admin import request_target
from adpsgd_node.wire.commands import TargetChange
from support.node_process import NodeProcess, Nodes

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]
SCRIPT = """
import json, os, sys, time, torch, adpsgd_node
from torch.utils.data import DataLoader
torch.set_num_threads(1)
torch.manual_seed(0)
given = {"size": 6400, "lr": 0.004, "noise": 0.1, "bias": False, "staged": None, **json.loads(sys.argv[2])}
inputs, model = torch.randn(6400, 16), torch.nn.Linear(16, 1)
targets = inputs.sum(1, keepdim=True) + given["noise"] * torch.randn(6400, 1)
model.register_buffer("router", torch.zeros(4))
optimizer = torch.optim.SGD(model.parameters(), lr=given["lr"], momentum=0.5)
made, data, rank, net = 0, range(given["size"]), int(os.environ.get("RANK", 0)), model
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    net = torch.nn.parallel.DistributedDataParallel(model)
with adpsgd_node.join(model, optimizer, batch_size=16, dataset_size=len(data), staged=given["staged"]) as node:
    while not os.path.exists(f"{sys.argv[1]}/go"):
        time.sleep(0.05)  # until the test lets all scripts begin
    with open(os.devnull if rank else f"{sys.argv[1]}/{node.name}.jsonl", "a", buffering=1) as notes:
        while not node.should_stop:
            for rows in DataLoader(data, batch_size=16, sampler=node.sampler(data)):
                optimizer.zero_grad()
                (loss := (net(inputs[rows]) - targets[rows]).square().mean()).backward()
                model.router += given["bias"] * loss.item()
                optimizer.step()
                error = (model.weight - 1).square().sum().item()
                print(json.dumps({"rows": rows.tolist(), "error": error, "pid": os.getpid()}), file=notes)
                node.log(loss=loss.item() * (1e6 if (made := made + 1) == given.get("jump") else 1))
                time.sleep(0.02)  # simulated compute
"""


def notes(nodes: Nodes, name: str) -> list[dict]:
    path = nodes.folder / f"{name}.jsonl"
    return [json.loads(line) for line in path.read_text().splitlines() if line.endswith("}")] if path.exists() else []


async def start(nodes: Nodes, *options: str, **given: dict) -> list[NodeProcess]:
    """Start nodes by name, and let their scripts begin together."""
    (script := nodes.folder / "train.py").write_text(SCRIPT)
    (nodes.folder / "go").unlink(missing_ok=True)
    group, seeds = [], []
    for name, values in given.items():
        words = [str(script), str(nodes.folder), json.dumps(values)]
        own = (f"--output={nodes.folder / name}", "--exchanges-per-step=1", "--cold-start-timeout=1")
        own += ("--ranks=2",) * values.get("ranks", False)
        group.append(nodes.start(name, *options, *own, script=words, seeds=seeds))
        seeds = [(await group[0].up()).self_member.address]
    for node in group:
        await node.says("training starts")
    (nodes.folder / "go").touch()
    return group


def signal_all(nodes: Nodes, node: NodeProcess, number: signal.Signals) -> None:
    for pid in (node.pid, notes(nodes, node.name)[-1]["pid"]):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


@pytest.mark.guarantee
@pytest.mark.parametrize(
    "case",
    ["plain", *(pytest.param(case, marks=pytest.mark.campaign) for case in ("staged", "ranks", "restart"))],
)
async def test_a_node_that_wakes_up_does_not_bring_its_old_model(nodes: Nodes, case: str) -> None:
    """restart: the other node is started again meanwhile, so it has not seen the sleeper go away."""
    a, b = await start(nodes, "--epochs=100", a={}, b={case: True})
    await b.until(lambda: len(notes(nodes, "b")) > 3, "its first steps")
    signal_all(nodes, b, signal.SIGSTOP)
    slept = len(notes(nodes, "a"))
    await a.until(lambda: len(notes(nodes, "a")) > slept + 500, "much training")
    if case == "restart":
        listen = f"--listen={(await a.status()).self_member.address}"
        a.signal(signal.SIGTERM)
        await a.ended()
        (a,), slept = await start(nodes, "--epochs=100", listen, a={}), len(notes(nodes, "a"))
        await a.until(lambda: len(notes(nodes, "a")) > slept + 500, "steps after its restart")
    woke, old = len(notes(nodes, "a")), len(notes(nodes, "b"))
    signal_all(nodes, b, signal.SIGCONT)
    await b.says("copies the model of a")
    await a.until(lambda: len(notes(nodes, "b")) > old + 100, "steps of b")
    errors = [note["error"] for note in notes(nodes, "a")[woke:]]
    assert max(errors) < 0.01 * notes(nodes, "b")[old - 1]["error"]
    made = len(notes(nodes, "b"))
    await b.until(lambda: len(notes(nodes, "b")) > made + 30, "steps with the copied model")
    assert notes(nodes, "b")[-1]["error"] < 2 * errors[0]
    exchanges = (await b.status()).exchanges_initiated
    await b.wait_for(lambda status: status.exchanges_initiated > exchanges + 5, "further exchanges")


@pytest.mark.slow
async def test_sigterm_to_all_processes_of_all_nodes_loses_no_sample_and_no_optimizer(nodes: Nodes) -> None:
    group = await start(nodes, "--epochs=2", a={}, b={})
    await group[0].until(lambda: min(len(notes(nodes, name)) for name in "ab") > 100, "half an epoch")
    for node in group:
        signal_all(nodes, node, signal.SIGTERM)
    for node in group:
        await node.ended()
        newest = max((nodes.folder / node.name / "checkpoints").glob("*/trainer.pt"), default=None)
        assert newest is not None, node.text()
        assert torch.load(newest)["optimizers"][0]["state"]["state"]
        assert "optimizer state is lost" not in node.text()
    for node in await start(nodes, "--epochs=2", a={}, b={}):
        assert await node.ended() == 0, node.text()
    seen = Counter(row for name in "ab" for note in notes(nodes, name) for row in note["rows"])
    assert sum(abs(2 - seen[row]) for row in range(6400)) <= 0.02 * 12800


@pytest.mark.slow
async def test_differences_are_named_in_log_and_status_and_buffers_at_the_end(nodes: Nodes) -> None:
    a, b = await start(nodes, "--samples=9600", a={"bias": True}, b={"lr": 0.008, "size": 6390, "bias": True})
    await a.says("b with samples in the data set 6390 (here 6400), lr 0.008 (here 0.004)")
    assert [finding.kind for finding in (await a.status()).findings] == ["differs"]
    for node in (a, b):
        assert await node.ended() == 0, node.text()
        assert "final models differ in router" in node.text()


@pytest.mark.campaign
@pytest.mark.slow
async def test_an_outlier_is_named_left_out_and_ends_with_the_runs_model(nodes: Nodes) -> None:
    a, b, c = await start(nodes, "--epochs=1000", "--leave-out-outliers", a={}, b={}, c={"noise": 10})
    await a.says("c reports: the loss of c stays at")
    await c.says("so it is left out")
    made = len(notes(nodes, "a"))
    await a.until(lambda: len(notes(nodes, "a")) > made + 50, "further steps")
    made, stopped = len(notes(nodes, "a")), len(notes(nodes, "c"))
    await a.until(lambda: len(notes(nodes, "a")) > made + 300, "further steps")
    assert len(notes(nodes, "c")) == stopped
    assert notes(nodes, "a")[-1]["error"] < 0.1 * notes(nodes, "c")[-1]["error"]
    await request_target(a.socket, TargetChange(samples=16 * made), 10)
    for node in (a, b, c):
        assert await node.ended() == 0, node.text()
    weight = load_file(nodes.folder / "c/model.safetensors")["weight"]
    assert (weight - 1).square().sum() < 0.1 * notes(nodes, "c")[-1]["error"]


@pytest.mark.slow
async def test_an_outlier_that_joins_a_run_never_averages_and_a_sound_node_does(nodes: Nodes) -> None:
    options = ("--epochs=1000", "--leave-out-outliers")
    a, _ = await start(nodes, *options, a={}, b={})
    await a.until(lambda: len(notes(nodes, "a")) > 200, "a good model")
    seeds = [(await a.status()).self_member.address]
    script = [str(nodes.folder / "train.py"), str(nodes.folder)]
    c, d, e = (
        nodes.start(name, *options, script=[*script, given], seeds=seeds)
        for name, given in (("c", '{"noise": 10}'), ("d", "{}"), ("e", '{"noise": 10}'))
    )
    await e.until(lambda: len(notes(nodes, "e")) > 3, "its first steps")
    e.signal(signal.SIGTERM)
    await e.ended()
    assert "averaged the last training steps" not in e.text()
    await c.says("so it is left out")
    await d.wait_for(lambda status: status.exchanges_initiated > 0, "exchanges")
    status = await c.status()
    assert (status.exchanges_initiated, status.exchanges_responded) == (0, 0)


@pytest.mark.slow
async def test_a_single_jump_of_the_loss_is_named_on_all_nodes(nodes: Nodes) -> None:
    a, b = await start(nodes, "--epochs=1000", a={}, b={"jump": 30})
    await b.says("the loss of b jumped to")
    await a.says("b reports: the loss of b jumped to")

"""Real nodes measure the gain, raise the rate by it, and train until the weighted target, also across a restart."""

from __future__ import annotations

import asyncio
import json
import re
import signal

import pytest

from adpsgd_cli.demo.verdict import widest_distance
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from support.http_page import page
from support.node_process import PATIENCE_S, POLL_EVERY_S, NodeProcess, Nodes
from support.patience import patiently
from support.released import LOAD_LIMIT_S

SIZE, BATCH, EPOCHS = 1600, 8, 3
CHUNK_BYTES = 1 << 20
TENSORS = (
    TensorSpec("weight", (4, 256), "float32", Segment.PARAMETERS),
    TensorSpec("bias", (4,), "float32", Segment.PARAMETERS),
)
SCRIPT = f"""
import json, os, sys, time, torch
from torch.utils.data import DataLoader, TensorDataset
torch.set_num_threads(1)
torch.manual_seed(0)
epochs = int(sys.argv[2])
# The targets are noise, so two nodes' gradients have little in common, and the gain comes close to 2.
data, model = TensorDataset(torch.randn({SIZE}, 256), torch.randn({SIZE}, 4)), torch.nn.Linear(256, 4)
optimizer, loader = torch.optim.SGD(model.parameters(), lr=1e-4), DataLoader(data, {BATCH}, shuffle=True)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / (epochs * len(loader) + 100))
notes, factors = open("steps.jsonl", "a", buffering=1), open("factors.txt", "a", buffering=1)
print("ready", flush=True)
while not os.path.exists(sys.argv[1]):
    time.sleep(0.02)
for epoch in range(epochs):
    for inputs, targets in loader:
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(inputs), targets).backward()
        before, plain = model.bias.detach().clone(), scheduler.get_last_lr()[0] * model.bias.grad.norm()
        optimizer.step()
        factors.write(str(((model.bias - before).norm() / plain).item()) + "\\n")
        scheduler.step()
        notes.write(json.dumps([epoch, scheduler.last_epoch]) + "\\n")
"""


async def start_two(nodes: Nodes, *options: str, of_b: tuple[str, ...] = (), epochs=EPOCHS) -> list[NodeProcess]:
    (script := nodes.folder / "train.py").write_text(SCRIPT)
    gates = {name: nodes.folder / f"go-{name}" for name in "ab"}
    for gate in gates.values():
        gate.unlink(missing_ok=True)
    options = ("--auto", f"--epochs={epochs}", "--emulate-step-ms=25", "--max-slowdown=100", *options)
    output = f"--output={nodes.folder}/"
    words = {name: [str(script), str(gate), str(epochs)] for name, gate in gates.items()}
    a = nodes.start("a", *options, output + "a", script=words["a"])
    seeds = [(await a.up()).self_member.address]
    b = nodes.start("b", *options, *of_b, output + "b", script=words["b"], seeds=seeds)
    for node in (a, b):
        await node.until(lambda node=node: "] ready" in node.text(), "its script", LOAD_LIMIT_S)
    gates["a"].touch()
    # Two scripts that join at the same moment both begin the run, and neither copies the other's model.
    await a.until(lambda: "training starts" in a.text(), "its start of the run", LOAD_LIMIT_S)
    gates["b"].touch()
    return [a, b]


async def finish_of(nodes: Nodes, group: list[NodeProcess]) -> dict:
    for node in group:
        assert await node.ended() == 0, node.text()
    return json.loads((nodes.folder / "a/run.json").read_text())["finish"]


async def test_the_run_trains_extra_samples_and_keeps_their_count_across_a_stop_of_all_nodes(nodes: Nodes) -> None:
    group = await start_two(nodes)
    await group[0].wait_for(lambda status: status.worth and status.worth.gain > 1.3, "a gain")
    # The daemon shows a gain at once, but the target grows only when a script has counted its first extra sample.
    status = await group[0].wait_for(lambda status: status.samples_target > EPOCHS * SIZE, "extra samples")
    assert status.fraction < status.samples_total / (EPOCHS * SIZE)
    assert "--no-adascale" in group[0].text()
    for node in group:
        node.signal(signal.SIGTERM)
    assert [await node.ended() for node in group] == [UNFINISHED_EXIT_CODE] * 2
    stored = max(
        json.loads(path.read_text())["run"] for path in nodes.folder.glob("?/checkpoints/*/extra-samples.json")
    )

    group = await start_two(nodes)
    finish = await finish_of(nodes, group)
    assert 0 < stored < finish["extra"]
    assert finish["samples"] - finish["extra"] == pytest.approx(EPOCHS * SIZE, rel=0.03)
    assert f"the nodes have trained {finish['samples']} samples" in group[0].text() + group[1].text()
    for node in group:
        epoch, scheduled = json.loads((node.folder / "steps.jsonl").read_text().splitlines()[-1])
        assert (epoch, scheduled) == (EPOCHS - 1, pytest.approx(EPOCHS * SIZE / BATCH, rel=0.05))


async def test_a_script_whose_daemon_is_frozen_returns_to_its_own_learning_rate(nodes: Nodes) -> None:
    # The frozen node's samples must outlast its gain, which lasts for four intervals between exchanges and 2 s. A busy
    # machine would choose long intervals, and a short run would leave no unassigned samples.
    epochs = 2 * EPOCHS
    group = await start_two(nodes, f"--chunk-bytes={CHUNK_BYTES}", "--exchanges-per-step=0.5", epochs=epochs)
    for node in group:
        await node.training()
    # The node that has copied the model raises its rate once more, to make up for its first steps.
    frozen = next(node for node in group if "has copied the run's model" in node.text())
    header = frozen.hold_model_buffer(TENSORS, CHUNK_BYTES).header

    def factors() -> list[float]:
        """Return each step's length, divided by the one at the script's rate. That includes deltas of exchanges."""
        return [float(line) for line in (frozen.folder / "factors.txt").read_text().split("\n")[:-1]]

    # A gain does not prove a raised rate, as outer momentum and stale steps lower the rate on a busy machine.
    await frozen.until(lambda: header.rate_factor > 1.3 and header.gain_until > header.step + 10, "a raised rate")
    frozen.signal(signal.SIGSTOP)
    first = len(factors())
    await frozen.until(lambda: factors()[first:][-5:] == pytest.approx([1] * 5, abs=0.01), "the script's own rate")
    frozen.signal(signal.SIGCONT)
    assert max(factors()[first + 1 : first + 4]) > 1.2, "a short stall does not cost the gain"
    finish = await finish_of(nodes, group)
    assert finish["samples"] - finish["extra"] == pytest.approx(epochs * SIZE, rel=0.03)


@pytest.mark.slow
async def test_rare_exchanges_get_outer_momentum_and_the_models_agree_after_a_cheap_end(nodes: Nodes) -> None:
    group = await start_two(nodes, "--codec=int4", "--exchanges-per-step=0.04", "--emulate-link-mbps=1")
    # The gain alone is no sign of momentum: unequal speeds raise it before the interval between exchanges is known.
    address = (await group[0].up()).http_address
    async with patiently(PATIENCE_S):
        while "\nadpsgd_outer_momentum 0.0\n" in (metrics := await page(address, "/metrics")):
            await asyncio.sleep(POLL_EVERY_S)  # until the next look
    assert float(re.search(r"^adpsgd_outer_momentum (\S+)", metrics, re.MULTILINE)[1]) > 0
    finish = await finish_of(nodes, group)
    assert finish["samples"] - finish["extra"] == pytest.approx(EPOCHS * SIZE, rel=0.03)
    assert widest_distance([nodes.folder / name / "model.safetensors" for name in "ab"]) <= 1e-3


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--no-adascale", "--scale-lr"])
async def test_without_the_gain_the_run_trains_the_samples_of_one_machine(nodes: Nodes, option: str) -> None:
    finish = await finish_of(nodes, await start_two(nodes, option))
    assert (finish["samples"], finish["extra"]) == (pytest.approx(EPOCHS * SIZE, rel=0.02), 0)


@pytest.mark.slow
@pytest.mark.parametrize("of_b", [("--outbound-only",), ("--exchange-fraction=0.5",)])
async def test_the_gain_grows_with_other_kinds_of_exchanges(nodes: Nodes, of_b: tuple[str, ...]) -> None:
    group = await start_two(nodes, "--chunk-bytes=4096", of_b=of_b)
    for node in group:
        await node.wait_for(lambda status: status.worth and status.worth.gain > 1.3, "a gain")
    finish = await finish_of(nodes, group)
    assert finish["samples"] - finish["extra"] == pytest.approx(EPOCHS * SIZE, rel=0.03)

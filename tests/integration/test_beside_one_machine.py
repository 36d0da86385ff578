"""Two real nodes reach the loss of one machine in fewer steps, because each of their steps moves the weights further.

The scripts wait for each other, so the nodes are equally fast however busy the machine is.
"""

from __future__ import annotations

import json
import shlex
import statistics
from pathlib import Path

import numpy as np
import pytest

from adpsgd_node.daemon.control.admin import request_invitation
from support.node_process import COMMAND, PATIENCE_S, NodeProcess, Nodes

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]

SIZE, BATCH, EPOCHS = 1600, 8, 4
STEPS = EPOCHS * SIZE // BATCH
LOSS_MARGIN, MOST_STEPS = 1.03, 0.7
LIMIT_S = 240.0

LOCKSTEP = """
import os, time
import numpy as np

MOST_AHEAD, STEP_S, NOT_AWAITED = 2, 0.015, 10**9
own = int(os.environ.get("MACHINE", -1))
steps = np.memmap("../steps", np.int64) if own >= 0 else None

def begin_step(number):
    "Wait for the other machine, and then as long as a GPU would compute."
    if steps is not None:
        steps[own] = number
        while steps[1 - own] < number - MOST_AHEAD:
            time.sleep(0.002)
        time.sleep(STEP_S)

def end_step():
    "Release the other machine, as this one's loader may wait for the other's last samples, or end the loop."
    if steps is not None:
        steps[own] = NOT_AWAITED

def buffer_of(tensor):
    "Return the kind of the model buffer: only with the shared one does the tensor live in the daemon's memory."
    ranges = [line.split()[0].split("-") for line in open("/proc/self/maps") if "adpsgd-model-buffer" in line]
    return "shared" if any(int(low, 16) <= tensor.data_ptr() < int(high, 16) for low, high in ranges) else "staged"
"""

SCRIPT = """
import json, torch, lockstep
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
# Most of a gradient is noise, so two nodes' gradients have little in common, and the gain comes close to 2.
points = torch.randn(4 * {size}, 128)
values = {signal} * points @ (torch.randn(128, 4) / 128**0.5) + torch.randn(len(points), 4)
points, values, model = points.to({dtype}), values.to({dtype}), nn.Linear(128, 4).to({dtype})
nn.init.zeros_(model.weight)
# The probe's gradient is constant, so under SGD the probe adds up the rates that were really applied.
model.probe = nn.Parameter(torch.zeros((), dtype={dtype}))
loader = DataLoader(TensorDataset(points[:{size}], values[:{size}]), {batch}, shuffle=True)
optimizer = torch.optim.{optimizer}
schedule = torch.optim.lr_scheduler.{schedule}
moves, real = [], []
# Only a real step has a backward pass.
model.probe.register_hook(lambda _: real.append(lockstep.begin_step(len(moves))))
for epoch in range({epochs}):
    for inputs, targets in loader:
        before = model.probe.item()
        optimizer.zero_grad()
        (nn.functional.mse_loss(model(inputs), targets) + {gradient} * model.probe).backward()
        optimizer.step()
        schedule.step()
        if len(real) > len(moves):
            moves.append(before - model.probe.item())
        if len(moves) == 10:
            buffer = lockstep.buffer_of(model.weight)
        lockstep.end_step()
with torch.no_grad():
    loss = nn.functional.mse_loss(model(points[{size}:]), values[{size}:]).item()
json.dump(dict(loss=loss, moves=moves, probe=model.probe.item(), buffer=buffer), open("result.json", "w"))
"""

DTYPES = {"shared": "torch.float32", "staged": "torch.float64"}
"""Under `--auto`, the model decides on the buffer: only float32 on the CPU can live in the shared one."""
ADAMW_RATE, SGD_RATE = 1.4e-3, 1e-4
PROBE_GRADIENT = 0.1
"""It is the same on both nodes, so a larger one would make their steps similar, and lower the gain."""


def script(buffer: str, optimizer: str, schedule: str, *, signal: float, gradient: float) -> str:
    """signal: the size of what can be learned, relative to the noise. gradient: that of the probe."""
    given = {"optimizer": optimizer, "schedule": schedule, "signal": signal, "gradient": gradient}
    return SCRIPT.format(size=SIZE, batch=BATCH, epochs=EPOCHS, dtype=DTYPES[buffer], **given)


def regression(buffer: str, rate: float = ADAMW_RATE) -> str:
    """Return a script whose schedule ends before the model has converged, so that its loss shows each lost step."""
    optimizer, schedule = f"AdamW(model.parameters(), lr={rate})", f"CosineAnnealingLR(optimizer, {STEPS})"
    return script(buffer, optimizer, schedule, signal=1, gradient=0)


def write_project(folder: Path, code: str) -> Path:
    folder.mkdir(exist_ok=True)
    (folder / "lockstep.py").write_text(LOCKSTEP)
    (folder / "train.py").write_text(code)
    return folder / "train.py"


async def on_one_machine(nodes: Nodes, code: str) -> dict:
    await nodes.run_alone([str(write_project(nodes.folder, code))])
    return json.loads((nodes.folder / "result.json").read_text())


async def on_two_nodes(nodes: Nodes, code: str, **settings: str) -> list[dict]:
    """Type README's two commands, each in a folder of its own, and return the results of both scripts."""
    np.zeros(2, np.int64).tofile(nodes.folder / "steps")
    # Ports are free ones, and exchanges do not make way for the other tests that keep the processors busy.
    settings |= {"ADPSGD_LISTEN": "127.0.0.1:0", "ADPSGD_MAX_SLOWDOWN": "100", "XDG_RUNTIME_DIR": str(nodes.runtime)}

    def start(machine: int, arguments: list[str], **variables: str) -> NodeProcess:
        name = "ab"[machine]
        folder = write_project(nodes.folder / name, code).parent
        variables |= {"ADPSGD_NAME": name, "MACHINE": str(machine), "HOME": str(folder)}
        variables |= settings
        if nodes.fresh:
            process = nodes.spawn([COMMAND, *arguments], folder, variables)
        else:
            process = nodes.fork_daemon(["-m", "adpsgd_cli", *arguments], [str(folder / "train.py")], folder, variables)
        return NodeProcess(name, "default", folder, nodes.runtime, process)

    first = start(0, ["up", "--invite", "--auto", "train.py"])
    await first.up()
    token, *command = shlex.split(await request_invitation(first.socket, PATIENCE_S))
    assert command == ["adpsgd-node", "up", "train.py"]
    group = [first, start(1, command[1:], ADPSGD_JOIN=token.removeprefix("ADPSGD_JOIN="))]
    for node in group:
        await node.until(lambda node=node: node.process.poll() is not None, "its end", LIMIT_S)
        assert node.process.returncode == 0, node.text()
    return [json.loads((node.folder / "result.json").read_text()) for node in group]


@pytest.mark.parametrize("buffer", ["shared", "staged"])
async def test_two_nodes_reach_the_loss_of_one_machine_in_fewer_steps(nodes: Nodes, buffer: str) -> None:
    alone = await on_one_machine(nodes, regression(buffer))
    # The mean of two models that make 70 % of the steps at the script's own rate gets as far as this one.
    without_gain = await on_one_machine(nodes, regression(buffer, MOST_STEPS * ADAMW_RATE))
    assert without_gain["loss"] > LOSS_MARGIN**2 * alone["loss"], "the task is too easy to show a missing gain"

    nodes.fresh = True
    for result in await on_two_nodes(nodes, regression(buffer)):
        print(f"loss {result['loss']:.3f} in {len(result['moves'])} steps; alone {alone['loss']:.3f} in {STEPS}")
        assert result["buffer"] == buffer
        assert result["loss"] <= LOSS_MARGIN * alone["loss"]
        assert len(result["moves"]) <= MOST_STEPS * STEPS


@pytest.mark.parametrize(
    ("exchanges", "buffer"),
    [
        ("frequent", "shared"),
        ("rare", "staged"),
        pytest.param("frequent", "staged", marks=pytest.mark.slow),
        pytest.param("rare", "shared", marks=pytest.mark.slow),
    ],
)
async def test_the_applied_steps_are_longer_and_add_up_to_those_of_one_machine(
    nodes: Nodes, exchanges: str, buffer: str
) -> None:
    optimizer, schedule = f"SGD(model.parameters(), lr={SGD_RATE})", "LambdaLR(optimizer, lambda step: 1)"
    code = script(buffer, optimizer, schedule, signal=0, gradient=PROBE_GRADIENT)
    results = await on_two_nodes(nodes, code, ADPSGD_EXCHANGES_PER_STEP="0.04" if exchanges == "rare" else "1")
    # Exchanges keep the sum of the probes, so only optimizers and outer momentum have changed it.
    plain_step = SGD_RATE * PROBE_GRADIENT
    applied = -sum(result["probe"] for result in results) / plain_step
    moves = [move / plain_step for result in results for move in result["moves"]]
    factor, of_rate = applied / len(moves), statistics.median(moves)
    print(f"factor {factor:.2f}, of the rate {of_rate:.2f}; {applied / 2:.0f} steps of one machine's {STEPS}")
    assert factor > (1.15 if exchanges == "rare" else 1.4)
    assert applied / 2 == pytest.approx(STEPS, rel=0.12), "samples count as much as the steps have moved the weights"
    if exchanges == "rare":  # few steps get a delta, so the median step shows the rate alone
        assert factor > 1.1 * of_rate, "outer momentum gives most of the gain"

"""A node adds few calls, kernel launches and waits to the work of an unchanged script.

Calls of Python and C functions stand for the time, as their number in a usual step does not depend on the machine's
load. The mean does, because checkpoints and the search for moving averages come by the clock.
"""

from __future__ import annotations

import json
import re

import pytest

from support.fork_server import TESTS
from support.node_process import Nodes
from support.sim_device import device_for_tests

MOST_CALLS = 300

SCRIPT = """
import statistics, sys, torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

torch.set_num_threads(1)
model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(int(sys.argv[1]))))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.001, fused=True)
loader = DataLoader(TensorDataset(torch.randn(32 * 120, 4)), batch_size=32, shuffle=True)
schedule, calls = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, len(loader)), [0] * len(loader)

def count(frame, event, argument):
    calls[number] += event in ("call", "c_call")

for number, (inputs,) in enumerate(loader):
    if number in (40, 100):
        sys.setprofile(count if number == 40 else None)
    optimizer.zero_grad()
    model(inputs).square().mean().backward()
    optimizer.step()
    schedule.step()
print("calls", statistics.median_high(calls[40:100]))
"""


def calls_in(output: str) -> int:
    return int(re.search(r"calls (\d+)", output)[1])


@pytest.mark.parametrize("layers", ["1", "150"])
async def test_a_node_adds_few_calls_to_a_usual_step(nodes: Nodes, layers: str) -> None:
    (script := nodes.folder / "train.py").write_text(SCRIPT)
    node = nodes.start("a", "--auto", "--epochs=1", script=[str(script), layers])
    assert await node.ended() == 0, node.text()
    # It is a fork of the same process, as the calls of a step depend on whether torch's compiler has been imported.
    plain = await nodes.run_alone([str(script), layers])
    assert 0 < calls_in(node.text()) - calls_in(plain) <= MOST_CALLS


LAYERS = 20
TENSORS = 2 * LAYERS
WHOLE_SCRIPT = f"""
import sys, numpy, torch
from torch import nn
from torch.utils.data import DataLoader

support, device = sys.argv[1:]
sys.path.append(support)
from cost_meter import CostMeter
if device == "sim":
    import sim_device
    sim_device.register()

torch.set_num_threads(1)
model = nn.Sequential(*(nn.Linear(4, 4) for _ in range({LAYERS}))).to(device)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001, momentum=0.9, foreach=True)
loader, checks = DataLoader(torch.randn(32, 4), 2, shuffle=True), DataLoader(torch.randn(8, 4), 2)
meter, score = CostMeter(device), 0.0
begin = meter.begin
for epoch in range(9):
    if epoch == 3:
        meter.count_calls()
    if epoch == 6:
        meter.count_operators()
    if watch := getattr(sys.modules.get("adpsgd_node.auto.script_watch"), "WATCH", None):
        if watch.trainings.present is not None:
            watch.trainings.present.loop.division.forced = 3
    if staged := sys.modules.get("adpsgd_node.trainer.device.staged"):
        staged.PUBLISH_SHARE = 1e-9  # copies to the host come by the clock, so on a busy machine in most steps
    for index, inputs in enumerate(loader):
        (model(inputs.to(device)).square().mean() / 4).backward()
        if (index + 1) % 4 == 0:
            # An epoch's first and last steps record the script's state. They are half of the steps, but no usual ones.
            begin("a step" if 4 < index + 1 < len(loader) else "")
            optimizer.step()
            optimizer.zero_grad()
            begin("a first micro-batch")
        else:
            begin("a further micro-batch")
    begin("a validation")
    with torch.no_grad():
        score = sum(model(inputs.to(device)).square().mean() for inputs in checks).item()
    for number in range(3):
        begin("a further file" if number else "a first file")
        numpy.save(f"{{number}}.npy", numpy.zeros(1))
    begin("")
meter.report()
"""
MOST_ADDED = {
    "a step": {"calls": 420, "launches": 2, "waits": 0},
    "a first micro-batch": {"calls": 360 + 2 * TENSORS, "launches": 3, "waits": 0},
    "a further micro-batch": {"calls": 160 + 3 * TENSORS, "launches": 4, "waits": 0},
    "a validation": {"calls": 120, "launches": 0, "waits": 0},
    "a first file": {"calls": 2500, "launches": 50, "waits": 1},
    "a further file": {"calls": 450, "launches": 0, "waits": 0},
}
"""What a node may add. The launches for a first file are those on the CPU, where the digests count, too."""


def costs_in(output: str) -> dict[str, dict[str, int]]:
    return json.loads(re.search(r"costs (.*)", output)[1])


@pytest.mark.timeout(600)  # the first test with the device compiles it
@pytest.mark.parametrize("on_device", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["cpu", "device"])
async def test_a_node_adds_little_to_divided_steps_validations_and_files(nodes: Nodes, on_device: bool) -> None:
    (path := nodes.folder / "train.py").write_text(WHOLE_SCRIPT)
    script = [str(path), str(TESTS / "support"), device_for_tests() if on_device else "cpu"]
    node = nodes.start("a", "--auto", "--epochs=9", "--adascale", script=script)
    assert await node.ended() == 0, node.text()
    on_node, plain = costs_in(node.text()), costs_in(await nodes.run_alone(script))
    added = {name: {kind: on_node[name][kind] - plain[name][kind] for kind in plain[name]} for name in plain}
    assert added["a further micro-batch"]["launches"] > 0, "the steps are divided"
    too_high = [(name, kind) for name, most in MOST_ADDED.items() for kind in most if added[name][kind] > most[kind]]
    assert not too_high, json.dumps(added)

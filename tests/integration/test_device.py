"""Train on a device of PyTorch other than the CPU: a GPU if the machine has one, else the simulated device.

Only processes that these tests start use the device: see `support/sim_device`.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from adpsgd_node.checkpoint.model_file import read_tensors
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from support.fork_server import TESTS
from support.node_process import NodeProcess, Nodes, relative_distance
from support.sim_device import device_for_tests

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # the first test compiles the device

SCRIPT = TESTS / "support" / "device_trainer.py"
REPLICAS = "tests/conformance/test_replica{}.py"
FAR = "--samples=100000000"
"""A target that no test reaches."""
STEPS = 60
"""After so many, the script's model has learnt."""
LEARNT = 1.0
"""Error of a model that has learnt; it is 4 at first."""

TRAINER_SCRIPT = """
import sys
import torch
from torch import nn
from transformers import Trainer, TrainingArguments
from adpsgd_node.integrations.transformers import AdpsgdCallback

support, device = sys.argv[1:]
if device == "sim":
    sys.path.append(support)
    import sim_device
    sim_device.register()

class Model(nn.Linear):
    def forward(self, inputs):
        assert inputs.device.type == self.weight.device.type == device
        return {"loss": (super().forward(inputs) - inputs.sum(1, keepdim=True)).square().mean()}

torch.manual_seed(0)
data = [{"inputs": row} for row in torch.randn(2000, 8)]
arguments = TrainingArguments("trainer", per_device_train_batch_size=16, num_train_epochs=1000, learning_rate=0.05)
Trainer(Model(8, 1), arguments, train_dataset=data, callbacks=[AdpsgdCallback()]).train()
"""


@pytest.fixture
def device() -> str:
    return device_for_tests()


def script(device: str, *options: str) -> list[str]:
    return [str(SCRIPT), "--log=LOG", f"--device={device}", *options]


async def trains_with_others(node: NodeProcess) -> None:
    """Wait until the node has made `STEPS` further steps, and exchanges."""
    step = (await node.training()).step
    await node.wait_for(lambda s: s.step > step + STEPS and s.exchanges_initiated > 2, "steps and exchanges")


async def assert_one_trained_model(*group: NodeProcess, models: list[Path] | None = None) -> None:
    """All nodes end well, with one model that has learnt, in their files and in their scripts."""
    for node in group:
        assert await node.ended() == 0, node.text()
    written = [read_tensors(path) for path in models or [node.model for node in group]]
    for node, model in zip(group, written, strict=True):
        for name in ("0.weight", "0.bias", "1.running_var", "3.weight"):
            assert relative_distance(model[name].astype(np.float32), written[0][name].astype(np.float32)) < 0.01, name
        (end,) = node.events("finished")
        assert end["error"] < LEARNT
        assert end["weights"] == model["3.weight"].astype(np.float32).tolist()


@pytest.mark.parametrize(
    "suites",
    [
        pytest.param([REPLICAS.format(""), REPLICAS.format("_catch_up")], id="steps and deltas"),
        pytest.param([REPLICAS.format("_kill")], id="kills", marks=pytest.mark.campaign),
    ],
)
@pytest.mark.usefixtures("device")
def test_replicas_conform_on_the_device(suites: list[str]) -> None:
    plugins = ["-p", "no:cacheprovider", "-p", "support.on_device"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--timeout=500", *plugins, *suites],
        cwd=TESTS.parent,
        env={**os.environ, "PYTHONPATH": str(TESTS), "PYTEST_ADDOPTS": ""},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    "options",
    [
        pytest.param([], id="plain"),
        pytest.param(["--on-cpu=head"], id="two devices"),
        pytest.param(["--on-cpu=trained"], id="frozen layers on another device", marks=pytest.mark.campaign),
        pytest.param(["--dtype=bfloat16"], id="bfloat16", marks=pytest.mark.campaign),
        pytest.param(["--without=page-locking"], id="no page-locking", marks=pytest.mark.campaign),
        pytest.param(["--without=streams"], id="no streams", marks=pytest.mark.campaign),
    ],
)
async def test_a_node_trains_beside_one_on_the_cpu_and_goes_on_after_a_stop(
    nodes: Nodes, device: str, options: list[str]
) -> None:
    end = nodes.folder / "end"
    host = nodes.start("host", FAR, script=script("cpu", *options, f"--end-when={end}"))
    seeds = [(await host.up()).self_member.address]
    stopped = nodes.start("device", FAR, script=script(device, *options), seeds=seeds)
    await trains_with_others(stopped)
    stopped.signal(signal.SIGTERM)
    assert await stopped.ended() == UNFINISHED_EXIT_CODE, stopped.text()

    again = nodes.start("device", FAR, f"--output={stopped.model.parent}", script=script(device, *options), seeds=seeds)
    await trains_with_others(again)
    assert again.events("joined")[0]["optimizer_steps"] > STEPS
    end.touch()
    await assert_one_trained_model(host, again, models=[host.model, stopped.model])


@pytest.mark.campaign
@pytest.mark.parametrize("place", [[], ["--on-cpu=head"]], ids=["one device", "two devices"])
async def test_allreduce_sums_the_gradients_of_a_device_and_a_cpu(nodes: Nodes, device: str, place: list[str]) -> None:
    options = ("--algorithm=allreduce", "--world-size=2", f"--samples={2 * 32 * STEPS}")
    host = nodes.start("host", *options, script=script("cpu"))
    other = nodes.start(
        "device", *options, script=script(device, *place), seeds=[(await host.up()).self_member.address]
    )
    await assert_one_trained_model(host, other)


@pytest.mark.campaign
async def test_the_trainer_of_transformers_trains_on_the_device(nodes: Nodes, device: str) -> None:
    pytest.importorskip("transformers")
    path = nodes.folder / "train.py"
    path.write_text(TRAINER_SCRIPT)
    options = ("--epochs=6", "--emulate-step-ms=20", "--cold-start-timeout=60", "--tolerance=1e-4")
    group: list[NodeProcess] = []
    for number in range(2):
        seeds = [(await group[0].up()).self_member.address] if group else []
        command, environment = [str(path), str(SCRIPT.parent), device], {"ACCELERATE_TORCH_DEVICE": device}
        group.append(nodes.start(f"n{number}", *options, script=command, seeds=seeds, environment=environment))
    for node in group:
        assert await node.ended() == 0, node.text()
    first, second = (read_tensors(node.model)["weight"] for node in group)
    assert relative_distance(first, second) < 0.002
    assert relative_distance(np.ones_like(first), first) < 0.1

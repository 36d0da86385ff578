"""Each file that a node has stored is damaged in turn: the same command then gives the same result, or an error.

The files are found by walking the folder of a real node, so a new kind of file is tested without a change here.
"""

from __future__ import annotations

import asyncio
import shutil
import signal
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from adpsgd_node.checkpoint.models.stored_model import files_of
from adpsgd_node.daemon.control.admin import request_checkpoint
from support import keeping_trainer
from support.node_process import PATIENCE_S, NodeProcess, Nodes
from support.release_0_3 import SCRIPTS
from support.released import end_of

pytestmark = pytest.mark.timeout(1200)

Tensors = dict[str, np.ndarray]

DAMAGES: dict[str, Callable[[bytes], bytes | None]] = {
    "cut": lambda content: content[: len(content) * 9 // 10],
    "emptied": lambda _: b"",
    "removed": lambda _: None,
    "zeroed": lambda content: bytes(len(content)),
    "zeroed at its end": lambda content: content[: len(content) * 9 // 10].ljust(len(content), b"\0"),
}
"""What is left of a file's content; None: not even the file. A power cut may leave zeros where data was not written."""
IRREPLACEABLE = ("*.key", "training.json", "frozen-*.safetensors")
"""The files whose damage may end a node with an error, as nothing else holds what they did."""
INTERNAL_ERROR = 70
PRETRAINED_SCRIPT = """
import torch
from transformers import GPT2Config, GPT2LMHeadModel

import adpsgd_node

model = GPT2LMHeadModel(GPT2Config(vocab_size=16, n_positions=8, n_embd=8, n_layer=1, n_head=1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with adpsgd_node.join(model, optimizer, batch_size=2) as node:
    while not node.should_stop:
        tokens = torch.randint(16, (2, 8))
        optimizer.zero_grad()
        model(tokens, labels=tokens).loss.backward()
        optimizer.step()
"""


@dataclass(frozen=True, slots=True)
class Machine:
    """A working folder, and the command that is typed there."""

    nodes: Nodes
    options: Sequence[str]
    script: Sequence[str]

    @property
    def folder(self) -> Path:
        return self.nodes.folder / "work"

    @property
    def output(self) -> Path:
        return self.folder / "runs/default/a"

    def up(self, **variables: str) -> NodeProcess:
        self.folder.mkdir(exist_ok=True)
        words = ["-m", "adpsgd_cli", "up", "--invite", "--name=a", "--listen=127.0.0.1:0", "--http=127.0.0.1:0"]
        variables["XDG_RUNTIME_DIR"] = str(self.nodes.runtime)
        process = self.nodes.fork_daemon([*words, *self.options, *self.script], self.script, self.folder, variables)
        return NodeProcess("a", "default", self.folder, self.nodes.runtime, process)

    def model(self) -> Tensors:
        """Return the final model, as the safetensors library loads it."""
        files = files_of(self.output / "model.safetensors")
        return {name: values for file in files for name, values in load_file(file).items()}


Judge = Callable[[Path, NodeProcess], str]
"""Returns what is wrong after a node has ended with 0, given the damaged file; empty if nothing is."""


async def stop_with_two_checkpoints(node: NodeProcess) -> None:
    await request_checkpoint(node.socket, PATIENCE_S)
    step = (await node.status()).step
    await node.wait_for(lambda status: status.step > step + 1, "further steps")
    node.signal(signal.SIGTERM)
    await node.ended()
    assert len(list(node.folder.glob("runs/*/*/checkpoints/0*"))) == 2, node.text()


def copy_folder(source: Path, target: Path) -> None:
    """Replace a folder by a copy of another, with the files' times and hard links."""
    shutil.rmtree(target, ignore_errors=True)
    subprocess.run(["cp", "-a", source, target], check=True)


async def faults_after(machine: Machine, damage: str, judge: Judge, spared: Sequence[str] = ()) -> dict[str, str]:
    """Damage each stored file in turn, and type the command again. Returns what went wrong, by the file's name.

    spared: names of files to leave as they are.
    """
    sound, faults = machine.folder.with_name("sound"), {}
    copy_folder(machine.folder, sound)
    names = sorted(path.relative_to(sound) for path in (sound / "runs").rglob("*") if path.is_file())
    assert {"run.json", "manifest.json", "trainer.pt"} <= {name.name for name in names}
    for name in (name for name in names if name.name not in spared):
        copy_folder(sound, machine.folder)
        path = machine.folder / name
        if (left := DAMAGES[damage](path.read_bytes())) is None:
            path.unlink()
        else:
            path.write_bytes(left)
        node = machine.up()
        code = await node.ended()
        if code == INTERNAL_ERROR or "a bug in" in node.text():
            fault = "the node has crashed"
        elif code:
            is_explained = any(map(name.match, IRREPLACEABLE)) and name.name in node.text()
            fault = "" if is_explained else f"exit code {code}"
        else:
            fault = await asyncio.to_thread(judge, name, node)
        if fault:
            faults[str(name)] = f"{fault}\n{node.text()}"
    return faults


def differing(found: Tensors, expected: Tensors, tolerance: float = 0.0) -> str:
    """Return which tensors of the final model differ from the expected ones; empty if none does."""
    names = [name for name in expected if not np.allclose(found.get(name, np.nan), expected[name], 0, tolerance)]
    return f"the final model has other values in {names}" if names else ""


def report(faults: dict[str, str]) -> str:
    return "\n".join(f"{name}: {fault}" for name, fault in faults.items())


async def keeping_machine(nodes: Nodes, *options: str) -> tuple[Machine, Tensors]:
    """Return a machine whose node was stopped after its best evaluation, and the model of that evaluation."""
    machine = Machine(nodes, ["--steps=300", *options], [keeping_trainer.__file__])
    node = machine.up(SLOW="1")
    await node.says("evaluated, kept: True")
    await stop_with_two_checkpoints(node)
    return machine, load_file(machine.output / "best.safetensors")


@pytest.mark.parametrize(
    ("damage", "shard_size"),
    [
        pytest.param(name, size, marks=() if (name, size) == ("cut", "0") else pytest.mark.slow)
        for name in DAMAGES
        for size in ("0", "1KB")
    ],
)
async def test_a_finished_run_keeps_its_model(nodes: Nodes, damage: str, shard_size: str) -> None:
    machine, best = await keeping_machine(nodes, f"--max-shard-size={shard_size}", "--allow-finished")
    node = machine.up()
    assert await node.ended() == 0, node.text()
    assert (len(files_of(machine.output / "model.safetensors")) > 1) == (shard_size != "0")
    faults = await faults_after(machine, damage, lambda _name, _node: differing(machine.model(), best))
    assert not faults, report(faults)


@pytest.mark.slow
@pytest.mark.parametrize("damage", DAMAGES)
async def test_a_stopped_run_ends_with_its_best_model_or_says_what_is_lost(nodes: Nodes, damage: str) -> None:
    machine, best = await keeping_machine(nodes)
    frozen = {name: values for name, values in best.items() if name.startswith("0.")}

    def judge(name: Path, node: NodeProcess) -> str:
        if name.name == "best.safetensors":  # the only copy
            return differing(machine.model(), frozen) if "run's best model" in node.text() else "no warning"
        return differing(machine.model(), best)

    faults = await faults_after(machine, damage, judge)
    assert not faults, report(faults)


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["emptied", "removed", "zeroed at its end"])
async def test_a_stopped_run_never_goes_on_with_other_frozen_parameters(nodes: Nodes, damage: str) -> None:
    machine, best = await keeping_machine(nodes)
    frozen = {name: values for name, values in best.items() if name.startswith("0.")}
    # The best model would bring the frozen parameters back at the end, and an earlier checkpoint at the start.
    (machine.output / "best.safetensors").unlink()
    shutil.rmtree(machine.output / "checkpoints/000001")
    only_model = ("manifest.json", "model.safetensors")  # without these, the node has nothing to go on from
    faults = await faults_after(machine, damage, lambda _name, _node: differing(machine.model(), frozen), only_model)
    assert not faults, report(faults)


@pytest.mark.slow
@pytest.mark.parametrize("damage", DAMAGES)
async def test_an_unchanged_script_ends_as_without_damage_and_keeps_its_best_file(nodes: Nodes, damage: str) -> None:
    machine = Machine(nodes, ["--auto"], [str(SCRIPTS / "saving.py"), "results"])
    node = machine.up(SLOW_EPOCH="4")
    await node.until((machine.folder / "results/epoch-3.txt").exists, "four epochs")
    await stop_with_two_checkpoints(node)
    best, stopped = (machine.folder / "results/best.pt").read_bytes(), nodes.folder / "stopped"
    copy_folder(machine.folder, stopped)
    node = machine.up()
    assert await node.ended() == 0, node.text()
    expected = machine.model()
    copy_folder(stopped, machine.folder)

    def judge(_name: Path, _node: NodeProcess) -> str:
        if not any(path.is_file() and path.read_bytes() == best for path in machine.folder.rglob("*")):
            return "no file has the script's best model"
        return differing(machine.model(), expected, tolerance=1e-5)

    faults = await faults_after(machine, damage, judge)
    assert not faults, report(faults)


@pytest.mark.slow
async def test_a_damaged_model_without_a_sound_last_checkpoint_never_gives_way_to_an_untrained_one(
    nodes: Nodes,
) -> None:
    machine = Machine(nodes, ["--auto"], [str(SCRIPTS / "saving.py"), "results"])
    node = machine.up(SLOW_EPOCH="4")
    await node.until((machine.folder / "results/epoch-3.txt").exists, "four epochs")
    await stop_with_two_checkpoints(node)
    assert await machine.up().ended() == 0
    expected, sound = machine.model(), nodes.folder / "sound"
    copy_folder(machine.folder, sound)
    for damaged in (1, 2):
        copy_folder(sound, machine.folder)
        checkpoints = sorted(machine.output.glob("checkpoints/0*/model.safetensors"))
        for path in (machine.output / "model.safetensors", *checkpoints[-damaged:]):
            path.write_bytes(bytes(path.stat().st_size))
        node = machine.up()
        if (code := await node.ended()) == 0:
            assert not differing(machine.model(), expected, tolerance=1e-5), node.text()
        else:
            assert code != INTERNAL_ERROR, node.text()
            assert not (machine.output / "model.safetensors").exists(), node.text()


@pytest.mark.slow
async def test_the_files_for_from_pretrained_are_written_again(nodes: Nodes) -> None:
    (script := nodes.folder / "train.py").write_text(PRETRAINED_SCRIPT)
    machine = Machine(nodes, ["--steps=20"], [str(script)])
    assert await end_of(machine.up()) == 0
    expected = {name: (machine.output / name).read_bytes() for name in ("config.json", "model.safetensors")}
    (machine.output / "config.json").write_bytes(b"")
    node = machine.up()
    assert await end_of(node) == 0, node.text()
    assert {name: (machine.output / name).read_bytes() for name in expected} == expected

"""What is left of a run when its nodes end, come late, or are started again: never an untrained model, never less."""

from __future__ import annotations

import asyncio
import signal
from pathlib import Path

import numpy as np
import pytest

from adpsgd_node.checkpoint.manifest import MANIFEST_FILE, TRAINER_FILE, Manifest, decode_manifest
from adpsgd_node.checkpoint.model_file import read_metadata, read_tensors
from adpsgd_node.checkpoint.run_file import read_run
from adpsgd_node.core.membership.member import MemberState
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from adpsgd_node.errors import JoinError, ModelMissingError, RunFinishedError, SchemaMismatchError
from support.command import command
from support.node_process import TRAINER, NodeProcess, Nodes

pytestmark = pytest.mark.extended


MOVING = ("--lr=0", "--drift=0.01", "--steps-per-s=200")
"""Every step moves the parameters, which begin at zero: an untrained model is known by its values."""

EPOCH = 800
"""Samples in one epoch of the numpy trainer."""


def output(nodes: Nodes, name: str) -> Path:
    return nodes.folder / "outputs" / name


def start(
    nodes: Nodes, name: str, *options: str, seeds: list[str] | None = None, script: tuple[str, ...] = ()
) -> NodeProcess:
    """Start a node that finds its output folder again, with the same script and arguments each time."""
    flags = [f"--output={output(nodes, name)}", "--max-restarts=0", *options]
    return nodes.start(name, *flags, seeds=seeds or [], script=[str(TRAINER), *MOVING, *script])


def samples_of(folder: Path) -> int:
    return int(read_metadata(folder / "model.safetensors")["samples"])


def moved(folder: Path) -> float:
    """Return how far the written model is from the initial one."""
    return float(np.linalg.norm(read_tensors(folder / "model.safetensors")["weight"]))


async def address(node: NodeProcess) -> str:
    return str((await node.up()).self_member.address)


def newest(nodes: Nodes) -> tuple[Path, Manifest]:
    path = max((nodes.folder / "checkpoints").glob("[0-9]*"))
    return path, decode_manifest((path / MANIFEST_FILE).read_bytes())


def noted_samples(folder: Path) -> int:
    record = read_run(folder)
    return 0 if record is None else record.samples


async def test_a_script_that_is_late_gets_the_model_of_those_that_have_finished(nodes: Nodes) -> None:
    gate, met = nodes.folder / "data-is-loaded", nodes.folder / "nodes-have-met"
    first = start(nodes, "a", "--samples=2000", script=(f"--start-when={met}",))
    late = start(nodes, "b", "--samples=2000", seeds=[await address(first)], script=(f"--attach-when={gate}",))
    await first.sees("b", MemberState.ALIVE)
    met.touch()
    await first.says("waits for other nodes that still need its model")
    gate.touch()
    assert await late.ended() == 0
    assert await first.ended() == 0
    assert moved(output(nodes, "b")) > 0
    assert samples_of(output(nodes, "b")) >= 2000


@pytest.mark.slow
async def test_a_script_that_is_too_late_writes_no_model_and_says_who_has_it(nodes: Nodes) -> None:
    gate = nodes.folder / "data-is-loaded"
    met = nodes.folder / "nodes-have-met"
    first = start(nodes, "a", "--samples=2000", "--finish-timeout=1", script=(f"--start-when={met}",))
    options = ("--samples=2000", "--cold-start-timeout=1")
    late = start(nodes, "b", *options, seeds=[await address(first)], script=(f"--attach-when={gate}",))
    await first.sees("b", MemberState.ALIVE)
    met.touch()
    assert await first.ended() == 0
    gate.touch()
    assert await late.ended() == ModelMissingError.exit_code
    assert "Start a, which has the model in its output folder" in late.last_error()
    assert not (output(nodes, "b") / "model.safetensors").exists()


async def test_what_a_drained_node_had_is_not_trained_anew_by_a_newcomer(nodes: Nodes) -> None:
    gate = nodes.folder / "data-is-loaded"
    first = start(nodes, "a", "--samples=1000000")
    seed = await address(first)
    options = ("--samples=1000000", "--cold-start-timeout=1")
    late = start(nodes, "b", *options, seeds=[seed], script=(f"--attach-when={gate}",))
    await late.wait_for(lambda s: s.samples_total > 500, "news of the run")
    first.signal(signal.SIGTERM)
    assert await first.ended() == UNFINISHED_EXIT_CODE
    gate.touch()
    assert await late.ended() == ModelMissingError.exit_code
    again = start(nodes, "a", "--samples=1000000", "--cold-start-timeout=1")
    await again.says("resuming from a checkpoint")


@pytest.mark.slow
async def test_a_finished_run_is_trained_longer_but_never_again(nodes: Nodes) -> None:
    folder = output(nodes, "a")
    assert await start(nodes, "a", "--epochs=3").ended() == 0
    first, was = samples_of(folder), (folder / "model.safetensors").read_bytes()
    assert first >= 2400

    for options, code in ((["--epochs=3"], 16), (["--epochs=1"], 16), ([], 16), (["--allow-finished"], 0)):
        again = start(nodes, "a", *options)
        assert await again.ended() == code
        model = folder / "model.safetensors"
        assert f"finished: its final model is {model} (trained on {first} samples)" in again.text()
        assert "script started" not in again.text()
    edited = start(nodes, "a", "--epochs=3", script=("--momentum=0.5",))
    assert await edited.ended() == RunFinishedError.exit_code
    assert "nothing was trained" in edited.last_error()
    assert (folder / "model.safetensors").read_bytes() == was

    longer = start(nodes, "a", "--epochs=6", script=("--momentum=0.5",))
    assert await longer.ended() == 0
    assert "resuming from a checkpoint" in longer.text()
    assert samples_of(folder) >= 4800
    assert moved(folder) > 0


@pytest.mark.slow
async def test_a_finished_run_serves_on_when_it_is_to_stay(nodes: Nodes) -> None:
    assert await start(nodes, "a", "--samples=1000").ended() == 0
    staying = start(nodes, "a", "--samples=1000", "--stay")
    await staying.says("until you stop this node")
    late = start(nodes, "b", "--samples=1000", seeds=[await address(staying)])
    assert await late.ended() == 0
    assert "starting from the parameters of another node" in late.text()
    assert moved(output(nodes, "b")) == moved(output(nodes, "a"))
    staying.signal(signal.SIGTERM)
    assert await staying.ended() == 0


async def test_a_changed_model_does_not_begin_beside_the_old_checkpoints(nodes: Nodes) -> None:
    first = start(nodes, "a", "--checkpoint-interval=0.2")
    await first.wait_for(lambda s: s.checkpoint, "a checkpoint")
    first.signal(signal.SIGTERM)
    await first.ended()
    kept = sorted(path.name for path in (output(nodes, "a") / "checkpoints").glob("[0-9]*"))
    wider = start(nodes, "a", script=("--dim=65",))
    assert await wider.ended() == SchemaMismatchError.exit_code
    assert "weight has the shape [64] in the checkpoint, [65] in the script" in wider.last_error()
    assert sorted(path.name for path in (output(nodes, "a") / "checkpoints").glob("[0-9]*")) == kept


async def test_checkpoints_that_lost_the_scripts_part_alone_are_gone_on_from(nodes: Nodes) -> None:
    first = start(nodes, "a", "--checkpoint-interval=0.2")
    await first.wait_for(lambda s: s.checkpoint.endswith("3"), "checkpoints")
    first.signal(signal.SIGKILL)
    await first.ended()
    for part in (output(nodes, "a") / "checkpoints").glob("*/trainer.pt"):
        part.unlink()
    again = start(nodes, "a")
    await again.training()
    assert "the optimizer state of the checkpoint is lost" in again.text()
    assert "resuming from a checkpoint" in again.text()


@pytest.mark.slow
async def test_a_node_takes_the_target_of_its_run(nodes: Nodes) -> None:
    gate = nodes.folder / "all-have-joined"
    first = start(nodes, "a", "--samples=3000", script=(f"--start-when={gate}",))
    seeds = [await address(first)]
    without, with_another = start(nodes, "b", seeds=seeds), start(nodes, "c", "--samples=500000", seeds=seeds)
    for node in (without, with_another):
        await node.training()
    gate.touch()
    assert await asyncio.gather(first.ended(), without.ended(), with_another.ended()) == [0, 0, 0]
    assert "options ask for 500000 samples, but the target of the run is 3000 samples" in with_another.text()
    for name in "abc":
        record = read_run(output(nodes, name))
        assert record is not None
        assert record.state.finished
        assert record.state.target.samples == 3000


@pytest.mark.slow
async def test_no_script_is_blamed_for_a_target_that_the_run_had_passed_before_it_came(nodes: Nodes) -> None:
    first = start(nodes, "a", "--emulate-step-ms=100")
    await first.wait_for(lambda status: status.step >= 90, "more steps than a late stop could explain")
    second = start(nodes, "b", "--samples=8", seeds=[await address(first)])
    assert await asyncio.gather(first.ended(), second.ended()) == [0, 0]
    assert "training is finished" in first.text()
    assert "leave the training loop" not in first.text() + second.text()


@pytest.mark.slow
async def test_a_restarted_node_without_a_target_keeps_nobody_waiting(nodes: Nodes) -> None:
    gate = nodes.folder / "both-have-joined"
    first = start(nodes, "a", "--samples=16000", script=(f"--start-when={gate}",))
    seeds = [await address(first)]
    second = start(nodes, "b", "--samples=16000", seeds=seeds)
    await second.training()
    gate.touch()
    second.signal(signal.SIGKILL)
    await second.ended()
    again = start(nodes, "b", seeds=seeds)
    assert await again.ended() == 0
    assert await first.ended() == 0


@pytest.mark.slow
async def test_a_run_begun_anew_outranks_what_others_have_of_the_old_one(nodes: Nodes) -> None:
    gate = nodes.folder / "both-have-joined"
    first = start(nodes, "a", "--samples=1000", script=(f"--start-when={gate}",))
    second = start(nodes, "b", "--samples=1000", seeds=[await address(first)])
    await second.wait_for(lambda status: status.step > 0, "a step")
    gate.touch()
    assert await asyncio.gather(first.ended(), second.ended()) == [0, 0]
    reset = await command(nodes.runtime, "runs", "reset", "test", "--folder", str(output(nodes, "a")))
    assert reset.returncode == 0, reset.stderr
    gate.unlink()
    new = start(nodes, "a", "--samples=2000", script=(f"--start-when={gate}",))
    old = start(nodes, "b", "--samples=2000", seeds=[await address(new)])
    await old.wait_for(lambda status: status.step > 0, "a step")
    gate.touch()
    assert await asyncio.gather(old.ended(), new.ended()) == [0, 0]
    assert "the run was reset, and starts from scratch: moved its old files to another folder" in old.text()
    assert "starting from this script's initial parameters" in new.text()
    assert 2000 <= samples_of(output(nodes, "b")) < 2600
    assert samples_of(output(nodes, "b") / "earlier/000001") >= 1000


@pytest.mark.slow
async def test_a_run_that_is_started_again_with_a_larger_target_goes_on_from_its_end(nodes: Nodes) -> None:
    first = nodes.start("n0", "--epochs=1", f"--checkpoints={nodes.folder / 'checkpoints'}")
    assert await first.ended() == 0, first.text()
    path, manifest = newest(nodes)
    assert manifest.reason == "finish"
    assert manifest.run_samples >= EPOCH
    assert (path / TRAINER_FILE).exists(), manifest.trainer_absent

    second = nodes.start("n0", "--epochs=2", f"--checkpoints={nodes.folder / 'checkpoints'}")
    assert await second.ended() == 0, second.text()
    (joined,) = second.events("joined")
    assert joined["adopted"]
    assert joined["restored"]["samples"] == manifest.samples
    losses = [entry["loss"] for entry in second.events("step")]
    assert len(losses) <= len(first.events("step")) + 1, "it trained again what it had behind it"
    assert losses[0] < first.events("step")[0]["loss"] / 4
    assert newest(nodes)[1].run_samples >= 2 * EPOCH


@pytest.mark.slow
async def test_a_run_that_was_killed_before_its_first_checkpoint_says_how_much_is_lost(nodes: Nodes) -> None:
    options = (f"--output={output(nodes, 'a')}", "--checkpoint-interval=300")
    first = nodes.start("a", *options)
    await first.until(lambda: noted_samples(output(nodes, "a")) > 100, "a note of how far it is")
    first.signal(signal.SIGKILL)
    await first.ended()
    assert not list((output(nodes, "a") / "checkpoints").glob("[0-9]*")), "the test is of a run without a checkpoint"
    lost = noted_samples(output(nodes, "a"))
    again = nodes.start("a", *options)
    await again.says(f"starting run test from scratch: the {lost} samples that it had trained are lost")
    assert " WARNING " in next(line for line in again.text().splitlines() if "starting run test from scratch" in line)


@pytest.mark.slow
async def test_a_node_whose_run_may_be_over_says_so_and_where_the_model_is(nodes: Nodes) -> None:
    options = ("--samples=1000000", f"--output={output(nodes, 'b')}")
    first = nodes.start("a", "--samples=1000000")
    seed = (await first.up()).self_member.address
    second = nodes.start("b", *options, seeds=[seed])
    await second.sees("a", MemberState.ALIVE)
    await second.training()
    for node in (second, first):
        node.signal(signal.SIGTERM)
        await node.ended()
    again = nodes.start("b", *options, "--join-timeout=2", seeds=[seed])
    assert await again.ended() == JoinError.exit_code
    assert "this node last saw the run at " in again.last_error()
    assert " of 1000000 samples (" in again.last_error()
    assert "model.safetensors is in their output folders (a)" in again.last_error()

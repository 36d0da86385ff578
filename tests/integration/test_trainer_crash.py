"""The script dies or stands still, its daemon lives: nothing of the model is lost, and the others hardly notice."""

from __future__ import annotations

import json
import os
import signal
import statistics

import numpy as np
import pytest

from adpsgd_node.checkpoint.manifest import TRAINER_FILE
from adpsgd_node.checkpoint.model_file import read_tensors
from adpsgd_node.core.membership.member import MemberState, Phase
from support.exact_view import exact_view
from support.node_process import Nodes, relative_distance, state_of
from support.numpy_trainer import drift, tensors

CHUNK_BYTES = 4096

STEPS_PER_S = 60
STOPPED_S = 10
"""Longer than a whole probe and the least suspicion of the `local` preset together."""


async def test_a_killed_script_is_restarted_and_goes_on_from_the_live_model_buffer(nodes: Nodes) -> None:
    first, second = await nodes.start_run(
        "n0", "n1", options=["--epochs=1000", "--checkpoint-interval=0.5"], script=["--wait-to-rejoin"]
    )
    await second.training()
    status = await first.wait_for(lambda s: s.step > 100 and s.exchanges_initiated > 20 and s.checkpoint, "100 steps")
    # The script trains on while the model is copied, so the manifest's step may be later than that of this state.
    kept = json.loads(max(first.folder.glob(f"out/checkpoints/0*/{TRAINER_FILE}")).read_text())
    os.kill(status.trainer_pid, signal.SIGKILL)

    # Between two lives of the script the daemon goes on exchanging what the model buffer holds.
    without = await first.wait_for(lambda s: s.trainer_pid == 0, "the script's end")
    exchanges = without.exchanges_initiated + without.exchanges_responded
    later = await first.wait_for(lambda s: s.exchanges_initiated + s.exchanges_responded > exchanges, "exchanges")
    assert later.trainer_pid == 0
    assert later.self_member.phase is Phase.TRAINING
    assert later.step == without.step

    (first.folder / "script.jsonl.rejoin").touch()
    await first.wait_for(
        lambda s: s.trainer_restarts == 1 and s.step > without.step + 20, "the restarted script's steps"
    )
    joined = first.events("joined")
    assert [entry["resumed"] for entry in joined] == [False, True]
    assert joined[1]["restored"]["step"] >= kept["step"] > 0
    steps = first.events("step")
    before = [entry for entry in steps if entry["pid"] == joined[0]["pid"]]
    after = [entry for entry in steps if entry["pid"] == joined[1]["pid"]]
    assert after[0]["step"] in (
        before[-1]["step"] + 1,
        before[-1]["step"] + 2,
    )  # killed between a step and its log line
    assert statistics.mean(e["loss"] for e in after[:10]) < statistics.mean(e["loss"] for e in before[:10]) / 4


async def test_a_script_that_dies_while_the_models_settle_comes_back_and_finishes(nodes: Nodes) -> None:
    scripts = {"n1": ["--crash-settling"]}
    first, second = await nodes.start_together("n0", "n1", options=["--epochs=2"], scripts=scripts)
    for node in (first, second):
        assert await node.ended() == 0, node.text()
        assert "final models" not in node.text(), node.text()
    models = [read_tensors(node.model)["weight"] for node in (first, second)]
    assert relative_distance(*models) <= 1e-3
    assert [entry["resumed"] for entry in second.events("joined")] == [False, True]


@pytest.mark.slow
async def test_mass_is_conserved_over_crashes_of_scripts(nodes: Nodes) -> None:
    """The ledger from outside: what each node started from, and its own known moves; no more, no less."""
    names, dim, size = ("n0", "n1", "n2"), 5000, 0.01
    script = [f"--dim={dim}", "--lr=0", f"--drift={size}", "--steps-per-s=50"]
    options = ["--samples=6000", f"--chunk-bytes={CHUNK_BYTES}"]
    group = await nodes.start_run(*names, options=options, script=[*script, "--crash-at=40", "--crash-at=90"])
    model_buffers = []
    for node in group:
        await node.training()
        model_buffers.append(node.hold_model_buffer(tensors(dim), CHUNK_BYTES))
    for node in group:
        assert await node.ended() == 0, node.text()
        assert len(node.events("joined")) == 3, "two crashes make three lives"
        assert "this node ends while it averages" not in node.text()

    # The scripts crash between two steps, so the header counts exactly the moves that were made.
    elements = model_buffers[0].layout.elements
    expected = np.zeros(elements)
    for node, model_buffer in zip(group, model_buffers, strict=True):
        expected += np.load(node.folder / "script.jsonl.start.npy")
        for step in range(1, model_buffer.header.step + 1):
            expected += drift(node.name, step, elements, size)
    views = [exact_view(model_buffer) for model_buffer in model_buffers]
    assert sum(model_buffer.header.exchanges for model_buffer in model_buffers) > 100
    assert np.linalg.norm(sum(views) - expected) / np.linalg.norm(expected) < 1e-5
    assert not any(model_buffer.received_buffer.any() for model_buffer in model_buffers), (
        "after a rebase `received` is not all that was received"
    )
    received = [model_buffer.received.astype(np.float64) for model_buffer in model_buffers]
    assert np.linalg.norm(sum(received)) < 1e-5 * max(np.linalg.norm(part) for part in received)
    assert max(np.linalg.norm(part) for part in received) > size, "nothing was ever exchanged"


async def test_the_output_of_a_script_that_dies_is_passed_on(nodes: Nodes) -> None:
    folder = nodes.folder / "scripts"
    folder.mkdir()
    (folder / "dies.py").write_text("import os\nprint('last words')\nos.abort()\n")
    node = nodes.start("n0", "--max-restarts=0", script=[str(folder / "dies.py")])
    assert await node.ended() == 128 + signal.SIGABRT
    assert "[n0] last words" in node.text()
    assert "SIGABRT" in node.text()


@pytest.mark.slow
async def test_a_stopped_trainer_makes_nobody_a_suspect(nodes: Nodes) -> None:
    first, second, stopped = await nodes.start_run(
        "n0", "n1", "n2", options=["--epochs=1000"], script=[f"--steps-per-s={STEPS_PER_S}"]
    )
    for node in (first, second, stopped):
        await node.training()
    status = await stopped.wait_for(lambda s: s.exchanges_responded > 5, "exchanges")
    await first.sees("n2", MemberState.ALIVE)
    assert "is now alive" in first.text(), "what is to be missing below would be written"
    step = (await first.status()).step
    os.kill(status.trainer_pid, signal.SIGSTOP)
    try:
        # The others' steps are the clock: nobody waits for the one that stands still.
        later = await first.wait_for(lambda s: s.step > step + STEPS_PER_S * STOPPED_S, f"{STOPPED_S} s of steps")
        await stopped.wait_for(lambda s: s.exchanges_responded > status.exchanges_responded + 10, "further exchanges")
        assert state_of(later, "n2") is MemberState.ALIVE
        for node in (first, second, stopped):
            assert "is now suspect" not in node.text(), node.text()
            assert "is now dead" not in node.text(), node.text()
    finally:
        os.kill(status.trainer_pid, signal.SIGCONT)

"""A node of the released program and one of ours: they train one run, and open what the other has stored."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import numpy as np
import pytest

from adpsgd_node.checkpoint.manifest import MANIFEST_FILE, decode_manifest
from adpsgd_node.checkpoint.model_file import read_metadata, read_tensors
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.control.admin import request_export
from adpsgd_node.wire.commands import ExportRequest
from support.authority import key_file
from support.node_process import PATIENCE_S, NodeProcess, Nodes, trainer
from support.released import TRAINER, end_of, released_program

SCRIPT = Path(__file__).with_name("train.py")
TOLERANCE = 1e-3
"""Of a run, by default: the relative distance below which two models count as equal."""
TARGET = 8_000
FAR = 100_000_000
STEPS = 200
UNTRAINED = 0.5


def start(nodes: Nodes, program: Path | None, samples: int) -> NodeProcess:
    """Start node `a`, each time in the same folder. program: where the released one lies; None: ours."""
    return nodes.start(
        "a",
        f"--samples={samples}",
        f"--output={nodes.folder / 'a'}",
        script=[str(SCRIPT), f"--log={nodes.folder / 'a.jsonl'}", "--step-ms=0"],
        environment={"PYTHONPATH": str(program)} if program else {},
    )


@pytest.mark.parametrize(
    ("seed", "sealed"),
    [
        ("old", False),
        pytest.param("new", False, marks=pytest.mark.slow),
        pytest.param("new", True, marks=pytest.mark.extended),
    ],
)
async def test_they_train_one_run_to_its_end(nodes: Nodes, released: Path, seed: str, sealed: bool) -> None:
    """Neither loads torch: each runs the script of its own commit's tests. sealed: by version 1, with `0eda1526`."""
    if sealed:
        released = released_program("0eda1526")
    key = [f"--key-file={key_file(nodes.folder)}"] * sealed
    gate = nodes.folder / "all-have-joined"
    scripts = {"old": [str(released / TRAINER), "--log=LOG"], "new": trainer()}
    started: list[NodeProcess] = []
    for name in (seed, "old" if seed == "new" else "new"):
        node = nodes.start(
            name,
            f"--samples={TARGET}",
            *key,
            script=[*scripts[name], f"--start-when={gate}"],
            seeds=[(await node.status()).self_member.address for node in started],
            environment={"PYTHONPATH": str(released)} if name == "old" else {},
        )
        await node.up()
        started.append(node)
    for node in started:
        await node.wait_for(lambda s: [e.member.phase for e in s.members] == [Phase.TRAINING] * 2, "both being there")
    gate.touch()
    for node in started:
        status = await node.wait_for(lambda s: s.step > 50 and s.exchanges_initiated, "steps and exchanges")
        assert status.samples_target == TARGET
    assert [await node.ended() for node in started] == [0, 0], "\n".join(node.text() for node in started)

    old, new = (np.concatenate([part.ravel() for part in read_tensors(node.model).values()]) for node in started)
    assert np.linalg.norm(old - new) <= TOLERANCE * np.linalg.norm(old)
    for node in started:
        assert "Traceback" not in node.text()
        assert not sealed or "takes longer than necessary" not in node.text()
        assert node.events("step")[-1]["loss"] < node.events("step")[0]["loss"] / 4


@pytest.mark.slow
async def test_an_export_leaves_the_released_node_out_by_name(nodes: Nodes, released: Path) -> None:
    new = nodes.start("new", f"--samples={FAR}")
    seed = (await new.up()).self_member.address
    old = nodes.start(
        "old",
        f"--samples={FAR}",
        script=[str(released / TRAINER), "--log=LOG"],
        seeds=[seed],
        environment={"PYTHONPATH": str(released)},
    )
    await old.training()
    await new.wait_for(lambda s: [e.member.phase for e in s.members] == [Phase.TRAINING] * 2, "both training")
    exported = await request_export(new.socket, ExportRequest(timeout_s=PATIENCE_S))
    assert [part.name for part in exported.parts] == ["new"]
    assert exported.absences == (
        ("old", "it runs an older version of adpsgd-node: install the same version on all nodes"),
    )
    await old.wait_for(lambda s: s.step > STEPS, "further steps")


@pytest.mark.slow
@pytest.mark.timeout(600)  # it loads torch twice
@pytest.mark.parametrize("end", ["drained", pytest.param("finished", marks=pytest.mark.campaign)])
async def test_the_released_program_goes_on_from_what_ours_has_stored(nodes: Nodes, released: Path, end: str) -> None:
    ours = start(nodes, None, TARGET if end == "finished" else FAR)
    if end == "drained":
        await ours.wait_for(lambda status: status.step > STEPS, "its steps")
        ours.signal(signal.SIGTERM)
    assert await end_of(ours) == 0, ours.text()
    manifests = sorted((nodes.folder / "a").glob(f"checkpoints/*/{MANIFEST_FILE}"))
    assert manifests, "ours has kept nothing to go on from"
    stored = decode_manifest(manifests[-1].read_bytes()).samples
    assert end == "drained" or stored >= TARGET

    theirs = start(nodes, released, stored + TARGET)
    assert await end_of(theirs) == 0, theirs.text()
    entries = [json.loads(line) for line in (nodes.folder / "a.jsonl").read_text().splitlines()]
    _, again = [entry for entry in entries if entry["event"] == "joined"]
    assert again["samples"] == stored, "samples went back"
    assert again["error"] < UNTRAINED
    assert min(again["momentum"]) > 0
    assert int(read_metadata(nodes.folder / "a" / "model.safetensors")["samples"]) >= stored + TARGET

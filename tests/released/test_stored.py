"""Output folders that the releases of versions 0.1.0 and 0.2.0 have written open, and their runs go on from them.

`make_f020aa5.py` and `make_0_2.py` have made them. The first says what each is.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from adpsgd_node.checkpoint.manifest import MANIFEST_FILE, MODEL_FILE, decode_manifest
from adpsgd_node.checkpoint.model_file import read_metadata
from adpsgd_node.daemon.control.admin import request_target
from adpsgd_node.wire.commands import TargetChange
from support.node_process import PATIENCE_S, NodeProcess, Nodes
from support.released import end_of

FOLDER = Path(__file__).parent
RELEASES = {"f020aa5": FOLDER / "stored", "317493d": FOLDER / "stored/317493d", "0eda1526": FOLDER / "stored/0eda1526"}
MORE = 2000
"""Samples to train beyond what is stored."""
BATCH = 8
"""Samples in one step of the stored runs."""
UNTRAINED = 0.5
"""Least error of a model that starts over; the stored ones have learnt more."""


def take_over(nodes: Nodes, commit: str, kind: str) -> Path:
    """Copy a stored output folder; returns the copy."""
    return Path(shutil.copytree(RELEASES[commit] / kind, nodes.folder / kind))


def facts(commit: str, kind: str) -> dict[str, int]:
    return json.loads((RELEASES[commit] / "facts.json").read_text())[kind]


def go_on(nodes: Nodes, output: Path, samples: int) -> NodeProcess:
    """Start the node again that wrote there."""
    model = output.name if output.name in ("batchnorm", "adam") else "plain"
    script = [str(FOLDER / "train.py"), f"--log={output}.jsonl", f"--model={model}", "--step-ms=0"]
    return nodes.start("a", f"--output={output}", f"--samples={samples}", script=script, run="stored")


def logged(output: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in Path(f"{output}.jsonl").read_text().splitlines()]


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("commit", "kind"),
    [
        *((commit, "drained") for commit in RELEASES),
        ("f020aa5", "adam"),
        *(pytest.param("f020aa5", kind, marks=pytest.mark.campaign) for kind in ("killed", "batchnorm")),
    ],
)
async def test_a_run_goes_on_from_a_stored_checkpoint(nodes: Nodes, commit: str, kind: str) -> None:
    output = take_over(nodes, commit, kind)
    stored = max(decode_manifest(path.read_bytes()).samples for path in output.glob(f"checkpoints/*/{MANIFEST_FILE}"))
    assert stored == facts(commit, kind)["checkpoint"]
    node = go_on(nodes, output, stored + MORE)
    if commit != "f020aa5":  # the later releases have stored the run's far target, which still holds
        await node.says(f"run `adpsgd-node set --samples {stored + MORE}`")
        await node.training()
        await request_target(node.socket, TargetChange(samples=stored + MORE), PATIENCE_S)
    assert await end_of(node) == 0, node.text()
    joined, finished = logged(output)
    assert joined["samples"] == stored, "samples went back"
    assert joined["error"] < UNTRAINED
    if kind == "adam":
        assert joined["optimizer_steps"]
        assert min(joined["optimizer_steps"]) >= 0.9 * stored / BATCH  # kept an instant before the model
    else:
        assert joined["momentum"]
        assert min(joined["momentum"]) > 0
    assert finished["samples"] >= stored + MORE
    assert int(read_metadata(output / MODEL_FILE)["samples"]) == finished["samples"]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("commit", RELEASES)
async def test_a_finished_run_goes_on_from_its_model_to_a_larger_target(nodes: Nodes, commit: str) -> None:
    output = take_over(nodes, commit, "finished")
    stored = facts(commit, "finished")["model"]
    node = go_on(nodes, output, stored + MORE)
    assert await end_of(node) == 0, node.text()
    joined, finished = logged(output)
    assert joined["samples"] == stored, "samples went back"
    assert joined["error"] < UNTRAINED
    assert finished["samples"] >= stored + MORE
    assert int(read_metadata(output / MODEL_FILE)["samples"]) == finished["samples"]


@pytest.mark.parametrize("commit", RELEASES)
async def test_a_finished_run_that_is_started_again_keeps_its_model(nodes: Nodes, commit: str) -> None:
    output = take_over(nodes, commit, "finished")
    before = (output / MODEL_FILE).stat()  # not its content: training anew would give the same, to the bit
    node = go_on(nodes, output, facts(commit, "finished")["model"])
    await end_of(node)  # what the code is depends on the script, of which the released program kept nothing
    after = (output / MODEL_FILE).stat()
    assert (after.st_ino, after.st_mtime_ns) == (before.st_ino, before.st_mtime_ns), "the model was written again"
    # The later releases have stored the script's digest, which its other arguments in this test do not match.
    said = "finished: its" if commit == "f020aa5" else "has already finished the run 'stored'. The run's"
    assert f"{said} final model is {output / MODEL_FILE}" in node.text()
    assert not any(nodes.folder.glob("*.jsonl")), "the script has joined, though there was nothing to train"

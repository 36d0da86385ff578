"""A run that began under version 0.3.0 keeps its tensors' names, their order, and its order of samples.

`make_2b954a5e.py` has stored such runs, together with what that release trains when it goes on from them.
"""

from __future__ import annotations

import json
import shutil
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from adpsgd_node.checkpoint.manifest import MANIFEST_FILE, MODEL_FILE
from adpsgd_node.checkpoint.model_file import read_tensors
from support.node_process import NodeProcess, Nodes
from support.release_0_3 import KINDS, STORED, start, steps_of, stop_after
from support.released import LOAD_LIMIT_S, end_of

pytestmark = pytest.mark.timeout(400)

GAN = "gan-shuffled"
LATE_STEPS = 4
"""Steps that may have the rate of a neighboring epoch: a pass ends when the daemon has counted the epoch's samples."""
TOLERANCE = 1e-3
"""Of a run, by default: the relative distance below which two models count as equal."""


def facts(kind: str) -> dict[str, Any]:
    return json.loads((STORED / f"{kind}.json").read_text())


def schema(output: Path) -> str:
    """Return the hash of the tensors' names, shapes and order in the newest checkpoint."""
    return json.loads(max(output.glob(f"checkpoints/*/{MANIFEST_FILE}")).read_text())["schema"]


def rows_of(steps: list[dict[str, Any]]) -> list[int]:
    return [row for step in steps for row in step["rows"]]


def share_in_order(node: NodeProcess, kind: str) -> float:
    """Return the share of neighbors in a node's batches that are neighbors in the release's order, too.

    Nodes that share an epoch cut it into other batches than one node does. Another order has a share of about 0.02.
    """
    known = set(pairwise(rows_of(facts(kind)["before"] + facts(kind)["after"])))
    pairs = [pair for step in steps_of(node) for pair in pairwise(step["rows"])]
    assert pairs, node.text()
    return sum(pair in known for pair in pairs) / len(pairs)


async def train_together(nodes: Nodes, kind: str, *names: str) -> list[NodeProcess]:
    """Start nodes one after the other, and let them end the run with the same model."""
    gate, started = nodes.folder / "all-train", []
    for name in names:
        seeds = [(await node.up()).self_member.address for node in started]
        # The first node has 80 slow steps or more, which is time enough for the second one to load torch.
        words = [f"--slow-until={gate}", "--step-s=0.02"]
        started.append(node := start(nodes, name, kind, *words, seeds=seeds))
        await node.until(lambda node=node: steps_of(node) or node.process.poll() is not None, "a step", LOAD_LIMIT_S)
    gate.touch()
    assert [await end_of(node) for node in started] == [0, 0], "\n".join(node.text() for node in started)
    one, other = (read_tensors(nodes.folder / name / MODEL_FILE) for name in names)
    assert sorted(one) == sorted(other)
    weights = [name for name in one if name.endswith(("weight", "bias"))]
    first, second = (np.concatenate([model[name].ravel() for name in weights]) for model in (one, other))
    assert np.linalg.norm(first - second) <= TOLERANCE * np.linalg.norm(first)
    return started


@pytest.mark.parametrize("kind", KINDS)
async def test_a_stored_run_goes_on_with_the_batches_and_rates_of_the_release(nodes: Nodes, kind: str) -> None:
    output = Path(shutil.copytree(STORED / kind, nodes.folder / "a"))
    node = start(nodes, "a", kind)
    assert await end_of(node) == 0, node.text()
    steps, expected = steps_of(node), facts(kind)["after"]
    assert rows_of(steps) == rows_of(expected)
    rates = [(ours["rate"], theirs["rate"]) for ours, theirs in zip(steps, expected, strict=True)]
    assert sum(abs(ours - theirs) > 2e-5 for ours, theirs in rates) <= LATE_STEPS, rates
    assert steps[0]["updates"] == expected[0]["updates"], "the optimizer's state is lost"
    assert sorted(read_tensors(output / MODEL_FILE)) == facts(kind)["names"]
    assert schema(output) == schema(STORED / kind)


@pytest.mark.slow
async def test_our_checkpoint_and_our_node_pass_on_what_the_release_began_with(nodes: Nodes) -> None:
    """No file or node of the release is left when the second node joins."""
    output = Path(shutil.copytree(STORED / GAN, nodes.folder / "a"))
    await stop_after(start(nodes, "a", GAN, "--slow-after=2"), 2)
    shutil.rmtree(output / "checkpoints" / min(path.name for path in (STORED / GAN / "checkpoints").iterdir()))
    for node in await train_together(nodes, GAN, "a", "b"):
        assert share_in_order(node, GAN) > 0.9
        assert sorted(read_tensors(nodes.folder / node.name / MODEL_FILE)) == facts(GAN)["names"]
        assert schema(nodes.folder / node.name) == schema(STORED / GAN)

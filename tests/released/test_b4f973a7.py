"""A run that began under version 0.4.0 goes on from its files, without a reference batch.

`make_b4f973a7.py` has stored such a run, together with what that release trains when it goes on from it.
"""

from __future__ import annotations

import itertools
import json
import shutil
from pathlib import Path

import pytest

from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.model_file import read_metadata
from adpsgd_node.checkpoint.run_file import read_run
from adpsgd_node.core.loop.pace import LEAST_SPREAD
from adpsgd_node.daemon.config.join_token import decode_token, encode_token
from support.node_process import NodeProcess, Nodes
from support.release_0_3 import steps_of
from support.release_0_4 import STORED, start
from support.released import LOAD_LIMIT_S, end_of

pytestmark = pytest.mark.timeout(400)

LATE_STEPS = LEAST_SPREAD + 1
"""Steps by which a rate or the end may be off, as a script that is so far behind the run may train."""
RATE_PER_STEP = 0.001 / 300


@pytest.fixture
def key(tmp_path: Path) -> Path:
    """Return a copy of the stored key that only its owner can read; git does not keep that."""
    copy = Path(shutil.copy(STORED / "run.key", tmp_path))
    copy.chmod(0o600)
    return copy


def real_steps(steps: list[dict]) -> list[dict]:
    """Return the first step with each count of the optimizer. A dry or no-op step repeats that count."""
    return [next(alike) for _, alike in itertools.groupby(steps, lambda step: step["updates"])]


def test_its_join_token_is_read_and_written_alike() -> None:
    text = (STORED / "token").read_text().strip()
    assert encode_token(decode_token(text, "the stored token")) == text


async def test_a_stored_run_goes_on_with_the_batches_and_rates_of_the_release(nodes: Nodes, key: Path) -> None:
    output = Path(shutil.copytree(STORED / "stopped", nodes.folder / "a"))
    node = start(nodes, "a", key)
    assert await end_of(node) == 0, node.text()
    assert steps_of(node)[-1]["counter"] == 299
    assert not read_run(output).state.expects_reference
    # The release has logged two no-op steps first. This node takes such lines out of the script's log.
    steps, expected = real_steps(steps_of(node)), json.loads((STORED / "after.json").read_text())[2:]
    assert steps[0]["updates"] == expected[0]["updates"], "the optimizer's state is lost"
    # Without the extra samples, the run would be 74 steps further.
    for ours, theirs in zip(steps[:58], expected[:58], strict=True):
        assert ours["rows"] == theirs["rows"]
        assert ours["rate"] == pytest.approx(theirs["rate"], abs=LATE_STEPS * RATE_PER_STEP)
    ours, theirs = (int(read_metadata(folder / MODEL_FILE)["steps"]) for folder in (output, STORED / "finished"))
    assert abs(ours - theirs) <= 5 * LATE_STEPS


async def test_a_run_that_the_release_has_finished_stays_finished(nodes: Nodes, key: Path) -> None:
    output = Path(shutil.copytree(STORED / "finished", nodes.folder / "a"))
    node = start(nodes, "a", key)
    await node.ended()
    assert f"(trained on {read_metadata(output / MODEL_FILE)['samples']} samples)" in node.text()
    assert not steps_of(node)
    assert (output / MODEL_FILE).read_bytes() == (STORED / "finished" / MODEL_FILE).read_bytes()


@pytest.mark.slow
async def test_a_node_that_joins_the_stored_run_gets_no_reference_batch_either(nodes: Nodes, key: Path) -> None:
    shutil.copytree(STORED / "stopped", nodes.folder / "a")
    gate, started = nodes.folder / "both-train", list[NodeProcess]()
    for name in "ab":
        seeds = [(await node.up()).self_member.address for node in started]
        started.append(node := start(nodes, name, key, f"--slow-until={gate}", "--step-s=0.01", seeds=seeds))
        await node.until(lambda node=node: steps_of(node) or node.process.poll() is not None, "a step", LOAD_LIMIT_S)
    gate.touch()
    assert [await end_of(node) for node in started] == [0, 0], "\n".join(node.text() for node in started)
    assert not read_run(nodes.folder / "b").state.expects_reference
    assert steps_of(started[1])[-1]["counter"] == 299

"""A run of version 0.5.0 to 0.8.0 goes on from its files, with counters and moving average.

The scripts `make_COMMIT.py` have stored such runs, with what each release trains when it goes on.
"""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path
from types import ModuleType

import pytest

from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.model_file import read_metadata
from adpsgd_node.core.loop.pace import LEAST_SPREAD
from adpsgd_node.daemon.config.join_token import decode_token, encode_token
from support import release_0_5, release_0_6, release_0_7, release_0_8, release_0_9
from support.authority import key_file
from support.node_process import PATIENCE_S, POLL_EVERY_S, NodeProcess, Nodes
from support.patience import patiently
from support.release_0_3 import steps_of
from support.released import LOAD_LIMIT_S, end_of, pages

pytestmark = pytest.mark.timeout(400)

LATE_STEPS = LEAST_SPREAD + 1
"""Steps by which a counter, a rate or the end may be off, as a script that is so far behind the run may train."""
RATE_PER_STEP = 0.001 / 300


@pytest.fixture(
    params=[release_0_5, release_0_6, release_0_7, release_0_8, release_0_9],
    ids=["0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0"],
)
def release(request: pytest.FixtureRequest) -> ModuleType:
    return request.param


@pytest.fixture
def key(release: ModuleType, tmp_path: Path) -> Path:
    """Return a copy of the stored key that only its owner can read; git does not keep that."""
    copy = Path(shutil.copy(release.STORED / "run.key", tmp_path))
    copy.chmod(0o600)
    return copy


def test_its_join_token_is_read_without_its_counter(release: ModuleType) -> None:
    token = decode_token((release.STORED / "token").read_text(), "the stored token")
    waits = {"wait_for_nodes": "2"} if release is release_0_9 else {}
    assert token.settings == {"run": "stored", "membership": "local", "auto": True, **waits}
    assert decode_token(encode_token(token), "the new token").addresses == token.addresses


async def test_a_stored_run_goes_on_with_the_counters_and_the_average_of_the_release(
    nodes: Nodes, release: ModuleType, key: Path
) -> None:
    output = Path(shutil.copytree(release.STORED / "stopped", nodes.folder / "a"))
    node = release.start(nodes, "a", key)
    assert await end_of(node) == 0, node.text()
    steps, expected = steps_of(node), json.loads((release.STORED / "after.json").read_text())
    assert steps[0]["updates"] == expected[0]["updates"], "the optimizer's state is lost"
    assert steps[0]["average"] == pytest.approx(expected[0]["average"]), "the moving average is lost"
    assert steps[0]["averaged"] == expected[0]["averaged"]
    for ours, theirs in zip(steps[:60], expected[:60], strict=True):
        assert ours["rows"] == theirs["rows"]
        assert abs(ours["counter"] - theirs["counter"]) <= LATE_STEPS
        assert ours["rate"] == pytest.approx(theirs["rate"], abs=LATE_STEPS * RATE_PER_STEP)
    ours, theirs = (
        int(read_metadata(folder / MODEL_FILE)["steps"]) for folder in (output, release.STORED / "finished")
    )
    assert abs(ours - theirs) <= 5 * LATE_STEPS


async def test_a_run_that_the_release_has_finished_stays_finished(nodes: Nodes, release: ModuleType, key: Path) -> None:
    output = Path(shutil.copytree(release.STORED / "finished", nodes.folder / "a"))
    node = release.start(nodes, "a", key)
    assert await node.ended() == 16, node.text()
    assert f"(trained on {read_metadata(output / MODEL_FILE)['samples']} samples)" in node.text()
    assert not steps_of(node)
    assert (output / MODEL_FILE).read_bytes() == (release.STORED / "finished" / MODEL_FILE).read_bytes()


@pytest.mark.slow
async def test_every_page_and_key_of_the_releases_is_still_there(nodes: Nodes) -> None:
    gate, started, key = nodes.folder / "both-train", list[NodeProcess](), key_file(nodes.folder)
    for name in "ab":
        seeds = [(await node.up()).self_member.address for node in started]
        node = release_0_5.start(nodes, name, key, f"--slow-until={gate}", "--step-s=0.01", seeds=seeds)
        started.append(node)
        await node.until(lambda node=node: steps_of(node) or node.process.poll() is not None, "a step", LOAD_LIMIT_S)
    missing = {name for path in release_0_5.STORED.parent.glob("*/pages.json") for name in json.loads(path.read_text())}
    assert missing
    address = (await started[0].training()).http_address
    async with patiently(PATIENCE_S):
        while missing := missing - set(await pages(address)):  # some keys appear only after an exchange
            await asyncio.sleep(POLL_EVERY_S)  # until the next check

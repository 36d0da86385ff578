"""What a node says of a run that it knew, when nobody is there any more or nothing was kept of it."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from adpsgd_node.checkpoint.run_file import read_run
from adpsgd_node.core.membership.member import MemberState
from adpsgd_node.errors import JoinError
from support.node_process import Nodes, trainer

pytestmark = pytest.mark.extended


def output(nodes: Nodes, name: str) -> Path:
    return nodes.folder / "outputs" / name


def noted_samples(folder: Path) -> int:
    record = read_run(folder)
    return 0 if record is None else record.samples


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


async def test_a_mistake_in_a_script_ends_its_node_at_once(nodes: Nodes) -> None:
    script = nodes.folder / "mistaken.py"
    script.write_text("print('trying', flush=True)\nimport no_such_module\n")
    node = nodes.start("a", script=[str(script)])
    assert await node.ended() == 1
    assert node.text().count("[a] trying") == 1
    assert "it is not started again" in node.last_error()
    assert "No module named 'no_such_module'" in node.last_error()


async def test_a_mistake_in_the_first_step_ends_its_node_at_once(nodes: Nodes) -> None:
    script = nodes.folder / "mistaken.py"
    lines = ["import runpy, sys", "trainer = runpy.run_path(sys.argv[1])"]
    lines += ["script = trainer['Script'](trainer['parse'](sys.argv[2:]))", "script.enter()", "None.no_such_name"]
    script.write_text("\n".join(lines))
    node = nodes.start("a", script=[str(script), *trainer()])
    assert await node.ended() == 1
    assert len(node.events("joined")) == 1
    assert "has no attribute 'no_such_name'" in node.last_error()

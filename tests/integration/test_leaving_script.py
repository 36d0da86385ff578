"""A node that leaves ends its script in good order: what tidies up runs, what needs a finished model does not."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from adpsgd_node.checkpoint.manifest import MANIFEST_FILE, decode_manifest
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from support.command import command
from support.node_process import NodeProcess, Nodes

pytestmark = pytest.mark.extended

SCRIPT = """
import signal, sys, time, torch, adpsgd_node
options = dict(each[2:].replace("-", "_", each.partition("=")[0].count("-") - 2).split("=", 1) for each in sys.argv[2:])
PRELUDE
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
def step():
    time.sleep(0.01)  # computing, emulated
    optimizer.zero_grad()
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    if optimizer.state[model.bias]["step"] == 3:
        print("made step 3", flush=True)
def say(text):
    print(text, flush=True)
try:
    with adpsgd_node.join(model, optimizer, batch_size=4, **(options if sys.argv[1:2] == ["up"] else {})) as node:
LOOP
    say("uploads the model")
finally:
    say(f"tidies up after {sys.exc_info()[1]!r}")
"""
ASKS = """
        while not node.should_stop:
            step()
        say("draws the last plots")
"""
FINISHES = (
    ASKS
    + """
        node.finish()
        say("uploads the model")
"""
)
NEVER_ASKS = """
        while True:
            step()
"""
EVALUATES = """
        while not node.should_stop:
            step()
            while node.step == 3:
                time.sleep(0.01)  # a long evaluation
"""
CATCHES = """
        while not node.should_stop:
            try:
                step()
            except BaseException as error:
                say(f"goes on after {error!r}")
"""


def start(nodes: Nodes, loop: str, *options: str, prelude: str = "", alone: bool = False) -> NodeProcess:
    """Start a node with such a loop; alone: its script starts the daemon."""
    path = nodes.folder / "script.py"
    path.write_text(SCRIPT.replace("PRELUDE", prelude).replace("LOOP", loop.strip("\n")))
    given = [f"--output={nodes.folder / 'output'}", *options]
    if alone:
        return nodes.start("a", *given, script=[], program=[str(path)], trains=True)
    return nodes.start("a", *given, script=[str(path)])


def nothing_is_taken_for_finished(node: NodeProcess, output: Path) -> None:
    assert "uploads" not in node.text()
    assert not (output / "model.safetensors").exists()
    newest = max((output / "checkpoints").glob("[0-9]*"))
    manifest = decode_manifest((newest / MANIFEST_FILE).read_bytes())
    assert (manifest.reason, manifest.trainer_absent) == ("drain", ""), "all is kept to go on from"
    assert "this node has stopped cleanly" in node.text()
    assert "Traceback" not in node.text(), node.text()


@pytest.mark.parametrize(
    ("loop", "number", "code"),
    [
        (ASKS, signal.SIGTERM, UNFINISHED_EXIT_CODE),
        (ASKS, signal.SIGINT, 130),
        (FINISHES, signal.SIGTERM, UNFINISHED_EXIT_CODE),
        (NEVER_ASKS, signal.SIGTERM, UNFINISHED_EXIT_CODE),
        (EVALUATES, signal.SIGTERM, UNFINISHED_EXIT_CODE),
        (CATCHES, signal.SIGTERM, UNFINISHED_EXIT_CODE),
    ],
    ids=["asks", "asks SIGINT", "finishes", "never asks", "evaluates", "catches all"],
)
async def test_a_script_is_ended_by_its_loop_and_tidies_up(
    nodes: Nodes, loop: str, number: signal.Signals, code: int
) -> None:
    node = start(nodes, loop, "--drain-timeout=40")
    await node.says("made step 3")
    node.signal(number)
    assert await node.ended() == code, node.text()
    assert f"tidies up after SystemExit({code if number is signal.SIGINT else 0})" in node.text()
    assert ("draws the last plots" in node.text()) is (loop in (ASKS, FINISHES))
    nothing_is_taken_for_finished(node, nodes.folder / "output")


async def test_a_script_that_handles_sigterm_is_told_by_should_stop_first(nodes: Nodes) -> None:
    prelude = "signal.signal(signal.SIGTERM, lambda *_: print('heard SIGTERM', flush=True))"
    node = start(nodes, ASKS, "--drain-timeout=40", prelude=prelude)
    await node.says("made step 3")
    node.signal(signal.SIGTERM)
    assert await node.ended() == UNFINISHED_EXIT_CODE, node.text()
    assert "heard SIGTERM" not in node.text()
    nothing_is_taken_for_finished(node, nodes.folder / "output")


@pytest.mark.slow
async def test_what_takes_long_behind_the_loop_is_ended_in_time_with_the_workers_of_its_loader(nodes: Nodes) -> None:
    prelude = """
def main_loader():
    data = torch.utils.data.TensorDataset(torch.ones(100000, 8))
    return torch.utils.data.DataLoader(data, batch_size=4, num_workers=2, multiprocessing_context="fork")
"""
    endless = 'say("evaluates"); [time.sleep(0.05) for _ in main_loader()]'  # outlasts the drain timeout
    node = start(nodes, ASKS.replace('say("draws the last plots")', endless), "--drain-timeout=15", prelude=prelude)
    await node.says("made step 3")
    node.signal(signal.SIGTERM)
    assert await node.ended() == UNFINISHED_EXIT_CODE, node.text()
    assert "evaluates" in node.text()
    assert "tidies up after SystemExit(143)" in node.text()
    nothing_is_taken_for_finished(node, nodes.folder / "output")


@pytest.mark.slow
async def test_a_script_with_a_daemon_of_its_own_is_ended_alike_when_that_drains(nodes: Nodes) -> None:
    node = start(nodes, FINISHES, alone=True)
    await node.says("made step 3")
    assert (await command(nodes.runtime, "drain", f"--socket={node.socket}")).returncode == 0
    assert await node.ended() == UNFINISHED_EXIT_CODE, node.text()
    assert f"tidies up after SystemExit({UNFINISHED_EXIT_CODE})" in node.text()
    nothing_is_taken_for_finished(node, nodes.folder / "output")

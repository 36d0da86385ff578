"""A node that is told to leave keeps its optimizer's state, whatever its script does; what it cannot keep it names."""

from __future__ import annotations

import re
import signal

import pytest

from adpsgd_node.checkpoint.manifest import MANIFEST_FILE, Manifest, decode_manifest
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from support.node_process import NodeProcess, Nodes

pytestmark = pytest.mark.extended

SCRIPT = """
import signal, sys, time, torch, adpsgd_node
OWN = sys.argv[1:2] == ["up"]  # started without a daemon, with the options for one
options = dict(each[2:].replace("-", "_", each.partition("=")[0].count("-") - 2).split("=", 1) for each in sys.argv[2:])
torch.manual_seed(1)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
PRELUDE
with adpsgd_node.join(model, optimizer, batch_size=4, **(options if OWN else {})) as node:
    adam = max((int(entry["step"]) for entry in optimizer.state_dict()["state"].values()), default=0)
    print(f"begins: adam has {adam} steps, the run {node.progress.samples} samples", flush=True)
    while not node.should_stop:
        COMPUTE
        optimizer.zero_grad()
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        print("made step", node.step, flush=True)
"""
QUICK = "time.sleep(0.01)"
LONG = "time.sleep(2.5 if node.step else 0)"
TOO_LONG = "time.sleep(5)"
ENDLESS = """
        while node.step == 3:
            print("computes", flush=True)
            time.sleep(0.01)
"""
DEAF = "signal.signal(signal.SIGRTMAX - 6, lambda *_: None)  # so it cannot be told to save in the middle of a step"
SLOW_DISK = """
from adpsgd_node.trainer.checkpoint import state_file
write = state_file._Output.write
def slowly(output, data):
    for start in range(0, len(data), 1 << 14):
        write(output, data[start : start + (1 << 14)])
        time.sleep(len(data[start : start + (1 << 14)]) / 1e6)  # a disk of 1 MB/s
    return len(data)
state_file._Output.write = slowly
optimizer.state[model.bias] = dict(step=torch.tensor(0.0), exp_avg=torch.zeros(1), exp_avg_sq=torch.zeros(1))
optimizer.state[model.bias]["large"] = torch.zeros(250_000 * {seconds})
"""
TIMEOUT_S = 10


def start(nodes: Nodes, compute: str, *options: str, prelude: str = "", alone: bool = False) -> NodeProcess:
    """Start a node that finds its own folder again; alone: its script starts the daemon."""
    path = nodes.folder / "train.py"
    path.write_text(SCRIPT.replace("PRELUDE", prelude).replace("COMPUTE", compute.strip()))
    given = [f"--output={nodes.folder / 'output'}", f"--drain-timeout={TIMEOUT_S}", *options]
    if alone:
        return nodes.start("a", *given, script=[], program=[str(path)], trains=True)
    return nodes.start("a", *given, script=[str(path)])


def newest(nodes: Nodes) -> Manifest:
    path = max((nodes.folder / "output/checkpoints").glob("[0-9]*"))
    return decode_manifest((path / MANIFEST_FILE).read_bytes())


async def begins_with(node: NodeProcess) -> tuple[int, int]:
    """Return how many steps the restored optimizer has behind it, and how many samples the run."""
    await node.says("begins: ")
    found = re.search(r"adam has (\d+) steps, the run (\d+) samples", node.text())
    assert found
    return int(found[1]), int(found[2])


def warnings(node: NodeProcess) -> str:
    return "\n".join(line for line in node.text().splitlines() if " WARNING " in line)


def assert_warns_only_of_the_edit(node: NodeProcess) -> None:
    (warning,) = warnings(node).splitlines()
    assert "the experiment has changed since this node's previous start (train.py)" in warning


async def test_a_step_that_takes_long_is_ended_counted_and_kept_with_the_optimizer(nodes: Nodes) -> None:
    node = start(nodes, LONG)
    await node.says("made step 2")
    node.signal(signal.SIGTERM)
    assert await node.ended() == UNFINISHED_EXIT_CODE, node.text()
    assert newest(nodes).trainer_absent == ""
    assert not warnings(node)
    steps, samples = await begins_with(again := start(nodes, QUICK))
    assert steps >= 2
    assert samples == 4 * steps, "what is counted is in the model, and in the optimizer"
    assert_warns_only_of_the_edit(again)


@pytest.mark.parametrize(("seconds", "is_kept"), [(5, True), (60, False)])
async def test_a_large_state_may_take_the_time_that_the_model_leaves(nodes: Nodes, seconds: int, is_kept: bool) -> None:
    node = start(nodes, QUICK, prelude=SLOW_DISK.format(seconds=seconds))
    await node.says("made step 2")
    node.signal(signal.SIGTERM)
    assert await node.ended() == UNFINISHED_EXIT_CODE, node.text()
    assert newest(nodes).step >= 2
    assert (newest(nodes).trainer_absent == "") == is_kept, node.text()


@pytest.mark.slow
async def test_the_step_before_one_that_does_not_end_in_time_is_kept(nodes: Nodes) -> None:
    node = start(nodes, ENDLESS)
    await node.says("computes")
    node.signal(signal.SIGTERM)
    assert await node.ended() == UNFINISHED_EXIT_CODE, node.text()
    assert "this node has stopped cleanly" in node.text()
    assert await begins_with(start(nodes, QUICK)) == (3, 12)


@pytest.mark.slow
async def test_a_state_that_cannot_be_kept_is_named_at_the_stop_and_at_the_next_start(nodes: Nodes) -> None:
    node = start(nodes, TOO_LONG, prelude=DEAF)
    await node.says("made step 2")
    node.signal(signal.SIGTERM)
    assert await node.ended() == UNFINISHED_EXIT_CODE, node.text()
    lost = "the next start goes on with a new optimizer state (the lost state had 2 steps)"
    assert lost in warnings(node)
    assert "set --drain-timeout " in warnings(node)
    assert newest(nodes).trainer_absent.startswith("the script was stopped before it finished its step")
    again = start(nodes, QUICK)
    assert await begins_with(again) == (0, 8)
    lost = (
        "the newest optimizer state is lost: training goes on with a new optimizer state (the lost state had 2 steps)"
    )
    assert lost in warnings(again)


@pytest.mark.slow
async def test_nothing_is_lost_when_the_first_step_is_under_way(nodes: Nodes) -> None:
    node = start(nodes, "print('computes', flush=True); time.sleep(1000)")
    await node.says("computes")
    node.signal(signal.SIGTERM)
    assert await node.ended() == UNFINISHED_EXIT_CODE, node.text()
    assert not warnings(node)
    again = start(nodes, QUICK)
    assert await begins_with(again) == (0, 0)
    assert not warnings(again)


async def test_a_node_that_is_told_twice_says_what_is_in_no_checkpoint(nodes: Nodes) -> None:
    node = start(nodes, ENDLESS, "--drain-timeout=600", prelude=DEAF)
    await node.says("computes")
    node.signal(signal.SIGTERM)
    await node.says("this node is leaving the run")
    node.signal(signal.SIGTERM)
    assert await node.ended() == 128 + signal.SIGTERM, node.text()
    assert "because it was told to stop a second time; its last 3 training steps are in no checkpoint" in warnings(node)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_a_script_with_a_daemon_of_its_own_keeps_its_optimizer_when_it_is_ended(
    nodes: Nodes, number: signal.Signals
) -> None:
    node = start(nodes, ENDLESS, alone=True)
    await node.says("computes")
    node.signal(number)
    assert await node.ended() in (128 + number, -number), node.text()
    assert "this node has stopped cleanly" in node.text()
    assert await begins_with(start(nodes, QUICK, alone=True)) == (3, 12)


@pytest.mark.slow
async def test_the_daemon_of_a_script_that_was_killed_keeps_the_model(nodes: Nodes) -> None:
    node = start(nodes, ENDLESS, alone=True)
    await node.says("computes")
    node.signal(signal.SIGKILL)
    await node.says("this node has stopped cleanly")
    assert "the newest optimizer state is lost" in warnings(node)
    again = start(nodes, QUICK, alone=True)
    assert await begins_with(again) == (0, 12)

"""Nodes whose scripts have several ranks: replicas stay equal, and no failure of one rank stops another node."""

from __future__ import annotations

import json
import os
import re
import signal
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from support import ranked_trainer
from support.node_process import NodeProcess, Nodes

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]

PAGE = Path(__file__).parents[2] / "docs/guide/several-gpus.md"
JOB = """
import torch
torch.set_num_threads(1)
inputs = torch.randn(640, 8)
data, model = torch.utils.data.TensorDataset(inputs, inputs.sum(1, keepdim=True)), torch.nn.Linear(8, 1)
"""
SCRIPT = ranked_trainer.__file__
TWO_AND_ONE = {"a": 2, "b": 1}
"""Ranks of two nodes."""
SLOWLY = ["--pause=0.04"]
MOST_LOST = 10
"""Steps that a sharded model may have made after the last ones that its node has kept."""
LIMIT_S = 120.0
"""Longest wait: each rank loads torch by itself, and they share two processors."""


def start(nodes: Nodes, name: str, *script: str, ranks: int = 2, options: tuple[str, ...] = (), seed: str = "") -> Any:
    given = [*options, *([f"--ranks={ranks}"] if ranks > 1 else [])]
    return nodes.start(name, *given, script=[SCRIPT, *script], seeds=[seed] if seed else [])


async def start_together(
    nodes: Nodes, script: dict[str, list[str]], ranks: dict[str, int], *options: str
) -> list[NodeProcess]:
    """Start nodes that make their first step when all have joined. script: options of each node's script, by name."""
    gate, seed = nodes.folder / "all-have-joined", ""
    group = []
    for name, given in script.items():
        group.append(start(nodes, name, f"--gate={gate}", *given, ranks=ranks[name], options=options, seed=seed))
        seed = seed or (await group[0].up()).self_member.address
    for node in group:
        await node.until(partial(events, node, 0, "joined"), "its join", LIMIT_S)
    gate.touch()
    return group


def events(node: NodeProcess, rank: int, kind: str) -> list[dict[str, Any]]:
    path = node.folder / f"rank{rank}.jsonl"
    lines = path.read_text().splitlines() if path.exists() else []
    found = [json.loads(line) for line in lines if line.endswith("}")]
    return [entry for entry in found if entry["event"] == kind]


async def steps(node: NodeProcess, rank: int, count: int) -> None:
    """Wait until a rank has made so many steps more."""
    wanted = len(events(node, rank, "step")) + count
    await node.until(lambda: len(events(node, rank, "step")) >= wanted, f"{count} steps", LIMIT_S)


async def end(node: NodeProcess) -> dict[str, Any]:
    """Wait for the end of a node; return what its rank 0 has at the end."""
    await node.until(lambda: node.process.poll() is not None, "its end", LIMIT_S)
    assert node.process.returncode == 0, node.text()
    (finished,) = events(node, 0, "finished")
    return finished


def check_equal(node: NodeProcess) -> None:
    """Check that both ranks have seen and had the same, bit by bit, at each step since their script has started."""
    one, other = (last_start(node, rank) for rank in range(2))
    assert one == other
    assert len(one) > 1, node.text()


def last_start(node: NodeProcess, rank: int) -> list[dict[str, Any]]:
    """Return what a rank has logged since it last called `join`."""
    lines = (node.folder / f"rank{rank}.jsonl").read_text().splitlines()
    entries = [{key: value for key, value in json.loads(line).items() if key != "pid"} for line in lines]
    begins = [at for at, entry in enumerate(entries) if entry["event"] == "joined"]
    return entries[begins[-1] :]


def distance(one: Path, other: Path) -> float:
    first, second = (torch.cat([value.double().ravel() for value in load_file(path).values()]) for path in (one, other))
    return float((first - second).norm() / first.norm())


async def test_replicated_ranks_sharded_ranks_and_a_single_one_train_one_model(nodes: Nodes) -> None:
    ranks = {"a": 2, "b": 2, "c": 1}
    options = ("--epochs=6", "--tolerance=1e-6", "--exchanges-per-step=1")
    # All nodes have batches of one size. Else one could be left with half a batch, and would fill it up uncounted.
    script = {name: [f"--batch={2 * ranked_trainer.BATCH // count}"] for name, count in ranks.items()}
    script["b"].append("--fsdp")
    group = await start_together(nodes, script, ranks, *options)
    results = [await end(node) for node in group]
    for node in group[:2]:
        check_equal(node)
        assert distance(group[2].model, node.model) < 1e-5
        assert "[rank 1] rank 1 has joined" in node.text()
        assert "changes frozen parameters" not in node.text(), "DDP has only written the same values again"
    # A node that is an epoch behind makes a no-op step, which it logs under the number of the step before.
    logs = (events(node, rank, "step") for node in group for rank in range(ranks[node.name]))
    trained = sum(sum({one["step"]: one["rows"] for one in reversed(log) if one["step"]}.values()) for log in logs)
    assert {result["samples"] for result in results} == {trained}, "each step counts once"
    assert {result["members"] for result in results} == {3}


@pytest.mark.parametrize("kind", [[], pytest.param(["--fsdp"], marks=pytest.mark.campaign)])
async def test_ranks_with_nan_copy_the_model_of_another_node_and_finish(nodes: Nodes, kind: list[str]) -> None:
    script = {"a": [*SLOWLY, "--nan-at=10", *kind], "b": [*SLOWLY, f"--batch={2 * ranked_trainer.BATCH}"]}
    first, other = await start_together(nodes, script, TWO_AND_ONE, "--epochs=1000", "--exchanges-per-step=1")
    await first.until(lambda: "finite again" in first.text(), "its recovery", LIMIT_S)
    await other.end_run_soon()
    assert [(await end(node))["members"] for node in (first, other)] == [2, 2]
    check_equal(first)
    assert len(events(first, 0, "joined")) == 1
    assert first.text().count("finite again") == 1
    assert distance(other.model, first.model) < 0.01


@pytest.mark.slow
async def test_ranks_that_nothing_holds_back_still_do_the_same(nodes: Nodes) -> None:
    script = {"a": ["--free", "--pause=0.01"], "b": ["--pause=0.005"]}
    first, second = await start_together(nodes, script, TWO_AND_ONE, "--epochs=4", "--exchanges-per-step=1")
    for node in (first, second):
        await end(node)
    check_equal(first)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("victim", "kind"),
    [
        (1, []),
        pytest.param(0, [], marks=pytest.mark.campaign),
        pytest.param(1, ["--fsdp"], marks=pytest.mark.campaign),
    ],
)
async def test_a_node_whose_rank_is_killed_starts_all_again_and_the_others_go_on(
    nodes: Nodes, victim: int, kind: list[str]
) -> None:
    script = {"a": [*SLOWLY, *kind], "b": SLOWLY}
    first, other = await start_together(nodes, script, TWO_AND_ONE, "--epochs=1000")
    await steps(first, 1, 50)
    await steps(other, 0, 50)
    made = events(first, 0, "step")[-1]["step"]
    (first.folder / "hold").touch()
    os.kill(events(first, victim, "joined")[0]["pid"], signal.SIGKILL)
    await steps(other, 0, 51)  # the other node goes on, while the new ranks cannot join
    (first.folder / "hold").unlink()
    await first.until(lambda: all(len(events(first, rank, "joined")) == 2 for rank in (0, 1)), "a new start", LIMIT_S)
    assert events(first, 0, "joined")[1]["step"] > made - 50, "the node has kept the model"
    assert "too little memory" in first.text()
    await steps(first, 1, 50)
    await other.end_run_soon()
    results = [await end(node) for node in (first, other)]
    assert results[0]["samples"] == results[1]["samples"]
    check_equal(first)


@pytest.mark.slow
async def test_a_killed_rank_is_named_as_the_cause_when_torchrun_finds_both_ranks_ended(nodes: Nodes) -> None:
    node = start(nodes, "a", "--pause=0.005", options=("--epochs=1000",))
    await steps(node, 1, 5)
    pids = [events(node, rank, "joined")[0]["pid"] for rank in range(2)]
    torchrun = int(re.findall(r"script started\. pid=(\d+)", node.text())[0])
    os.kill(torchrun, signal.SIGSTOP)  # as on a machine that is short of memory
    os.kill(pids[1], signal.SIGKILL)
    await node.until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in pids), "the end of both ranks")
    os.kill(torchrun, signal.SIGCONT)
    await node.says("it is started again")
    assert "local_rank: 0 (pid" in node.text(), "torchrun names the other rank"
    assert "too little memory" in node.text()


@pytest.mark.slow
async def test_ranks_whose_daemon_is_killed_end_by_themselves(nodes: Nodes) -> None:
    node = start(nodes, "a", "--pause=0.005", options=("--epochs=1000",))
    await steps(node, 1, 20)
    pids = [events(node, rank, "joined")[0]["pid"] for rank in range(2)]
    node.signal(signal.SIGKILL)
    await node.until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in pids), "the end of both ranks")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "then"),
    [
        (["--fsdp"], ["--fsdp"]),
        pytest.param(["--fsdp"], [], marks=pytest.mark.campaign),
        pytest.param([], ["--fsdp"], marks=pytest.mark.campaign),
    ],
)
async def test_ranks_of_a_sharded_model_leave_at_one_step_and_go_on_sharded_or_whole(
    nodes: Nodes, first: list[str], then: list[str]
) -> None:
    options = ("--epochs=1000", f"--output={nodes.folder / 'output'}")
    node = start(nodes, "a", "--pause=0.005", *first, options=options)
    await steps(node, 1, 50)
    node.signal(signal.SIGTERM)
    await node.until(lambda: node.process.poll() is not None, "its end", LIMIT_S)
    assert node.process.returncode == UNFINISHED_EXIT_CODE, node.text()
    assert "Traceback" not in node.text()
    check_equal(node)
    made = events(node, 0, "step")[-1]
    again = start(nodes, "a", "--pause=0.005", *then, options=options)
    await steps(again, 1, 1)
    assert events(again, 1, "step")[0]["samples"] > made["samples"] - MOST_LOST * 2 * ranked_trainer.BATCH
    adam = [events(again, rank, "joined")[0]["adam"] for rank in range(2)]
    assert adam[0] == adam[1] > made["step"] - MOST_LOST
    assert "not restored" not in again.text()


@pytest.mark.slow
@pytest.mark.parametrize("kind", [[], pytest.param(["--free"], marks=pytest.mark.campaign)])
async def test_all_ranks_leave_at_one_step_and_go_on_with_the_optimizer(nodes: Nodes, kind: list[str]) -> None:
    output = f"--output={nodes.folder / 'output'}"
    node = start(nodes, "a", "--pause=0.005", *kind, options=("--epochs=1000", output))
    await steps(node, 1, 50)
    node.signal(signal.SIGTERM)
    await node.until(lambda: node.process.poll() is not None, "its end", LIMIT_S)
    assert node.process.returncode == UNFINISHED_EXIT_CODE, node.text()
    assert "this node has stopped cleanly" in node.text()
    assert "Traceback" not in node.text()
    check_equal(node)
    again = start(nodes, "a", options=("--epochs=1000", output))
    await steps(again, 1, 1)
    for rank in range(2):
        assert events(again, rank, "joined")[0]["adam"] == events(node, rank, "step")[-1]["step"]
    assert last_start(again, 0)[:2] == last_start(again, 1)[:2]


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [2, 1])
async def test_the_script_of_the_page_trains_on_two_ranks_and_on_one(nodes: Nodes, ranks: int) -> None:
    code, *_ = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    (nodes.folder / "train.py").write_text(code)
    (nodes.folder / "my_job.py").write_text(JOB)
    node = nodes.start("a", "--epochs=3", f"--ranks={ranks}", script=[str(nodes.folder / "train.py")])
    await node.until(lambda: node.process.poll() is not None, "its end", LIMIT_S)
    assert node.process.returncode == 0, node.text()
    assert node.model.exists()


@pytest.mark.slow
async def test_a_torchrun_command_line_works_behind_the_nodes_own(nodes: Nodes) -> None:
    command = ["torchrun", "--standalone", "--nproc-per-node=2", SCRIPT, "--workers=2"]
    node = nodes.start("a", "--epochs=1", script=["--", *command])
    await end(node)
    check_equal(node)

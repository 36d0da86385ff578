"""A node trains on whatever disk it is given: without locks or syncs, when it answers no more, and when it is full."""

from __future__ import annotations

import errno
import resource
import signal
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from adpsgd_node.checkpoint.model_file import read_tensors
from support.node_process import NodeProcess, Nodes, trainer
from support.odd_disk import PROGRAM, OddDisk

SCRIPT = """
import os, sys, time, torch, adpsgd_node
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
with adpsgd_node.join(model, optimizer, batch_size=4) as node:
    while not os.path.exists(sys.argv[1]):
        optimizer.zero_grad()
        model(torch.ones(4, 3)).square().mean().backward()
        optimizer.step()
        time.sleep(0.02)  # a step of a real model
"""


HURRIED = """
from adpsgd_cli.__main__ import main
from adpsgd_node.daemon.checkpoint import checkpointing, final_model_writer
from adpsgd_node.daemon.runtime import task
from adpsgd_node.daemon.hosting import last_files
checkpointing.FINISH_TIMEOUT_S = final_model_writer.WRITE_S = task.GIVE_UP_S = 0.5
last_files.SAVE_S = 1.0
main()
"""
"""A node that has less patience with a disk than its users have."""

FULL_BYTES = 100_000
"""A process may write no file beyond this, which is what a full disk is to it; the model has more, its log has less."""

LARGE = """
import os, sys, torch, adpsgd_node
torch.manual_seed(1)
model = torch.nn.Sequential(torch.nn.Linear(300, 300), torch.nn.BatchNorm1d(300), torch.nn.Linear(300, 1))
model[0].bias.requires_grad_(False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with adpsgd_node.join(model, optimizer, batch_size=4) as node:
    while not os.path.exists(sys.argv[1]):
        optimizer.zero_grad()
        (model(torch.randn(4, 300)) - 1).square().mean().backward()
        optimizer.step()
        node.log(loss=1.0)
        if node.step == 3 and sys.argv[2] == "best":
            node.keep_best(1.0)
print("batches", int(model[1].num_batches_tracked), "bias", float(model[0].bias[7]), flush=True)
"""


@pytest.fixture
def disk(tmp_path: Path) -> OddDisk:
    return OddDisk(tmp_path)


async def fill_disk_and_end(nodes: Nodes, chosen: str = "agreed") -> NodeProcess:
    """Start a node whose script ends when the disk is full; returns it once it says that it holds the model."""
    path, gate = nodes.folder / "script.py", nodes.folder / "end"
    path.write_text(LARGE)
    node = nodes.start("n0", "--max-restarts=0", script=[str(path), str(gate), chosen])
    status = await node.wait_for(lambda s: s.step > 3 and s.trainer_pid, "steps")
    for pid in (node.pid, status.trainer_pid):
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (FULL_BYTES, resource.RLIM_INFINITY))
    gate.touch()
    status = await node.wait_for(lambda s: "only in this node's memory" in s.problem, "a model that is held")
    assert str(node.model) in status.problem
    assert "File too large" in status.problem
    return node


def half_written(folder: Path) -> list[Path]:
    return list(folder.rglob(".*.tmp"))


def printed(node: NodeProcess) -> tuple[int, float]:
    (line,) = [line.split() for line in node.text().splitlines() if " batches " in line]
    return int(line[-3]), float(line[-1])


@pytest.mark.slow
async def test_a_disk_without_locks_and_syncs_keeps_a_run_and_lets_one_node_in(nodes: Nodes, disk: OddDisk) -> None:
    environment = disk.environment(flock=errno.ENOSYS, fsync=errno.EINVAL)
    options = [f"--output={disk.folder / 'out'}", "--checkpoint-interval=0.2"]
    first = nodes.start("n0", *options, environment=environment, program=PROGRAM)
    await first.wait_for(lambda s: s.checkpoint, "a checkpoint")
    assert first.text().count(" WARNING ") == first.text().count("does not support fsync") == 1, first.text()
    second = nodes.start("n1", *options, environment=environment, program=PROGRAM)
    assert await second.ended() != 0
    assert "another node already writes its checkpoints to" in second.last_error()
    first.signal(signal.SIGKILL)
    await first.ended()
    again = nodes.start("n0", *options, script=trainer("--max-steps=20"), environment=environment, program=PROGRAM)
    assert await again.ended() == 0, again.text()
    assert "resuming from a checkpoint" in again.text()
    assert (disk.folder / "out/model.safetensors").exists()


@pytest.mark.slow
async def test_a_node_on_a_disk_that_hangs_leaves_within_its_time_and_says_what_is_not_kept(
    nodes: Nodes, disk: OddDisk
) -> None:
    options = [f"--output={disk.folder / 'out'}", "--checkpoint-interval=0.2", "--drain-timeout=4"]
    (nodes.folder / "script.py").write_text(SCRIPT)
    script = [str(nodes.folder / "script.py"), str(nodes.folder / "end")]
    node = nodes.start("n0", *options, script=script, environment=disk.environment(), program=PROGRAM)
    status = await node.wait_for(lambda s: s.checkpoint, "a checkpoint")
    disk.hang()
    await node.wait_for(lambda s: s.step > status.step + 5, "steps on a disk that hangs")
    node.signal(signal.SIGTERM)
    await node.until(lambda: node.process.poll() is not None, "its end", limit_s=20.0)
    assert "so this node ends before all its files are written" in node.text()


@pytest.mark.slow
async def test_the_model_of_a_script_that_never_comes_back_from_its_disk_goes_to_another_place(
    nodes: Nodes, disk: OddDisk
) -> None:
    (nodes.folder / "script.py").write_text(SCRIPT)
    end, elsewhere = nodes.folder / "end", nodes.folder / "tmp"
    elsewhere.mkdir()
    node = nodes.start(
        "n0",
        f"--output={disk.folder / 'out'}",
        "--checkpoint-interval=0",
        script=[str(nodes.folder / "script.py"), str(end)],
        environment={**disk.environment(), "TMPDIR": str(elsewhere)},
        program=("-c", HURRIED),
    )
    await node.wait_for(lambda s: s.step > 3, "steps")
    disk.hang()
    end.touch()
    assert await node.ended() == 13, node.text()
    assert "does not answer" in node.last_error()
    (model,) = elsewhere.glob("*/*.safetensors")
    assert str(model) in node.text()
    assert read_tensors(model)["weight"].shape == (1, 3)


@pytest.mark.slow
@pytest.mark.parametrize("chosen", ["agreed", "best"])
async def test_a_model_that_finds_the_disk_full_is_written_once_there_is_room(nodes: Nodes, chosen: str) -> None:
    node = await fill_disk_and_end(nodes, chosen)
    await node.says("script exited with status 0")
    assert not node.model.exists()
    resource.prlimit(node.pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    assert await node.ended() == 0, node.text()
    stored = load_file(node.model)
    batches, bias = printed(node)
    assert stored["1.num_batches_tracked"] == batches, "the whole model, what only the script knew included"
    assert np.float32(bias) == stored["0.bias"][7]
    assert stored["0.weight"].shape == (300, 300)


@pytest.mark.slow
async def test_a_node_that_has_to_go_with_the_model_says_that_it_is_lost(nodes: Nodes) -> None:
    node = await fill_disk_and_end(nodes)
    node.signal(signal.SIGTERM)
    assert await node.ended() == 13, node.text()
    assert "this node ends without having saved the run's model" in node.last_error()
    assert half_written(node.folder) == []

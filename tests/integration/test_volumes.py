"""Real nodes continue the run that their volume holds, whatever their hosts are called."""

from __future__ import annotations

import itertools
import re
import signal
import sys
from pathlib import Path

import pytest

from adpsgd_node.checkpoint.folders.run_folder import read_folder
from support.node_process import NodeProcess, Nodes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

AS_HOST = """
import socket
socket.gethostname = lambda: {host!r}
from adpsgd_node.checkpoint.folders import lease
lease.EXPIRES_S = lease.WATCH_S
from adpsgd_cli.main import main
main()
"""
EPOCHS, HELD_EPOCH = 6, 3
SCRIPT = f"""
import os, time, torch
from torch.utils.data import DataLoader

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = DataLoader(torch.randn(800, 4), batch_size=4, shuffle=True)
best = float("inf")
for epoch in range({EPOCHS}):
    for index, batch in enumerate(loader):
        before = model.weight.detach().clone()
        optimizer.zero_grad()
        (model(batch) - batch.sum(1, keepdim=True) - torch.randn(len(batch), 1)).square().mean().backward()
        optimizer.step()
        if index and not torch.equal(before, model.weight):  # the first step loads the run's model
            print("trained epoch", epoch, flush=True)
            time.sleep(2 if epoch >= {HELD_EPOCH} and os.path.exists(os.environ["HOLD"]) else 0.005)
    score = abs(epoch - 1)
    if score < best:
        best = score
        torch.save(model.state_dict(), "best.pt")
"""


class Cluster:
    """Starts the same command on hosts with any name, in any volume."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._numbers = itertools.count()
        self.hold = nodes.folder / "hold"
        """While this file exists, the run hardly gets beyond `HELD_EPOCH`."""
        self.hold.touch()

    def volume(self, name: str) -> Path:
        return self._nodes.folder / name

    def start(self, host: str, volume: str, *options: str) -> NodeProcess:
        self.volume(volume).mkdir(exist_ok=True)
        if not (script := self.volume(volume) / "train.py").exists():
            script.write_text(SCRIPT)
        (folder := self._nodes.folder / f"{host}-{next(self._numbers)}").mkdir()
        (runtime := self._nodes.runtime / host).mkdir(exist_ok=True)
        words = ["env", "-C", str(self.volume(volume)), sys.executable, "-c", AS_HOST.format(host=host), "up", "--auto"]
        words += ["--listen=127.0.0.1:0", "--http=127.0.0.1:0", "--membership=local", "--checkpoint-interval=1"]
        variables = {"XDG_RUNTIME_DIR": str(runtime), "HOLD": str(self.hold)}
        process = self._nodes.spawn([*words, *options, "train.py"], folder, variables)
        return NodeProcess(host, "default", folder, runtime, process)


@pytest.fixture
def cluster(nodes: Nodes) -> Cluster:
    return Cluster(nodes)


async def reach_held_epoch(node: NodeProcess, output: Path) -> None:
    def has_checkpoint() -> bool:
        folder = read_folder(output, lambda _: None)
        return folder is not None and folder.samples >= 800 * HELD_EPOCH

    await node.until(lambda: f"trained epoch {HELD_EPOCH}" in node.text() and has_checkpoint(), "a checkpoint", 180)


def trained_epochs(node: NodeProcess) -> set[int]:
    return set(map(int, re.findall(r"trained epoch (\d+)", node.text())))


def folders_in(volume: Path) -> list[str]:
    return sorted(path.name for path in volume.glob("runs/default/*/"))


async def test_a_renamed_container_gets_its_folder_while_a_peer_trains(cluster: Cluster) -> None:
    first, volume = cluster.start("first", "own"), cluster.volume("own")
    await reach_held_epoch(first, volume / "runs/default/first")
    peer = cluster.start("peer", "other", f"--seeds={(await first.up()).self_member.address}")
    await peer.until(lambda: trained_epochs(peer), "its training", 180)
    best = (volume / "best.pt").read_bytes()
    first.signal(signal.SIGKILL)
    await first.ended()

    renamed = cluster.start("renamed", "own", f"--seeds={(await peer.up()).self_member.address}")
    await renamed.until(lambda: trained_epochs(renamed), "its training", 180)
    cluster.hold.unlink()
    assert [await node.ended() for node in (renamed, peer)] == [0, 0], renamed.text()
    assert folders_in(volume) == ["first"]
    assert (volume / "best.pt").read_bytes() == best


async def test_a_suspended_node_whose_folder_was_taken_goes_on_in_a_new_one(cluster: Cluster) -> None:
    sleeper, volume = cluster.start("sleeper", "shared"), cluster.volume("shared")
    await reach_held_epoch(sleeper, volume / "runs/default/sleeper")
    sleeper.signal(signal.SIGSTOP)
    taker = cluster.start("taker", "shared")
    await taker.until(lambda: trained_epochs(taker), "its training", 180)
    sleeper.signal(signal.SIGCONT)
    await sleeper.says("has started again as sleeper-2")
    cluster.hold.unlink()
    assert await taker.ended() == 0, taker.text()
    await sleeper.until(lambda: sleeper.process.poll() is not None, "its end", 180)
    assert sleeper.process.returncode == 0, sleeper.text()
    assert folders_in(volume) == ["sleeper", "sleeper-2"]
    assert (volume / "runs/default/sleeper-2/model.safetensors").exists()
    assert "trained epoch 0" not in taker.text() + sleeper.text().partition("has started again")[2]


async def test_a_node_with_a_new_name_continues_the_run_beside_it_in_its_own_folder(cluster: Cluster) -> None:
    first, volume = cluster.start("host", "shared", "--name=a"), cluster.volume("shared")
    await reach_held_epoch(first, volume / "runs/default/a")
    first.signal(signal.SIGTERM)
    await first.ended()
    cluster.hold.unlink()
    second = cluster.start("host", "shared", "--name=b")
    assert await second.ended() == 0, second.text()
    assert trained_epochs(second) == set(range(HELD_EPOCH, EPOCHS))

    late = cluster.start("host", "shared", "--name=c")
    assert await late.ended() == 0, late.text()
    assert not trained_epochs(late)
    assert sorted(path.parent.name for path in volume.glob("runs/default/*/model.safetensors")) == ["b", "c"]

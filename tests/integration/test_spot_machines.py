"""The command of "Spot machines" continues a run after all its machines were replaced.

The hosts are emulated: each is a network namespace with a host name of its own, and all share one folder.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from chaos.hosts import NamespaceHosts, namespaces_missing
from chaos.mark import Mark
from support.node_process import POLL_EVERY_S, Nodes
from support.patience import Patience
from support.typed_page import PageCodeBlocks

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PAGE = Path(__file__).parents[2] / "docs/deployment/spot-machines.md"
EPOCHS, HELD_EPOCH = 8, 4
SCRIPT = f"""
import os, socket, time, torch
from torch.utils.data import DataLoader

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = DataLoader(torch.randn(400, 4), batch_size=4, shuffle=True)
for epoch in range({EPOCHS}):
    for batch in loader:
        before = model.weight.detach().clone()
        optimizer.zero_grad()
        (model(batch) - batch.sum(1, keepdim=True) - torch.randn(len(batch), 1)).square().mean().backward()
        optimizer.step()
        if not torch.equal(before, model.weight):
            print("trained epoch", epoch, flush=True)
        time.sleep(1 if epoch >= {HELD_EPOCH} and os.path.exists("hold") else 0.02)
"""


@pytest.fixture
def hosts() -> Iterator[NamespaceHosts]:
    if why := namespaces_missing() or ("" if shutil.which("unshare") else "no unshare"):
        pytest.skip(why)
    made = NamespaceHosts(4, Mark())
    yield made
    made.close()


class Job:
    """One launch of the page's command on some hosts."""

    def __init__(self, nodes: Nodes, hosts: NamespaceHosts, volume: Path, numbers: tuple[int, ...]) -> None:
        self._nodes, self._hosts, self._numbers = nodes, hosts, numbers
        command = PageCodeBlocks(PAGE.read_text()).take("$NODE_IPS")
        addresses = "\n".join(hosts.address(number).rpartition(":")[0] for number in numbers)
        self.logs, self.processes = [], []
        for number in numbers:
            (folder := nodes.folder / f"host-{number}").mkdir()
            line = f"hostname host-{number}; cd {volume}; exec {command}"
            words = hosts.command(number, ["unshare", "--uts", "sh", "-ec", line])
            self.processes.append(nodes.spawn(words, folder, self._variables(number) | {"NODE_IPS": addresses}))
            self.logs.append(folder / "node.log")

    def _variables(self, number: int) -> dict[str, str]:
        (runtime := self._nodes.runtime / str(number)).mkdir(exist_ok=True)
        return {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "XDG_RUNTIME_DIR": str(runtime)}

    def text(self) -> str:
        return "\n".join(log.read_text() for log in self.logs)

    def until(self, holds: Callable[[], object]) -> None:
        patience = Patience(240)
        while not holds():
            assert not patience.is_over(), self.text()[-5000:]
            time.sleep(POLL_EVERY_S)  # until the next check

    def write_checkpoints(self) -> None:
        for number in self._numbers:
            command = self._hosts.command(number, ["adpsgd-node", "checkpoint"])
            subprocess.run(command, env=os.environ | self._variables(number), check=True, capture_output=True)

    def exit_codes(self) -> list[int]:
        self.until(lambda: all(process.poll() is not None for process in self.processes))
        return [process.returncode for process in self.processes]


@pytest.mark.parametrize("ending", [signal.SIGKILL, signal.SIGTERM], ids=["killed", "stopped"])
def test_new_machines_train_only_the_rest(nodes: Nodes, hosts: NamespaceHosts, ending: signal.Signals) -> None:
    (volume := nodes.folder / "volume").mkdir()
    (volume / "train.py").write_text(SCRIPT)
    (volume / "hold").touch()
    subprocess.run([sys.executable, "-m", "adpsgd_cli", "key", "new", "run.key"], cwd=volume, check=True)

    first = Job(nodes, hosts, volume, (0, 1))
    first.until(lambda: all(f"trained epoch {HELD_EPOCH}" in log.read_text() for log in first.logs))
    if ending is signal.SIGKILL:
        first.write_checkpoints()
    for process in first.processes:
        process.send_signal(ending)
    assert first.exit_codes() == [-signal.SIGKILL if ending is signal.SIGKILL else 75] * 2, first.text()

    (volume / "hold").unlink()
    second = Job(nodes, hosts, volume, (2, 3))
    assert second.exit_codes() == [0, 0], second.text()
    trained = {epoch for epoch in range(EPOCHS) if f"trained epoch {epoch}" in second.text()}
    assert trained == set(range(HELD_EPOCH, EPOCHS))
    models = sorted(volume.glob("runs/default/*/model.safetensors"))
    assert len(models) == 2
    assert {"host-0", "host-1"} & {model.parent.name for model in models}

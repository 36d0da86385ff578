"""`up --invite` and the command that it prints make one run, on the networks that users have.

The networks are emulated: hosts and routers are network namespaces, with NAT by iptables and a tunnel by socat.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from adpsgd_node.checkpoint.model_file import read_metadata
from chaos.hosts import NamespaceHosts, ip, namespaces_missing
from chaos.mark import Mark
from support.forked_script import MARK
from support.node_process import POLL_EVERY_S, Nodes
from support.patience import Patience, on_clock
from support.typed_page import regression_script

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

DATASET, EPOCHS = 10_000, 100
"""The run would last half an hour, so it ends only when the test shortens it. The script's further epochs are dry."""
LIMIT_S = 240.0
FIRST, SECOND, ROUTER_OF_FIRST, ROUTER_OF_SECOND = range(4)
MAPPED_PORT = 41234


@pytest.fixture
def hosts() -> Iterator[NamespaceHosts]:
    if why := namespaces_missing() or next((f"no {one}" for one in ("iptables", "socat") if not shutil.which(one)), ""):
        pytest.skip(why)
    made = NamespaceHosts(4, Mark())
    yield made
    made.close()


def public(hosts: NamespaceHosts, number: int) -> str:
    return hosts.address(number).rpartition(":")[0]


def put_behind(hosts: NamespaceHosts, host: int, router: int, mapped_port: int = 0) -> None:
    """Connect a host to its router alone, which masquerades it, and may map a port to its port 7400."""
    inner, outer = hosts.names[host], hosts.names[router]
    ip("-n", inner, "link", "delete", "eth0")
    ip("link", "add", "lan", "netns", inner, "type", "veth", "peer", "name", "lan", "netns", outer)
    for name, address in ((inner, "192.168.1.2/24"), (outer, "192.168.1.1/24")):  # the same in each home
        ip("-n", name, "address", "add", address, "dev", "lan")
        ip("-n", name, "link", "set", "lan", "up")
    ip("-n", inner, "route", "add", "default", "via", "192.168.1.1")
    commands = [
        "echo 1 > /proc/sys/net/ipv4/ip_forward",
        "iptables -w -t nat -A POSTROUTING -o eth0 -j MASQUERADE",
        "iptables -w -A INPUT -i eth0 -j DROP",
    ]
    if mapped_port:
        commands.append(
            f"iptables -w -t nat -A PREROUTING -i eth0 -p tcp --dport {mapped_port} -j DNAT --to 192.168.1.2:7400"
        )
    subprocess.run(hosts.command(router, ["sh", "-ec", "; ".join(commands)]), check=True)


@dataclass
class Machine:
    """A host with the regression example in an empty folder. All have one host name, as if cloned from an image."""

    hosts: NamespaceHosts
    number: int
    nodes: Nodes

    def __post_init__(self) -> None:
        self.folder = self.nodes.folder / str(self.number)
        self.folder.mkdir()
        (self.folder / "train.py").write_text(regression_script(DATASET, EPOCHS))
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("ADPSGD_")} | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "XDG_RUNTIME_DIR": str(self.nodes.runtime / str(self.number)),
            MARK: self.nodes.mark,
            "ADPSGD_EMULATE_STEP_MS": "100",  # so that the scripts leave the processors to their daemons
            "OMP_NUM_THREADS": "1",
        }

    def start(self, command: str) -> subprocess.Popen[bytes]:
        with (self.folder / "output").open("ab") as log:
            return subprocess.Popen(
                self.hosts.command(self.number, ["sh", "-c", f"exec env {command}"]),
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def ask(self, *words: str) -> str:
        command = self.hosts.command(self.number, ["adpsgd-node", *words])
        return subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False).stdout

    def status(self) -> dict:
        return json.loads(self.ask("status", "--json") or "{}")

    def text(self) -> str:
        return (self.folder / "output").read_text()

    def saved_samples(self) -> int:
        """Return the run's samples in this machine's newest checkpoint; 0 if it has none."""
        manifests = self.folder.glob("runs/*/*/checkpoints/[0-9][0-9][0-9][0-9][0-9][0-9]/manifest.json")
        return max((json.loads(path.read_text())["run_samples"] for path in manifests), default=0)


def until(holds: Callable[[], object], *machines: Machine) -> None:
    patience = Patience(LIMIT_S)
    while not holds():
        logs = "\n".join(machine.text() for machine in machines)
        assert "training is finished" not in logs, f"the run has ended before the test:\n{logs}"
        assert not patience.is_over(), logs
        time.sleep(5 * POLL_EVERY_S)  # until the next check


def exchanges(machine: Machine) -> bool:
    status = machine.status()
    return status.get("step", 0) > 20 and status["exchanges_initiated"] + status["exchanges_responded"] > 10


@pytest.mark.parametrize("network", ["both reachable", "NAT", "port mapping and NAT", "tunnel"])
def test_the_two_commands_train_and_resume_after_a_kill(nodes: Nodes, hosts: NamespaceHosts, network: str) -> None:
    first, second = Machine(hosts, FIRST, nodes), Machine(hosts, SECOND, nodes)
    options = more = ""
    if "NAT" in network:
        put_behind(hosts, SECOND, ROUTER_OF_SECOND)
    if "mapping" in network:
        put_behind(hosts, FIRST, ROUTER_OF_FIRST, MAPPED_PORT)
        options = f"--advertise {public(hosts, ROUTER_OF_FIRST)}:{MAPPED_PORT}"
    with contextlib.ExitStack() as stack:
        if network == "tunnel":  # as `ssh -L 7401:127.0.0.1:7400`, between hosts that have no other connection
            hosts.cut([(FIRST, SECOND), (SECOND, FIRST)])
            path, more = nodes.runtime / "tunnel", "--seeds 127.0.0.1:7401"
            for machine, ends in (
                (first, f"UNIX-LISTEN:{path},fork TCP:127.0.0.1:7400,nodelay"),
                (second, f"TCP-LISTEN:7401,bind=127.0.0.1,fork,reuseaddr,nodelay UNIX-CONNECT:{path}"),
            ):
                socat = stack.enter_context(machine.start(f"socat {ends}"))
                stack.callback(os.killpg, socat.pid, signal.SIGKILL)
        inviting = f"adpsgd-node up {options} --invite --auto train.py"
        running = [first.start(inviting)]
        until(lambda: first.ask("invite"), first)
        joining = first.ask("invite").strip().replace(" up ", f" up {more} ")
        if network == "NAT":
            assert second.start(joining.replace(" up ", " doctor ")).wait(on_clock(LIMIT_S)) == 0, second.text()
            assert "it opens all connections" in second.text()
        running.append(second.start(joining))
        until(lambda: exchanges(second), first, second)
        name = second.status()["node"]
        assert name == f"{first.status()['node']}-2"
        assert second.status()["outbound_only"] == (network != "both reachable")
        assert Path(first.ask("checkpoint").strip(), "manifest.json").exists()
        for process in running:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        # The newest checkpoint is the requested one, unless the second machine has written a regular one after it.
        most = max(first.saved_samples(), second.saved_samples())
        assert most > 0
        with_newest = [machine for machine in (first, second) if machine.saved_samples() == most]

        running = [second.start(joining)]  # the other order
        until(lambda: "not in the run yet" in second.text(), second)
        running.append(first.start(inviting))
        until(lambda: exchanges(second), first, second)
        status = second.status()
        assert (status["node"], status["script"], status["epochs_target"]) == (name, "train.py", EPOCHS)
        assert status["loss"] < 5
        assert status["sent_bytes"] > 0
        first.ask("set", "--epochs", str(int(status["epochs_done"]) + 2))  # the rest would only take time
        for machine, process in zip((second, first), running, strict=True):
            assert process.wait(on_clock(LIMIT_S)) == 0, machine.text()
    models = [read_metadata(next(one.folder.glob("runs/*/*/model.safetensors"))) for one in (first, second)]
    assert models[0]["samples"] == models[1]["samples"]
    assert any("resuming from a checkpoint" in machine.text() for machine in with_newest)
    for words in ("is now dead", "takes longer than necessary"):
        assert words not in first.text() + second.text()


@pytest.mark.parametrize("closed", [FIRST, SECOND])
def test_a_node_that_loses_its_open_port_averages_on(nodes: Nodes, hosts: NamespaceHosts, closed: int) -> None:
    machines = first, second = Machine(hosts, FIRST, nodes), Machine(hosts, SECOND, nodes)
    running = [first.start("adpsgd-node up --invite --auto train.py")]
    until(lambda: first.ask("invite"), first)
    running.append(second.start(first.ask("invite").strip()))
    until(lambda: exchanges(second), *machines)
    hidden, rule = machines[closed], ["INPUT", "-i", "eth0", "-p", "tcp", "--dport", "7400", "-j", "DROP"]
    for change, outbound_only in (("-A", True), ("-D", False)):
        subprocess.run(hosts.command(closed, ["iptables", "-w", change, *rule]), check=True)
        until(lambda wanted=outbound_only: hidden.status().get("outbound_only") == wanted, *machines)
        before = hidden.status()["exchanges_initiated"]
        until(lambda least=before + 10: hidden.status().get("exchanges_initiated", 0) > least, *machines)
    first.ask("set", "--epochs", str(int(first.status()["epochs_done"]) + 1))
    for machine, process in zip(machines, running, strict=True):
        assert process.wait(on_clock(LIMIT_S)) == 0, machine.text()

"""Provide the hosts of a scenario, and start and kill the commands of a system on them."""

from __future__ import annotations

import contextlib
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import machine
from slow_links import SlowLinks

from adpsgd_node.config import child_environment
from adpsgd_node.net.tls.run_key import new_key, write_keys
from chaos.hosts import NamespaceHosts
from chaos.mark import OWNER, Mark, end_processes
from time_to_loss.plan import ACCUMULATED, DDP, DILOCO, HOSTS, ONE, OURS, SCENARIOS, Job

PORT = 7400
"""Of the nodes, of torchrun's rendezvous, or of torchft's lighthouse."""
KEY_FILE = "run.key"
TORCHFT = "TORCHFT_VENV"
"""Environment variable with the virtual environment that has torchft."""


@contextlib.contextmanager
def open_lab(job: Job, folder: Path, parameters: int) -> Iterator[Lab]:
    """Yield the job's hosts; remove them and their processes at the end. parameters: the number in the model."""
    scenario = SCENARIOS[job.scenario]
    write_keys(folder / KEY_FILE, (new_key(),), replace=False)
    with contextlib.ExitStack() as stack:
        network: SlowLinks | NamespaceHosts
        if scenario.slow_network:
            mbps = scenario.mbps or 2 * 4 * parameters / (scenario.exchange_steps * job.size.step_s) / 1e6
            links = SlowLinks(
                HOSTS, mbps=mbps, round_trip_s=0.08, loss=0.001, packet_bytes=1500, congestion_control=None
            )
            network = stack.enter_context(links)
        else:  # the kernel's bridge, as the router of `SlowLinks` would slow down all-reduce
            network = stack.enter_context(contextlib.closing(NamespaceHosts(HOSTS, Mark())))
        lab = Lab(job, folder, network)
        for host in range(HOSTS):
            stack.callback(lab.kill, host)
        yield lab


class Lab:
    """The hosts of one run. Host 0 also has what the others must find: seed, rendezvous or lighthouse."""

    def __init__(self, job: Job, folder: Path, network: SlowLinks | NamespaceHosts) -> None:
        self._job, self._folder, self._network = job, folder, network
        self._addresses = [network.address(host).partition(":")[0] for host in range(HOSTS)]
        self._running: dict[int, list[subprocess.Popen[bytes]]] = {}

    def start(self, host: int) -> None:
        """Start the system on a host."""
        # torch and torchft give peers the host's name, so that is its address here.
        named = ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', self._addresses[host]]
        environment = child_environment(
            overrides={
                OWNER: _mark(host),
                "PYTHONPATH": f"{machine.ROOT / 'benchmarks'}:{machine.ROOT}",
                "XDG_RUNTIME_DIR": str(self._folder),
                "TMPDIR": str(self._folder),
                "OMP_NUM_THREADS": "1",
                "no_proxy": "*",
                # In a store that is shared with the rendezvous, restarted ranks find the addresses of earlier ones.
                "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
                "TORCHFT_LIGHTHOUSE": f"http://{self._addresses[0]}:{PORT}",
                "TORCHFT_USE_OTEL": "false",
            }
        )
        with (self._folder / f"host{host}.log").open("ab") as log:
            self._running[host] = [
                subprocess.Popen(
                    self._network.command(host, [*named, *command]),
                    env=environment,
                    cwd=self._folder,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,  # Linux may share processors by session, and other systems' ranks have one
                )
                for command in self._commands(host)
            ]

    def kill(self, host: int) -> None:
        """Kill all processes of a host. Its files stay, and its kernel closes their connections."""
        end_processes(_mark(host))
        for process in self._running.pop(host, []):
            process.kill()  # it may be too young to have the mark
            process.wait()

    def failed(self) -> list[int]:
        """Return the hosts on which a command has ended with an error."""
        return [host for host, processes in self._running.items() if any(each.poll() for each in processes)]

    def sent_bytes(self) -> int:
        """Return the bytes of all packets that the hosts have sent each other."""
        total = 0
        for host in range(HOSTS):
            table = subprocess.check_output(self._network.command(host, ["cat", "/proc/net/dev"]), text=True)
            rows = (line.replace(":", " ").split() for line in table.splitlines()[2:])
            total += sum(int(row[9]) for row in rows if row[0] != "lo")
        return total

    def _commands(self, host: int) -> list[list[str]]:
        """Return the command lines of a host."""
        system, own, first = self._job.system, self._addresses[host], f"{self._addresses[0]}:{PORT}"
        plain = "train_accumulated" if self._job.scenario == ACCUMULATED else "train_plain"
        module = plain if system in {ONE, OURS} else f"train_{system}"
        script = ["-m", f"time_to_loss.{module}", str(self._folder), str(host)]
        if system == ONE:
            return [[sys.executable, *script]]
        if system == OURS:
            node = [f"--name=host{host}", f"--listen={own}:{PORT}", f"--key-file={KEY_FILE}", "--auto", "--epochs=1"]
            node += [f"--seeds={first}", "--allow-different=all"] if host else []
            if SCENARIOS[self._job.scenario].exchange_steps:
                # The link is scaled down with the model, but its packets are not, so a probe can wait for seconds.
                node += ["--membership=wan"]
            return [
                [sys.executable, "-m", "adpsgd_cli", "up", *node, *shlex.split(self._job.size.node_options), *script]
            ]
        if system == DDP and not SCENARIOS[self._job.scenario].kills:  # torchrun would only add to the start
            place = [f"MASTER_ADDR={self._addresses[0]}", f"MASTER_PORT={PORT}", f"WORLD_SIZE={HOSTS}", f"RANK={host}"]
            return [["env", *place, sys.executable, *script]]
        if system == DDP:
            rendezvous = ["--rdzv-backend=c10d", f"--rdzv-endpoint={first}", f"--local-addr={own}"]
            restarts = "--max-restarts=1000"
            return [
                [sys.executable, "-m", "torch.distributed.run", f"--nnodes={HOSTS}", restarts, *rendezvous, *script]
            ]
        assert system == DILOCO
        programs = Path(os.environ[TORCHFT]).absolute() / "bin"
        lighthouse = [str(programs / "torchft_lighthouse"), f"--bind={first}", "--min_replicas=2"]
        return [*([lighthouse] if host == 0 else []), [str(programs / "python"), *script]]


def _mark(host: int) -> str:
    return f"{Mark()}-{host}"

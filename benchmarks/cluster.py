"""Start the nodes of a benchmark as processes of this machine, read when their steps ended, and leave none behind."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from adpsgd_cli.demo.cluster import HOST, free_ports
from adpsgd_node.config import child_environment

__all__ = ["BenchmarkNode", "Cluster", "start_node", "steps_file", "time_command"]

SCRIPT = Path(__file__).with_name("timed_steps.py")
STOP_LIMIT_S = 10.0


@dataclass(frozen=True, slots=True)
class BenchmarkNode:
    """One node: its daemon's process, which leads a group of its own, and where its trainer writes."""

    name: str
    daemon: subprocess.Popen[bytes]
    address: str
    http: str
    log: Path
    """The trainer's process id, then the time of each step."""
    output: Path

    def steps(self) -> list[float]:
        """Return when each step ended, in seconds of CLOCK_MONOTONIC."""
        with contextlib.suppress(FileNotFoundError):  # it has not begun
            lines = self.log.read_text().splitlines(keepends=True)[1:]
            return [float(line) for line in lines if line.endswith("\n")]
        return []

    def last_lines(self, count: int = 5) -> str:
        """Return the last lines that daemon and trainer have printed."""
        return "\n".join(self.output.read_text(errors="replace").splitlines()[-count:])

    def exchanges(self) -> int:
        """Return how many exchanges the daemon has completed, in either role."""
        return int(self.metric("adpsgd_exchanges_total{", '"complete"'))

    def metric(self, name: str, label: str = "") -> float:
        """Return the sum of a metric's series whose labels contain `label`."""
        with urllib.request.urlopen(f"http://{self.http}/metrics", timeout=60.0) as answer:
            lines = answer.read().decode().splitlines()
        return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith(name) and label in line)

    def kill(self) -> None:
        """Kill daemon and trainer at once, as a power cut would."""
        os.killpg(self.daemon.pid, signal.SIGKILL)
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # not yet there; ended with its daemon
            trainer = int(self.log.read_text().split(maxsplit=1)[0])
            os.killpg(trainer, signal.SIGKILL)  # it leads a session of its own
        self.daemon.wait(STOP_LIMIT_S)


def steps_file(folder: Path, number: int) -> Path:
    return folder / f"node-{number}.steps"


def start_node(folder: Path, number: int, address: str, http: str, words: Sequence[str]) -> BenchmarkNode:
    """Start a node. words: its further options, and the command line of a script that writes to `steps_file`."""
    name = f"node-{number}"
    flags = [f"--name={name}", "--run=bench", f"--listen={address}", f"--http={http}"]
    flags += [f"--output={folder / name}", "--membership=local"]
    with (output := folder / f"{name}.log").open("wb") as file:
        daemon = subprocess.Popen(
            [sys.executable, "-m", "adpsgd_cli", "up", *flags, *words],
            env=child_environment(overrides={"XDG_RUNTIME_DIR": str(folder)}),
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    return BenchmarkNode(name, daemon, address, http, steps_file(folder, number), output)


def time_command(folder: Path, *words: str) -> float:
    """Run a command of `adpsgd-node` for the nodes of a folder; return the seconds that it took."""
    began, variables = time.monotonic(), child_environment(overrides={"XDG_RUNTIME_DIR": str(folder)})
    subprocess.run([sys.executable, "-m", "adpsgd_cli", *words], env=variables, check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - began


class Cluster:
    """A run of several nodes, each with a trainer that logs its steps; a context manager."""

    def __init__(
        self,
        folder: Path,
        nodes: int,
        step_ms: float,
        width: int,
        *,
        options: Sequence[str] = (),
        script_options: Sequence[str] = (),
    ) -> None:
        """Start the nodes. options: further options of each node; script_options: of its script."""
        self.nodes: list[BenchmarkNode] = []
        ports = free_ports(2 * nodes)
        addresses = [f"{HOST}:{port}" for port in ports[:nodes]]
        for number in range(nodes):
            seeds = ",".join(address for address in addresses[:2] if address != addresses[number])
            script = [str(SCRIPT), f"--log={steps_file(folder, number)}", f"--step-ms={step_ms}", f"--width={width}"]
            words = [f"--seeds={seeds}", *options, *script, *script_options]
            self.nodes.append(start_node(folder, number, addresses[number], f"{HOST}:{ports[nodes + number]}", words))

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        for number in (signal.SIGCONT, signal.SIGTERM):
            for node in self.nodes:
                if node.daemon.poll() is None:
                    os.killpg(node.daemon.pid, number)
        for node in self.nodes:
            try:
                node.daemon.wait(STOP_LIMIT_S)
            except subprocess.TimeoutExpired:
                node.kill()

    def wait_for_training(self, steps: int, limit_s: float) -> None:
        """Wait until each node has made `steps` steps, and has exchanged if there are several nodes."""
        self._wait_until(lambda node: len(node.steps()) >= steps, limit_s)
        if len(self.nodes) > 1:
            self._wait_until(lambda node: node.exchanges() > 0, limit_s)

    def _wait_until(self, condition: Callable[[BenchmarkNode], bool], limit_s: float) -> None:
        """Wait until all nodes meet `condition`. Raises `TimeoutError` with the last output of a node that does not."""
        until = time.monotonic() + limit_s
        while behind := [node for node in self.nodes if not condition(node)]:
            if time.monotonic() > until or any(node.daemon.poll() is not None for node in behind):
                raise TimeoutError(f"{behind[0].name} does not train:\n{behind[0].last_lines()}")
            time.sleep(0.25)  # between two looks

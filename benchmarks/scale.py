"""Run many real nodes on one machine, some slow and some killed, and compare them with few nodes and with all-reduce.

    PYTHONPATH=tests python benchmarks/scale.py --nodes 8 128 --membership wan

Each node runs a script without PyTorch that fits a line, and sleeps until its step has lasted 4 s. A tenth of the nodes
are 10 times slower. Of 128, 12 are killed in the middle third of the run; of other numbers the same part, at least one.
All-reduce is computed in this process: the same learning rate and samples, and in each step a batch of each node that
lives at that point of the run; the mean of ten draws of the samples. A node takes 100 MB of memory. Prints one
JSON object.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import json
import os
import random
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from adpsgd_cli.demo.cluster import HOST, free_ports
from adpsgd_node.checkpoint.model_file import read_metadata, read_tensors
from adpsgd_node.config import child_environment
from support import numpy_trainer
from support.numpy_trainer import BATCH, NOISE, read_log

DIM = 200
RATE = 0.02
SLOWER = 10
STARTING_AT_ONCE = 4
"""More nodes that start at the same time only make each other wait for the processors."""
START_LIMIT_S = 120.0
END_LIMIT_S = 600.0
QUIET_S = 10.0
"""Between the last join and the first step, so that the news of the joins does not count as the cost of training."""
TRUTH = np.append(np.random.default_rng(1).standard_normal(DIM), 0.0)
"""The script's line: weights, then the bias."""


@dataclass
class Node:
    """One daemon, which leads a process group of its own."""

    name: str
    step_s: float
    folder: Path
    daemon: subprocess.Popen[bytes]
    killed_at: float | None = None

    def events(self, kind: str) -> list[dict[str, Any]]:
        return [line for line in read_log(self.folder / "script.jsonl") if line["event"] == kind]

    def declared_dead(self) -> list[str]:
        """Return the names of the nodes that this one has logged as dead."""
        return re.findall(r"(\S+) is now dead", (self.folder / "output.log").read_text(errors="replace"))

    def processor_s(self) -> float:
        """Return the processor time of all the daemon's threads."""
        return time.clock_gettime(~self.daemon.pid << 3 | 2)  # the id that clock_getcpuclockid(3) computes

    def megabytes(self) -> float:
        return int(Path(f"/proc/{self.daemon.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 1e6

    def files(self) -> int:
        return len(os.listdir(f"/proc/{self.daemon.pid}/fd"))

    def kill(self) -> None:
        """Kill daemon and script at once, as a power cut would."""
        self.killed_at = time.time()
        os.killpg(self.daemon.pid, signal.SIGKILL)
        for joined in self.events("joined"):
            with contextlib.suppress(ProcessLookupError):  # it has ended with its daemon
                os.kill(joined["pid"], signal.SIGKILL)


def main() -> None:
    parser = argparse.ArgumentParser(description="Run many real nodes on one machine.")
    parser.add_argument("--nodes", type=int, nargs="+", default=[8, 128])
    parser.add_argument("--steps", type=int, default=30, help="the run's target is so many steps for each node")
    parser.add_argument("--step-ms", type=float, default=4000.0)
    parser.add_argument("--seed", type=int, default=0, help="chooses the slow nodes and those that are killed")
    parser.add_argument("--membership", default="lan", help="of each node; with wan, two cores carry 96")
    parser.add_argument("--output", type=Path, help="keep the nodes' files in this folder")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))  # which ends the nodes
    with tempfile.TemporaryDirectory(prefix="adpsgd-bench-") as name:
        runs = {count: measure(count, (options.output or Path(name)) / str(count), options) for count in options.nodes}
    print(json.dumps({"runs": runs}))


def measure(count: int, folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Run `count` nodes to their end; return the figures of that run."""
    rng, step_s = random.Random(options.seed), options.step_ms / 1000
    slow = rng.sample(range(count), max(1, round(count / 10)))
    target = count * options.steps * BATCH
    with started([SLOWER if number in slow else 1 for number in range(count)], target, folder, options) as nodes:
        victims = rng.sample(nodes, max(1, round(count * 12 / 128)))
        survivors = [node for node in nodes if node not in victims]
        print(f"{count} nodes train", file=sys.stderr)
        began, used_s, sent = time.time(), [node.processor_s() for node in survivors], loopback_bytes()
        length_s, early_deaths = options.steps * step_s, 0  # the run lasts longer, as nodes are slow or missing
        for number, victim in enumerate(victims):
            time.sleep(max(0.0, began + length_s * (1 + number / len(victims)) / 3 - time.time()))  # its turn
            early_deaths += sum(node.declared_dead().count(victim.name) for node in nodes)
            victim.kill()
        time.sleep(max(0.0, began + length_s - time.time()))  # the rest of the span that is measured
        node_s = sum((node.killed_at or time.time()) - began for node in nodes)
        used_s = [node.processor_s() - before for node, before in zip(survivors, used_s, strict=True)]
        costs = {
            "processor": statistics.mean(used_s) / (time.time() - began),
            "kilobytes_per_s": (loopback_bytes() - sent) / node_s / 1e3,
            "megabytes": statistics.mean(node.megabytes() for node in survivors),
            "files": statistics.mean(node.files() for node in survivors),
        }
        codes = [node.daemon.wait(began + 2 * length_s + END_LIMIT_S - time.time()) for node in survivors]
        ended = time.time()
    steps = sorted(line["time"] for node in nodes for line in node.events("step"))
    reached = steps[min(len(steps), target // BATCH) - 1]
    paths = [node.folder / "model.safetensors" for node in survivors]
    models = np.array([np.append(each["weight"], each["bias"]) for each in map(read_tensors, paths)], np.float64)
    alive = [sum(node.killed_at is None or at < node.killed_at for node in nodes) for at in steps]
    live_names = {node.name for node in survivors}
    return costs | {
        "exit_0": codes.count(0) / len(codes),
        "widest": max(np.linalg.norm(models - model, axis=1).max() / np.linalg.norm(model) for model in models),
        "false_deaths": early_deaths + sum(name in live_names for node in nodes for name in node.declared_dead()),
        "throughput": throughput(nodes, began, reached),
        "loss": max(map(loss, models)),
        "allreduce_loss": statistics.mean(loss(all_reduce(alive, np.random.default_rng(draw))) for draw in range(10)),
        "overshoot": int(read_metadata(paths[0])["samples"]) / target - 1,
        "end_s": ended - reached,
    }


@contextlib.contextmanager
def started(slower: Sequence[int], target: int, folder: Path, options: argparse.Namespace) -> Iterator[list[Node]]:
    """Start a node for each factor in `slower`; they begin to train together, when they are yielded."""
    nodes: list[Node] = []
    seed = f"{HOST}:{free_ports(1)[0]}"
    environment = child_environment(overrides={"XDG_RUNTIME_DIR": str(folder), "OMP_NUM_THREADS": "1"})
    folder.mkdir(parents=True)
    gate = (folder / "gate").open("w")
    fcntl.flock(gate, fcntl.LOCK_EX)
    try:
        for number, factor in enumerate(slower):
            name, own = f"node-{number}", folder / f"node-{number}"
            own.mkdir()
            flags = [f"--name={name}", "--run=scale", f"--output={own}", f"--samples={target}"]
            flags += [f"--listen={HOST}:0", f"--seeds={seed}"] if number else [f"--listen={seed}"]
            flags += [f"--emulate-step-ms={options.step_ms}", f"--slow={name}={factor}"]
            flags += [f"--membership={options.membership}"]
            script = [numpy_trainer.__file__, f"--dim={DIM}", f"--lr={RATE}", f"--log={own / 'script.jsonl'}"]
            script += [f"--start-unlocked={folder / 'gate'}"]
            with (own / "output.log").open("wb") as file:
                daemon = subprocess.Popen(
                    [sys.executable, "-m", "adpsgd_cli", "up", *flags, *script],
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=file,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
            nodes.append(Node(name, factor * options.step_ms / 1000, own, daemon))
            wait_for_join(nodes[max(0, len(nodes) - STARTING_AT_ONCE)])
        for node in nodes:
            wait_for_join(node)
        time.sleep(QUIET_S)  # until the news of the joins has spread
        gate.close()
        yield nodes
    finally:
        gate.close()
        for node in nodes:
            if node.daemon.poll() is None:
                node.kill()
        for node in nodes:
            node.daemon.wait()


def wait_for_join(node: Node) -> None:
    """Wait until a node's script has the model. Raises `TimeoutError` with its output."""
    until = time.monotonic() + START_LIMIT_S
    while not node.events("joined"):
        if time.monotonic() > until or node.daemon.poll() is not None:
            raise TimeoutError(f"{node.name} does not train:\n{(node.folder / 'output.log').read_text()}")
        time.sleep(0.05)  # between two looks


def loopback_bytes() -> int:
    """Return the bytes that all processes of this machine have sent each other, with the headers of TCP and IP."""
    return int(Path("/sys/class/net/lo/statistics/tx_bytes").read_text())


def throughput(nodes: Sequence[Node], began: float, reached: float) -> float:
    """Return the steps until the target was `reached`, relative to those of nodes that never wait."""
    made, ideal = 0, 0.0
    for node in nodes:
        ends = [line["time"] for line in node.events("step") if line["time"] <= reached]
        # The step that was running at the end counts only as far as it was late.
        until = max([began, *ends, (node.killed_at or reached) - node.step_s])
        made, ideal = made + len(ends), ideal + (until - began) / node.step_s
    return made / ideal


def all_reduce(alive: Sequence[int], rng: np.random.Generator) -> npt.NDArray[np.float64]:
    """Return the model of synchronous SGD. alive: for each batch of the run, how many nodes lived when it ended."""
    model, done = np.zeros_like(TRUTH), 0
    while done < len(alive):
        ranks = alive[done]
        samples = BATCH * min(ranks, len(alive) - done)
        x = np.append(rng.standard_normal((samples, DIM)), np.ones((samples, 1)), axis=1)
        error = x @ (model - TRUTH) - NOISE * rng.standard_normal(samples)
        model, done = model - RATE * x.T @ error / (BATCH * ranks), done + ranks
    return model


def loss(model: npt.NDArray[np.float64]) -> float:
    """Return the expected loss of a model, as the inputs are standard normal."""
    return float(np.sum((model - TRUTH) ** 2) + NOISE**2) / 2


if __name__ == "__main__":
    main()

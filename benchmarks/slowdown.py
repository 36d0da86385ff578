"""Measure what nodes take from trainers that keep all processors busy.

    python benchmarks/slowdown.py --parameters 10000 1000000 5000000

As many trainers as there are cores compute for 50 ms a step, alone and each under a node that exchanges with the
others. Both sets run on the same cores, each for a second while the other one is stopped: the speed of a shared machine
changes more from one minute to the next than what is measured here. Even so, the steps of two rounds differ by a point
or two. The parts of a core that a node's hooks take in the script, and its daemon, vary less. Prints one JSON object.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path

from cluster import SCRIPT, Cluster
from timed_steps import products_in

FIRST_STEPS = 60
"""Steps before anything is measured: nodes find out what they may take."""
START_LIMIT_S = 120.0
TURN_S = 1.0
"""Shorter than any patience of a node: it takes the pause for a hiccup."""
WARM_S = 0.15
"""Steps at the beginning of a turn do not count: caches hold what the others needed."""


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare trainers under nodes with the same trainers alone.")
    parser.add_argument("--parameters", type=int, nargs="+", default=[10_000, 1_000_000, 5_000_000])
    parser.add_argument("--step-ms", type=float, default=50.0)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=20.0, help="how long each round watches")
    parser.add_argument("--option", action="append", default=[], help="a further option of each node")
    parser.add_argument("--staged", action="store_true", help="copy the model, as from a GPU")
    options = parser.parse_args()
    products = products_in(options.step_ms / 1000)
    print(json.dumps({"models": {count: measure(count, products, options) for count in options.parameters}}))


def measure(parameters: int, products: int, options: argparse.Namespace) -> dict[str, float]:
    """Run trainers with and without nodes in turns; return the medians of the ratios."""
    rounds = []
    script = [f"--products={products}", *["--staged"] * options.staged]
    width, count = round(math.sqrt(parameters)), len(os.sched_getaffinity(0))
    for _ in range(options.rounds):
        with tempfile.TemporaryDirectory(prefix="adpsgd-bench-") as name, contextlib.ExitStack() as stack:
            alone = Group(stack.enter_context(trainers(Path(name), width, script)))
            alone.signal(signal.SIGSTOP)
            given = ["--membership=lan", *options.option]  # the default, as all others
            nodes = Cluster(Path(name), count, options.step_ms, width, options=given, script_options=script)
            stack.enter_context(nodes)
            nodes.wait_for_training(FIRST_STEPS, START_LIMIT_S)
            under = Group([node.log for node in nodes.nodes], [node.daemon.pid for node in nodes.nodes])
            before = sum(node.exchanges() for node in nodes.nodes)
            under.signal(signal.SIGSTOP)
            used_s, turns = processor_s(nodes), math.ceil(options.seconds / TURN_S)
            for _ in range(turns):
                for group in (alone, under):
                    group.run(TURN_S)
            shares = {part: (now - used_s[part]) / count / (turns * TURN_S) for part, now in processor_s(nodes).items()}
            under.signal(signal.SIGCONT)
            exchanges = sum(node.exchanges() for node in nodes.nodes) - before
            gaps = [group.steps_s() for group in (alone, under)]
        slowest = [statistics.quantiles(each, n=100, method="inclusive")[98] for each in gaps]
        rounds.append(
            {
                "speed": statistics.mean(gaps[0]) / statistics.mean(gaps[1]),
                "p99": slowest[1] / slowest[0],
                "exchanges_per_s": exchanges / count / options.seconds,
                **shares,
            }
        )
    return {name: statistics.median(each[name] for each in rounds) for name in rounds[0]}


def processor_s(nodes: Cluster) -> dict[str, float]:
    """Return the processor time that the hooks in all scripts, and all daemons, have taken so far."""
    threads = (thread for node in nodes.nodes for thread in Path(f"/proc/{node.daemon.pid}/task").iterdir())
    return {
        "hooks": sum(float(node.log.with_suffix(".hooks").read_text()) for node in nodes.nodes),
        "daemon": sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e9,
    }


class Group:
    """Trainers, with the daemons above them, that run and stand still together."""

    def __init__(self, logs: list[Path], daemons: Sequence[int] = ()) -> None:
        self._logs = logs
        self._processes = [int(log.read_text().split(maxsplit=1)[0]) for log in logs] + list(daemons)
        self._turns: list[tuple[float, float]] = []

    def signal(self, number: signal.Signals) -> None:
        for process in self._processes:
            os.kill(process, number)

    def run(self, seconds: float) -> None:
        """Resume the processes for `seconds`, then stop them again."""
        self.signal(signal.SIGCONT)
        begin = time.monotonic() + WARM_S
        time.sleep(seconds)  # its turn
        self._turns.append((begin, time.monotonic()))
        self.signal(signal.SIGSTOP)

    def steps_s(self) -> list[float]:
        """Return the duration of each step that lies within one turn."""
        took: list[float] = []
        for log in self._logs:
            ends = [float(line) for line in log.read_text().splitlines()[1:-1]]
            for begin, end in self._turns:
                took += [b - a for a, b in pairwise(each for each in ends if begin <= each <= end)]
        return took


@contextlib.contextmanager
def trainers(folder: Path, width: int, script_options: list[str]) -> Iterator[list[Path]]:
    """Run as many trainers as there are cores, without nodes; yield the files in which they log their steps."""
    logs = [folder / f"alone-{number}.steps" for number in range(len(os.sched_getaffinity(0)))]
    command = [sys.executable, str(SCRIPT), "--alone", f"--width={width}", *script_options]
    running = [subprocess.Popen([*command, f"--log={log}"]) for log in logs]
    try:
        until = time.monotonic() + START_LIMIT_S
        while not all(log.exists() and len(log.read_text().splitlines()) > FIRST_STEPS for log in logs):
            if time.monotonic() > until or any(trainer.poll() is not None for trainer in running):
                raise TimeoutError("a trainer does not train")
            time.sleep(0.25)  # between two looks
        yield logs
    finally:
        for trainer in running:
            trainer.kill()  # which ends one that stands still, too
            trainer.wait()


if __name__ == "__main__":
    main()

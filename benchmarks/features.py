"""Time what users do with a run of two nodes under `--auto`, for models of several sizes.

    python benchmarks/features.py --millions 0.1,25

Prints a table of seconds, and then one JSON object. Plain Python's times show what the script takes by itself.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from cluster import BenchmarkNode, start_node, steps_file, time_command
from figures.parts import features
from speed_up.processes import wait

from adpsgd_cli.demo.cluster import HOST, free_ports

SCRIPT = str(Path(__file__).with_name("validating.py"))
LIMIT_S = 180.0
SHORT, ENDLESS = 2, 10_000
"""Epochs of a run that is timed to its end, and of one that is stopped."""
STEPS_BEFORE_JOIN = 100
"""The late node misses two validations."""
AGREED, AGREEING_S = ("adpsgd_agreements_total{", '"agreed"'), "adpsgd_agreement_seconds_total"

Seconds = dict[str, float]


class Run:
    """Starts the two nodes of a run, and kills those that remain."""

    def __init__(self, folder: Path, width: int, epochs: int, stack: contextlib.ExitStack) -> None:
        self.folder, self._stack = folder, stack
        self._arguments = [str(width), str(epochs)]
        self._addresses = [f"{HOST}:{port}" for port in free_ports(4)]

    def words(self, number: int) -> list[str]:
        seeds = [f"--seeds={self._addresses[0]}"] * number
        return [
            "--auto",
            "--allow-different=all",
            *seeds,
            SCRIPT,
            str(steps_file(self.folder, number)),
            *self._arguments,
        ]

    def start(self, number: int) -> BenchmarkNode:
        steps_file(self.folder, number).unlink(missing_ok=True)
        node = start_node(self.folder, number, self._addresses[number], self._addresses[2 + number], self.words(number))
        self._stack.callback(lambda: node.kill() if node.daemon.poll() is None else None)
        return node

    def start_timed(self, number: int) -> tuple[BenchmarkNode, float]:
        """Start a node; return it with the seconds from the command to its first step that changes the model."""
        began, node = time.monotonic(), self.start(number)
        self.until(node, lambda: bool(node.steps()))
        return node, node.steps()[0] - began

    def until(self, node: BenchmarkNode, holds: Callable[[], bool]) -> None:
        if not wait(holds, LIMIT_S, [node.daemon], self.folder):
            raise TimeoutError(node.last_lines())


@contextlib.contextmanager
def new_run(width: int, epochs: int) -> Iterator[Run]:
    with tempfile.TemporaryDirectory(prefix="adpsgd-bench-") as name, contextlib.ExitStack() as stack:
        yield Run(Path(name), width, epochs, stack)


def plain(width: int) -> Seconds:
    with tempfile.TemporaryDirectory(prefix="adpsgd-bench-") as name:
        log, began = Path(name, "steps"), time.monotonic()
        subprocess.run([sys.executable, SCRIPT, log, str(width), "1"], check=True)
        _, first, *_, last = map(float, log.read_text().split())
        return {
            "plain Python: command to first step": first - began,
            "plain Python: last step to exit": time.monotonic() - last,
        }


def ending(width: int) -> Seconds:
    with new_run(width, SHORT) as run:
        nodes = [run.start(0), run.start(1)]
        for node in nodes:
            assert node.daemon.wait(LIMIT_S) == 0, node.last_lines()
        return {"last step to exit": time.monotonic() - max(step for node in nodes for step in node.steps())}


def training(width: int) -> Seconds:
    seconds: Seconds = {}
    with new_run(width, ENDLESS) as run:
        seconds["`doctor`"] = time_command(
            run.folder, "doctor", f"--listen={HOST}:0", f"--http={HOST}:0", *run.words(0)
        )
        first, seconds["command to first step"] = run.start_timed(0)
        run.until(first, lambda: len(first.steps()) >= STEPS_BEFORE_JOIN)
        second, seconds["a late node: command to first step"] = run.start_timed(1)
        seconds["an agreement"] = agreement(run, first)
        for command in ("status", "checkpoint", "export"):
            seconds[f"`{command}`"] = time_command(run.folder, command, first.name, "--run=bench")
        began = time.monotonic()
        first.exchanges()
        seconds["`/metrics`"] = time.monotonic() - began
        began = time.monotonic()
        second.daemon.send_signal(signal.SIGTERM)
        second.daemon.wait(LIMIT_S)
        seconds["SIGTERM to exit"] = time.monotonic() - began
        _, seconds["a restart: command to first step"] = run.start_timed(1)
    return seconds


def agreement(run: Run, node: BenchmarkNode) -> float:
    """Return the seconds of the node's next attempt to agree that succeeds, with its wait for the other node."""
    agreed, seconds = node.metric(*AGREED), [node.metric(AGREEING_S)]

    def has_agreed() -> bool:
        seconds.append(node.metric(AGREEING_S))
        return node.metric(*AGREED) > agreed

    run.until(node, has_agreed)
    return node.metric(AGREEING_S) - seconds[-2]


def main() -> None:
    parser = argparse.ArgumentParser(description="Time a run's start, end and commands, by the model's size.")
    parser.add_argument("--millions", default="0.1,25", help="of float32 parameters, a comma between two sizes")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # ends the nodes, as Ctrl-C does
    widths = {size: math.isqrt(round(float(size) * 1e6)) for size in parser.parse_args().millions.split(",")}
    result = {"models": {size: plain(width) | ending(width) | training(width) for size, width in widths.items()}}
    print(features(result), json.dumps(result), sep="\n")


if __name__ == "__main__":
    main()

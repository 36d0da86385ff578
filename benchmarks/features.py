"""Time what users do with a run of two nodes under `--auto`, for models of several sizes.

    python benchmarks/features.py --millions 25,250
    PYTHONPATH=tests python benchmarks/features.py --device sim

Prints each row to the standard error as it comes, and then a table and one JSON object to the standard output. Plain
Python's times show what the script takes by itself.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

from cluster import BenchmarkNode, start_node, steps_file, time_command
from figures.parts import features
from speed_up.processes import wait

from adpsgd_cli.demo.cluster import HOST, free_ports
from adpsgd_node.checkpoint.manifest import TRAINER_FILE

SCRIPT = str(Path(__file__).with_name("paced.py"))
LIMIT_S = 180.0
SHORT, ENDLESS = 3, 10_000
"""Epochs of a run that is timed to its end, and of one that is stopped."""
STEPS_BEFORE_JOIN = 110
"""The late node misses a validation."""
AGREED, AGREEING_S = ("adpsgd_agreements_total{", '"agreed"'), "adpsgd_agreement_seconds_total"
EXCHANGES, EXCHANGING_S = "adpsgd_exchange_seconds_count", "adpsgd_exchange_seconds_sum"
MEMORY_POLL_S = 0.2
MEMORY = "peak memory of a node beyond plain Python's, in bytes for each parameter"

Rows = Iterator[tuple[str, float]]


@dataclass(frozen=True, slots=True)
class Model:
    """What `SCRIPT` trains."""

    millions: str
    device: str

    def command(self, log: Path, epochs: int) -> list[str]:
        return [SCRIPT, str(log), self.millions, str(epochs), self.device]


class Run:
    """Starts the two nodes of a run, and kills those that remain."""

    def __init__(self, folder: Path, model: Model, epochs: int, stack: contextlib.ExitStack) -> None:
        self.folder, self._stack = folder, stack
        self._model, self._epochs = model, epochs
        self._addresses = [f"{HOST}:{port}" for port in free_ports(4)]

    def words(self, number: int) -> list[str]:
        seeds = [f"--seeds={self._addresses[0]}"] * number
        command = self._model.command(steps_file(self.folder, number), self._epochs)
        return ["--auto", "--allow-different=all", *seeds, *command]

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
def new_run(model: Model, epochs: int) -> Iterator[Run]:
    with tempfile.TemporaryDirectory(prefix="adpsgd-bench-") as name, contextlib.ExitStack() as stack:
        yield Run(Path(name), model, epochs, stack)


class PeakMemory(threading.Thread):
    """Samples the memory of a process and of the script whose id is in `log`, until that process ends."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        super().__init__(daemon=True)
        self.bytes = 0
        self._process, self._log = process, log
        self.start()

    def run(self) -> None:
        while self._process.poll() is None:
            with contextlib.suppress(OSError, IndexError, KeyError):  # the script has not begun, or has ended
                pids = {self._process.pid, int(self._log.read_text().split(maxsplit=1)[0])}
                own, shared = zip(*map(resident_bytes, pids), strict=True)
                self.bytes = max(self.bytes, sum(own) + max(shared))
            time.sleep(MEMORY_POLL_S)  # between two looks


def resident_bytes(pid: int) -> tuple[int, int]:
    """Return the private and the shared memory of a process. Its proportional set size takes too long to read."""
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return 1024 * int(fields["RssAnon"].split()[0]), 1024 * int(fields["RssShmem"].split()[0])


def whole_runs(model: Model) -> Rows:
    """Time the script to its end, under plain Python and on two nodes."""
    with new_run(model, SHORT) as run:
        log, began = run.folder / "plain.steps", time.monotonic()
        script = subprocess.Popen([sys.executable, *model.command(log, SHORT)], stdout=subprocess.DEVNULL)
        plain = PeakMemory(script, log)
        assert script.wait(LIMIT_S) == 0
        yield "plain Python: command to exit", time.monotonic() - began
        yield "plain Python: command to first step", float(log.read_text().split()[1]) - began

        began, nodes = time.monotonic(), [run.start(0), run.start(1)]
        peaks = [PeakMemory(node.daemon, node.log) for node in nodes]
        for node in nodes:
            assert node.daemon.wait(LIMIT_S) == 0, node.last_lines()
        yield "command to exit", time.monotonic() - began
        yield "last step to exit", time.monotonic() - max(step for node in nodes for step in node.steps())
        waits = [map(float, Path(f"{node.log}.waits").read_text().split()) for node in nodes]
        first, last = map(max, zip(*waits, strict=True))
        yield "the script's wait at its first step", first
        yield "the script's wait at its last step", last
        yield MEMORY, (max(peak.bytes for peak in peaks) - plain.bytes) / (float(model.millions) * 1e6)


def first_agreement(model: Model) -> Rows:
    """Time a node's first agreement that succeeds, with its wait for the other node, and the exchanges before it."""
    seconds = [0.0]

    def has_agreed() -> bool:
        has = node.metric(*AGREED) > 0
        seconds.append(node.metric(AGREEING_S))
        return has

    with new_run(model, ENDLESS) as run, mock.patch.dict(os.environ, PACED_FREE_S=str(ENDLESS)):
        node, _ = run.start(0), run.start(1)
        run.until(node, lambda: bool(node.steps()))
        run.until(node, has_agreed)
        yield "an exchange", node.metric(EXCHANGING_S) / (node.metric(EXCHANGES) or math.nan)
        yield "an agreement", seconds[-1] - max(earlier for earlier in seconds if earlier < seconds[-1])


def commands(model: Model) -> Rows:
    """Time what users do while the run trains."""
    with new_run(model, ENDLESS) as run:
        yield "`doctor`", time_command(run.folder, "doctor", f"--listen={HOST}:0", f"--http={HOST}:0", *run.words(0))
        first, seconds = run.start_timed(0)
        yield "command to first step", seconds
        run.until(first, lambda: len(first.steps()) >= STEPS_BEFORE_JOIN)
        second, seconds = run.start_timed(1)
        yield "a late node: command to first step", seconds
        for command in ("status", "checkpoint", "export"):
            yield f"`{command}`", time_command(run.folder, command, first.name, "--run=bench")
        began = time.monotonic()
        first.exchanges()
        yield "`/metrics`", time.monotonic() - began
        began = time.monotonic()
        second.daemon.send_signal(signal.SIGTERM)
        second.daemon.wait(LIMIT_S)
        yield "SIGTERM to exit", time.monotonic() - began
        newest = max((run.folder / second.name / "checkpoints").glob("[0-9]*"))
        assert (newest / TRAINER_FILE).exists(), second.last_lines()
        yield "a restart: command to first step", run.start_timed(1)[1]


PARTS = {"run": whole_runs, "agreement": first_agreement, "commands": commands}


def measure(model: Model, parts: Sequence[Callable[[Model], Rows]]) -> dict[str, float]:
    rows = {}
    for name, value in (row for part in parts for row in part(model)):
        rows[name] = value
        print(f"{model.millions} million, {name}: {value:.2f}", file=sys.stderr, flush=True)
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description="Time a run's start, end and commands, by the model's size.")
    parser.add_argument("--millions", default="25,250", help="of float32 parameters, a comma between two sizes")
    parser.add_argument("--device", default="cpu", help="of the model; sim: the simulated device of the tests")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS, help="time only these")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # ends the nodes, as Ctrl-C does
    options = parser.parse_args()
    if options.device == "sim":  # compiles it, or finds a GPU
        options.device = importlib.import_module("support.sim_device").device_for_tests()
    parts = [PARTS[name] for name in options.parts]
    result = {"models": {size: measure(Model(size, options.device), parts) for size in options.millions.split(",")}}
    print(features(result), json.dumps(result), sep="\n")


if __name__ == "__main__":
    main()

"""Run the script once, alone or on real nodes of this machine, and return its loss and time."""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import re
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path

from adpsgd_cli.demo.cluster import HOST, free_ports
from adpsgd_node.config import child_environment
from speed_up.processes import kill, wait
from speed_up.tasks import ONE, Machines, Task

READY_LIMIT_S = 900.0
END_LIMIT_S = 15.0
"""Time for the other nodes to end once the first has the run's model."""
SCRAPE_EVERY_S = 2.0


@dataclass(frozen=True, slots=True)
class Trial:
    """One run of a task."""

    task: Task
    machines: Machines
    seed: int
    step_s: float
    """Seconds that a step of the fastest machine lasts."""
    table_folder: Path
    """The folder for the data, logs and results of the table that this trial belongs to."""

    @property
    def name(self) -> str:
        return f"{self.task.name}_{self.machines.name}_seed{self.seed}"

    @property
    def data(self) -> Path:
        """The folder in which `prepare` must have written the task's data."""
        return self.table_folder / "data"

    @property
    def result_file(self) -> Path:
        return self.table_folder / f"{self.name}.json"

    def run(self) -> dict[str, float]:
        """Return the held-out loss, and the seconds from the first step to the finished model and to the last step.

        Over slow links, the result also has the chunks that the first node has sent, by their encoding.
        """
        folder = self.table_folder / self.name
        shutil.rmtree(folder, ignore_errors=True)
        homes = [folder / f"n{number}" for number in range(len(self.machines.speeds))]
        http, *addresses = (f"{HOST}:{port}" for port in free_ports(1 + len(homes)))
        chunks = _Chunks(http)

        def start(number: int) -> subprocess.Popen[bytes]:
            homes[number].mkdir(parents=True, exist_ok=True)
            with (homes[number] / "output.log").open("ab") as log:
                command = self._command(number, addresses, folder / "start", f"{HOST}:0" if number else http)
                environment = child_environment(
                    overrides={"OMP_NUM_THREADS": "1", "PYTHONPATH": str(Path(__file__).parents[1])}
                )
                return subprocess.Popen(
                    command, cwd=homes[number], env=environment, stdout=log, stderr=log, start_new_session=True
                )

        processes = [start(number) for number in range(len(homes))]
        try:
            wait(lambda: all((home / "ready").exists() for home in homes), READY_LIMIT_S, processes, folder)
            began = time.time()
            (folder / "start").touch()

            def results() -> list[Path]:
                if self.machines.exchange_steps:
                    chunks.scrape()
                return [path for home in homes if (path := home / "result.json").exists() and path.stat().st_size]

            for turn in itertools.count():
                if wait(lambda: bool(results()), self.machines.kill_every_s or math.inf, processes, folder):
                    break
                kill(processes[turn % len(homes)])
                processes[turn % len(homes)] = start(turn % len(homes))
            with contextlib.suppress(subprocess.TimeoutExpired):  # as a node that was killed just before the end
                for process in processes:
                    process.wait(END_LIMIT_S)
        finally:
            for process in processes:
                kill(process)
        ends = [json.loads(path.read_text()) for path in results()]
        first, last_step = min(ends, key=lambda end: end["ended"]), max(end["last_step"] for end in ends)
        seconds = {"seconds": first["ended"] - began, "last_step_s": last_step - began}
        return {"loss": first["loss"], **seconds, "exchange_s": self._exchange_s, **chunks.counts}

    @property
    def _exchange_s(self) -> float:
        return self.machines.exchange_steps * self.step_s

    def _command(self, number: int, addresses: list[str], start: Path, http: str) -> list[str]:
        step_s = self.step_s / self.machines.speeds[number]
        # A node copies the run's model before its first step. Over a slow link, the clock starts when all have it.
        gate = f"--go-on={start}" if self.machines.exchange_steps else f"--start={start}"
        script = [*self.task.arguments(self.data), f"--seed={self.seed}", f"--step-s={step_s}", gate]
        if self.machines.name == ONE.name:
            return [sys.executable, *script]
        network = [f"--name=n{number}", f"--listen={addresses[number]}", f"--seeds={','.join(addresses)}"]
        options = [*network, f"--http={http}", f"--run={self.name}", "--auto", f"--epochs={self.task.epochs}"]
        options += ["--allow-different=step-s"]
        if self.machines.exchange_steps:
            options += self._link_options()
        return [sys.executable, "-m", "adpsgd_cli", "up", *options, *script]

    def _link_options(self) -> list[str]:
        """Return the options of a node on a slow link.

        The link alone is to set the pace of exchanges, not the processors that all nodes share here.
        """
        two_exchanges_bits = 2 * 4 * self.task.values
        link = f"--emulate-link-mbps={two_exchanges_bits / self._exchange_s / 1e6}"
        return [link, "--max-slowdown=100"]


class _Chunks:
    """The latest counts of `adpsgd_chunks_sent_total` of one node."""

    def __init__(self, http: str) -> None:
        self.counts: dict[str, float] = {}
        self._http, self._scraped_at = http, -math.inf

    def scrape(self) -> None:
        """Read the counts, unless that was done a moment ago or the node has ended."""
        if time.monotonic() < self._scraped_at + SCRAPE_EVERY_S:
            return
        self._scraped_at = time.monotonic()
        with contextlib.suppress(OSError), contextlib.closing(HTTPConnection(self._http, timeout=5)) as node:
            node.request("GET", "/metrics")
            found = re.findall(r'adpsgd_chunks_sent_total{encoding="(\w+)"} (\S+)', node.getresponse().read().decode())
            self.counts |= {encoding: float(count) for encoding, count in found}

"""Run an unchanged script under plain Python or on nodes of this machine, and collect what its probe has recorded."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

__all__ = ["WORKLOADS", "Bench", "Machine", "RunError", "Script"]

WORKLOADS = Path(__file__).with_name("workloads")
COMMAND = (sys.executable, "-m", "adpsgd_cli")
LOG_LINES = 12
UNFINISHED = 75


class RunError(Exception):
    """A script or a node has not done what it should. The message has the end of its log."""


@dataclass(frozen=True, slots=True)
class Script:
    file: Path
    arguments: tuple[str, ...] = ()

    def with_seed(self, seed: int) -> Script:
        return Script(self.file, (*self.arguments, f"--seed={seed}"))


class Machine:
    """One script in a folder of its own, under plain Python or with a node."""

    def __init__(self, folder: Path, command: Sequence[str], environment: Mapping[str, str], limit_s: float) -> None:
        self.folder = folder
        self.began_s = self.ended_s = 0.0
        self._command, self._environment = command, environment
        self._deadline = time.monotonic() + limit_s
        self._read_from = 0
        self.start()

    def start(self) -> None:
        with (self.folder / "log.txt").open("ab") as log:
            self._read_from, self.began_s = log.tell(), time.time()
            self._process = psutil.Popen(
                self._command, cwd=self.folder, env=self._environment, stdout=log, stderr=subprocess.STDOUT
            )

    @property
    def log(self) -> str:
        """The output of the latest start."""
        return (self.folder / "log.txt").read_bytes()[self._read_from :].decode(errors="replace")

    def progress(self) -> tuple[int, int]:
        """Return how many iterations the latest start has made, and how many backward passes."""
        made, real = [("0", "0"), *re.findall(r"PROGRESS (\d+) (\d+)\n", self.log)][-1]
        return int(made), int(real)

    def wait_until(self, has_happened: Callable[[], bool], what: str) -> None:
        while not has_happened():
            if self._process.poll() is not None and not has_happened():
                raise self.error(f"ended with code {self._process.returncode} before {what}")
            if time.monotonic() > self._deadline:
                raise self.error(f"took too long until {what}")
            time.sleep(0.05)  # between two looks

    def exit_code(self) -> int:
        self.wait_until(lambda: self._process.poll() is not None, "its end")
        self.ended_s = self.ended_s or time.time()
        return int(self._process.returncode)

    def wait_for_code(self, expected: int) -> None:
        self.ended_s = 0.0
        if (code := self.exit_code()) != expected:
            raise self.error(f"ended with code {code}, not {expected}")

    def result(self) -> dict[str, Any]:
        """Wait for the end, and return what the probe has recorded."""
        self.wait_for_code(0)
        found: dict[str, Any] = json.loads((self.folder / "probe.json").read_text())
        found["start_s"], found["end_s"] = found["began"] - self.began_s, self.ended_s - found["ended"]
        found["warnings"] = re.findall(r"^.*\b(?:WARNING|ERROR)\b.*$", self.log, re.MULTILINE)
        return found

    def metric(self, name: str, label: str = "") -> float:
        """Return the sum of a metric's series that have a label, as they were at the script's end."""
        lines = (self.folder / "metrics.txt").read_text().splitlines()
        return sum(float(line.split()[-1]) for line in lines if re.match(rf"{name}[ {{]", line) and label in line)

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Keep the script from beginning an iteration."""
        (self.folder / "hold").touch()
        yield
        (self.folder / "hold").unlink()

    def stop(self) -> None:
        self._process.terminate()

    def kill(self) -> None:
        if self._process.poll() is None:
            for process in (self._process, *self._process.children(recursive=True)):
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
            self._process.wait()

    def close(self) -> None:
        """End the processes, and delete the models, of which a large workload writes tens of gigabytes."""
        self.kill()
        for log in self.folder.glob("runs/*/*/node.log"):
            log.rename(self.folder / "node.log")
        for path in self.folder.iterdir():
            if path.is_dir():
                shutil.rmtree(path, ignore_errors=True)
            elif path.suffix == ".pt":
                path.unlink()

    def error(self, what: str) -> RunError:
        lines = [line[:300] for line in self.log.splitlines() if "PROGRESS" not in line]
        return RunError("\n".join([f"{self.folder.name} {what}:", *lines[-LOG_LINES:]]))


class Bench:
    """Starts machines, each with a folder and ports of its own. Several threads may use it."""

    def __init__(self, folder: Path, *, small: bool, on_gpu: bool, first_port: int, limit_s: float) -> None:
        self.small, self.on_gpu = small, on_gpu
        self._folder, self._limit_s = folder, limit_s
        self._writing = threading.Lock()
        self._ports = itertools.count(first_port)
        # As a module of the project, the probe would be a part of the script's state, which a restart restores.
        (installed := folder / "site-packages").mkdir()
        shutil.copyfile(WORKLOADS / "probe.py", installed / "probe.py")
        self._environment = {
            **os.environ,
            "PYTHONPATH": os.pathsep.join([str(installed), os.environ["PYTHONPATH"]]),
            **({"PROBE_SMALL": "1"} if small else {}),
            **({} if on_gpu else {"CUDA_VISIBLE_DEVICES": ""}),
            "PROBE_TOKENS": str(folder / "tokens.pt"),
            "PROBE_HOLD": "hold",
            "PYTHONUNBUFFERED": "1",
            "HF_HUB_OFFLINE": "1",
            "HF_HUB_DISABLE_TELEMETRY": "1",
        }
        subprocess.run([*COMMAND, "key", "new", str(folder / "run.key")], check=True, capture_output=True)

    def write_tokens(self) -> None:
        sizes = ("400000", "512") if self.small else ("8000000", "16384")
        with self._writing:
            if not (file := self._folder / "tokens.pt").exists():
                subprocess.run([sys.executable, WORKLOADS / "tokens.py", file, *sizes], check=True)

    @contextlib.contextmanager
    def plain(self, name: str, script: Script) -> Iterator[Machine]:
        with contextlib.closing(self._start(name, [sys.executable], script, {})) as machine:
            yield machine

    @contextlib.contextmanager
    def two_nodes(self, name: str, script: Script, *, idle_s: float = 0.0) -> Iterator[tuple[Machine, Machine]]:
        """Start two nodes with the default settings and a key.

        idle_s: if given, the second node leaves the GPU alone. It sleeps so long in each real iteration, and starts an
            exchange after each step.
        """
        seed_port = next(self._ports)
        options, variables = [f"--seeds=127.0.0.1:{seed_port}"], {}
        if idle_s:
            options += ["--exchanges-per-step=1", "--max-slowdown=100"]
            variables = {"PROBE_IDLE_S": str(idle_s), "CUDA_VISIBLE_DEVICES": ""}
        with (
            contextlib.closing(self._node(name, "a", script, seed_port, [], {})) as first,
            contextlib.closing(self._node(name, "b", script, next(self._ports), options, variables)) as second,
        ):
            yield first, second

    def _node(
        self, run: str, name: str, script: Script, port: int, options: list[str], variables: dict[str, str]
    ) -> Machine:
        http = f"127.0.0.1:{next(self._ports)}"
        launcher = [*COMMAND, "up", f"--run={run}", f"--name={name}", f"--key-file={self._folder / 'run.key'}"]
        launcher += [f"--listen=127.0.0.1:{port}", f"--http={http}", "--wait-for-nodes=2", *options, "--auto"]
        return self._start(f"{run}.{name}", launcher, script, variables | {"PROBE_METRICS": f"http://{http}/metrics"})

    def _start(self, name: str, launcher: list[str], script: Script, variables: dict[str, str]) -> Machine:
        folder = self._folder / name
        folder.mkdir()
        shutil.copyfile(script.file, folder / "train.py")
        command = [*launcher, "train.py", *script.arguments]
        return Machine(folder, command, self._environment | variables, self._limit_s)

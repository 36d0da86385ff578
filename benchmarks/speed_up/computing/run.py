"""Run one cell on the first two cores of this machine, and return its loss, its time and its steps."""

from __future__ import annotations

import contextlib
import json
import math
import os
import re
import shutil
import statistics
import subprocess
import sys
import termios
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from adpsgd_cli.demo.cluster import HOST, free_ports
from adpsgd_node.config import JOIN_VARIABLE, child_environment
from speed_up.computing.cells import Cell, Kind
from speed_up.processes import kill, wait

ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "PYTHONPATH": str(Path(__file__).parents[2]),
    "TERM": "xterm",
    "HF_HUB_DISABLE_TELEMETRY": "1",
}
WITH_NODES = (Kind.NODES, Kind.OTHER)
LOG = "output.log"
START_LIMIT_S, RUN_LIMIT_S = 300.0, 1800.0
BYTES = {"bytes": 1, "kB": 1e3, "MB": 1e6, "GB": 1e9, "TB": 1e12}


def run(cell: Cell, folder: Path, *, small: bool, bin_folder: Path) -> dict[str, Any]:
    """Return the result of a cell. Logs go into `folder`, which is emptied first. Raises `RuntimeError` on failure.

    bin_folder: has the command `adpsgd-node` that nodes are started with.
    """
    scripts = [cell.script(folder.parent, small=small)] * (1 if cell.kind in (Kind.PLAIN, Kind.ALONE) else 2)
    homes = run_scripts(scripts, cell.kind, cell.name, folder, bin_folder)
    return combined(homes) | (from_terminals([_shown(home) for home in homes]) if cell.kind in WITH_NODES else {})


def run_scripts(scripts: list[list[str]], kind: Kind, name: str, folder: Path, bin_folder: Path) -> list[Path]:
    """Run scripts to their ends, each in a new folder within `folder`, and return these folders. name: of the run."""
    shutil.rmtree(folder, ignore_errors=True)
    homes, ports = [folder / f"n{number}" for number in range(len(scripts))], free_ports(len(scripts))
    with contextlib.ExitStack() as stack:
        processes: list[subprocess.Popen[bytes]] = []
        for number, (home, script) in enumerate(zip(homes, scripts, strict=True)):
            command, variables = [sys.executable, *script], {}
            if kind is Kind.DDP:
                variables = {"MASTER_ADDR": HOST, "MASTER_PORT": str(ports[0]), "WORLD_SIZE": "2", "RANK": str(number)}
                variables |= {"GLOO_SOCKET_IFNAME": "lo", "LOCAL_RANK": "0"}
            elif kind in (*WITH_NODES, Kind.ALONE):
                # README's two commands. The other options keep apart two nodes on one machine, and allow unequal ones.
                own = [f"--name={home.name}", f"--listen={HOST}:{ports[number]}", f"--http={HOST}:0"]
                first = ["--invite", "--auto", f"--run={name}", "--allow-different=all"]
                command = [str(bin_folder / "adpsgd-node"), "up", *own, *([] if number else first), *script]
                if number:
                    wait(lambda: bool(_token(homes[0])), START_LIMIT_S, processes, folder)
                    variables = {JOIN_VARIABLE: _token(homes[0])}
            processes.append(stack.enter_context(_started(command, home, number, variables)))
        if any(process.wait(RUN_LIMIT_S) for process in processes):
            raise RuntimeError(f"a process has failed; its log is in {folder}")
    return homes


def combined(homes: list[Path]) -> dict[str, Any]:
    """Return the worst loss of the scripts, and the time from the first step of any until all have their model."""
    results = [json.loads((home / "result.json").read_text()) for home in homes]
    losses, began = [one["loss"] for one in results], [one["began"] for one in results]
    return {
        "loss": max(losses) if all(map(math.isfinite, losses)) else math.inf,
        "seconds": max(one["ended"] for one in results) - min(began),
        "late_s": max(began) - min(began),
        "parameters": results[0]["parameters"],
        "steps": [one["steps"] for one in results],
        "steps_per_s": [one["steps_per_s"] for one in results],
    }


def from_terminals(texts: list[str]) -> dict[str, float | None]:
    """Return the speed-ups in the nodes' live lines and summaries, as medians, and the bytes that all have sent."""
    text = "\n".join(texts)
    live = [float(found) for found in re.findall(r"2 machines ([\d.]+)x", text)]
    final = [float(found) for found in re.findall(r"The run was about ([\d.]+) times", text)]
    amounts = re.findall(r"this machine sent ([\d.,]+) (\w+)", text)
    sent = [float(count.replace(",", "")) * BYTES[unit] for count, unit in amounts]
    if len(sent) != len(texts):
        raise RuntimeError("a node has not trained, as its terminal shows no summary")
    return {
        "shown_live": statistics.median(live) if live else None,
        "shown_at_end": statistics.median(final) if final else None,
        "sent_bytes": sum(sent),
    }


def _shown(home: Path) -> str:
    return (home / LOG).read_text(errors="replace")


def _token(home: Path) -> str:
    found = re.search(rf"{JOIN_VARIABLE}=(\S+) ", _shown(home))
    return found[1] if found else ""


@contextlib.contextmanager
def _started(command: list[str], home: Path, core: int, variables: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command on one core, and in a terminal, as only there a node shows its token and its live line."""
    home.mkdir(parents=True)
    (home / LOG).touch()
    cores = sorted(os.sched_getaffinity(0))
    leader, terminal = os.openpty()
    termios.tcsetwinsize(terminal, (40, 200))
    process = subprocess.Popen(
        # A node draws its live line only on its controlling terminal.
        ["setsid", "--ctty", "taskset", "--cpu-list", str(cores[core % len(cores)]), *command],
        cwd=home,
        env=child_environment(overrides=ENVIRONMENT | variables),
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
    )
    os.close(terminal)
    copying = threading.Thread(target=_copy, args=(leader, home / LOG), daemon=True)
    copying.start()
    try:
        yield process
    finally:
        kill(process)
        copying.join(START_LIMIT_S)


def _copy(leader: int, file: Path) -> None:
    """Copy what a terminal shows into a file, until reading fails as all processes have closed the terminal."""
    with open(leader, "rb", buffering=0) as terminal, file.open("ab", buffering=0) as log, contextlib.suppress(OSError):
        shutil.copyfileobj(terminal, log)

"""Run the script of one cell, under plain Python or on real nodes of this machine, and return its loss and steps."""

from __future__ import annotations

import contextlib
import json
import math
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from adpsgd_cli.demo.cluster import HOST, free_ports
from adpsgd_node.config import child_environment
from speed_up.pretrained.cells import Cell
from speed_up.processes import kill, wait

STAGED = Path(__file__).with_name("staged")
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "TOKENIZERS_PARALLELISM": "false",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    # By default, glibc returns each large gradient to the kernel. The page faults then take a third of a step.
    "MALLOC_MMAP_MAX_": "0",
    "MALLOC_TRIM_THRESHOLD_": str(2**31),
}
STOP_LIMIT_S = 120.0


def run(cell: Cell, folder: Path, *, small: bool) -> dict[str, Any]:
    """Return the result of a cell. Logs go into `folder`, which is emptied first. Raises `RuntimeError` on failure."""
    shutil.rmtree(folder, ignore_errors=True)
    if cell.nodes:
        return _run_nodes(cell, folder, small=small)
    with _started([sys.executable, *cell.script(small=small)], folder, {}) as process:
        if process.wait():
            raise RuntimeError(f"the script has failed; its log is in {folder}")
    return _script_result(folder)


def _run_nodes(cell: Cell, folder: Path, *, small: bool) -> dict[str, Any]:
    homes = [folder / f"n{number}" for number in range(cell.nodes)]
    addresses = [f"{HOST}:{port}" for port in free_ports(2 * cell.nodes)]
    seeds, pages = addresses[: cell.nodes], addresses[cell.nodes :]
    options = [
        *("--auto", f"--run={cell.name}", f"--seeds={','.join(seeds)}", *cell.node_options),
        # On shared cores, --max-slowdown would allow far fewer exchanges than machines of their own make.
        *("--max-slowdown=100", *cell.recipe.exchange_options),
        # With --stay, a node still serves its metrics when its script has ended.
        *("--checkpoint-interval=0", "--max-restarts=0", "--stay"),
    ]
    environment = {"PYTHONPATH": os.pathsep.join([str(STAGED), *_python_path()])}
    with contextlib.ExitStack() as stack:
        processes = []
        for home, listen, page in zip(homes, seeds, pages, strict=True):
            own = [f"--name={home.name}", f"--listen={listen}", f"--http={page}"]
            command = [sys.executable, "-m", "adpsgd_cli", "up", *own, *options, *cell.script(small=small)]
            processes.append(stack.enter_context(_started(command, home, environment)))
        wait(lambda: all((home / "result.json").exists() for home in homes), math.inf, processes, folder)
        # The processor time of a script is known only once its daemon has reaped it.
        wait(lambda: all(_processor_s(process)[1] for process in processes), STOP_LIMIT_S, processes, folder)
        for home, page in zip(homes, pages, strict=True):
            (home / "metrics.txt").write_text(_metrics(page))
        daemons_s, scripts_s = map(sum, zip(*map(_processor_s, processes), strict=True))
        for process in processes:
            process.terminate()
        if any(process.wait(STOP_LIMIT_S) for process in processes):
            raise RuntimeError(f"a node has failed; its log is in {folder}")
    if not all((home / "staged").exists() for home in homes):
        raise RuntimeError(f"the nodes have not used the staged buffer: adapt {STAGED / 'sitecustomize.py'}")
    return node_results(homes) | {"daemons_s": daemons_s, "scripts_s": scripts_s}


def node_results(homes: list[Path]) -> dict[str, Any]:
    """Return the highest loss of the nodes, their steps, and their mean steps between two exchanges (None: never)."""
    steps, exchanges = [], 0.0
    for home in homes:
        families = text_string_to_metric_families((home / "metrics.txt").read_text())
        for sample in (sample for family in families for sample in family.samples):
            if sample.name == "adpsgd_steps_total":
                steps.append(int(sample.value))
            elif sample.name == "adpsgd_exchanges_total" and sample.labels["outcome"] == "complete":
                exchanges += sample.value
    losses = [_script_result(home)["loss"] for home in homes]
    return {
        "loss": math.nan if any(map(math.isnan, losses)) else max(losses),
        "node_steps": steps,
        "steps_between_exchanges": sum(steps) / exchanges if exchanges else None,
    }


def _script_result(home: Path) -> dict[str, Any]:
    result: dict[str, Any] = json.loads((home / "result.json").read_text())
    return result


@contextlib.contextmanager
def _started(command: list[str], home: Path, environment: dict[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    home.mkdir(parents=True)
    whole = child_environment(overrides=ENVIRONMENT | {"PYTHONPATH": os.pathsep.join(_python_path())} | environment)
    with (home / "output.log").open("wb") as log:
        process = subprocess.Popen(command, cwd=home, env=whole, stdout=log, stderr=log, start_new_session=True)
    try:
        yield process
    finally:
        kill(process)


def _python_path() -> list[str]:
    """Return the folders of PYTHONPATH as absolute paths, as each process runs in a folder of its own."""
    return [os.path.abspath(folder) for folder in os.environ.get("PYTHONPATH", "").split(os.pathsep) if folder]


def _metrics(address: str) -> str:
    with contextlib.closing(HTTPConnection(address, timeout=STOP_LIMIT_S)) as node:
        node.request("GET", "/metrics")
        return node.getresponse().read().decode()


def _processor_s(process: subprocess.Popen[bytes]) -> tuple[float, float]:
    """Return the processor seconds of a daemon, and those of its children that have ended."""
    fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
    user, system, children_user, children_system = (int(ticks) / os.sysconf("SC_CLK_TCK") for ticks in fields[11:15])
    return user + system, children_user + children_system

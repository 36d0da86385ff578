"""Measure how much host memory a node takes for each parameter, beside what its script takes alone.

    PYTHONPATH=tests python benchmarks/memory.py

Two models of different sizes are trained with AdamW without a node, and by two nodes that exchange them. What a node
adds to the larger one, less what it adds to the smaller one, is for their parameters: programs and libraries cancel
out, and so does the simulated device's own memory. Memory is the proportional set size, in which pages that daemon and
script share count once, at its peak. Prints one JSON object.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from cluster import SCRIPT, Cluster

STEPS = 10
LOOKS, POLL_S = 40, 0.05
LIMIT_S = 600.0
PLACES = {"cpu": "the CPU", "sim": "the simulated device"}


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure the host memory of a node for each parameter.")
    parser.add_argument("--widths", type=int, nargs=2, default=[1024, 4096], help="of the models, square matrices")
    parser.add_argument(
        "--models", nargs="+", default=["cpu:float32", "cpu:bfloat16", "sim:float32"], help="each as DEVICE:DTYPE"
    )
    options = parser.parse_args()
    parameters = options.widths[1] ** 2 - options.widths[0] ** 2
    models = {}
    for model in options.models:
        device, dtype = model.split(":")
        if device == "sim":
            device = importlib.import_module("support.sim_device").device_for_tests()  # compiles it, or finds a GPU
        added = [measure(width, device, dtype) for width in options.widths]
        steady, peak = ((larger - smaller) / parameters for smaller, larger in zip(*added, strict=True))
        models[f"{dtype} on {PLACES.get(device, device)}"] = {"training": steady, "checkpoint": peak}
    print(json.dumps({"models": models}))


def measure(width: int, device: str, dtype: str) -> tuple[float, float]:
    """Return the bytes that a node adds to its script: as a rule, and while it writes a checkpoint."""
    script = ["--adamw", f"--device={device}", f"--dtype={dtype}"]
    with tempfile.TemporaryDirectory(prefix="adpsgd-bench-") as name:
        folder = Path(name)
        alone = alone_bytes(folder / "alone.steps", width, script)
        with Cluster(folder, 2, 50.0, width, options=["--checkpoint-interval=0"], script_options=script) as cluster:
            cluster.wait_for_training(STEPS, LIMIT_S)
            node = cluster.nodes[0]
            pids = node.daemon.pid, int(node.log.read_text().split(maxsplit=1)[0])
            steady = max(sample_memory(lambda number: number < LOOKS, pids))
            peak = max(while_checkpointing(folder, pids))
    return steady - alone, peak - alone


def alone_bytes(log: Path, width: int, script: list[str]) -> float:
    """Return the memory of the script without a node, in bytes."""
    command = [sys.executable, str(SCRIPT), "--alone", "--step-ms=50", f"--width={width}", f"--log={log}", *script]
    trainer = subprocess.Popen(command)
    try:
        until = time.monotonic() + LIMIT_S
        while not log.exists() or len(log.read_text().splitlines()) < STEPS:
            if time.monotonic() > until or trainer.poll() is not None:
                raise TimeoutError("the script does not train")
            time.sleep(0.25)  # between two looks
        return max(sample_memory(lambda number: number < LOOKS, [trainer.pid]))
    finally:
        trainer.kill()
        trainer.wait()


def while_checkpointing(folder: Path, pids: Iterable[int]) -> list[float]:
    """Return the memory of these processes, sampled while the node writes a checkpoint."""
    command = [sys.executable, "-m", "adpsgd_cli", "checkpoint", "node-0", "--run=bench", f"--timeout={LIMIT_S}"]
    environment = {**os.environ, "XDG_RUNTIME_DIR": str(folder)}
    writing = threading.Thread(target=lambda: subprocess.run(command, env=environment, check=True, capture_output=True))
    writing.start()
    looks = sample_memory(lambda _: writing.is_alive(), pids)
    writing.join()
    return looks


def sample_memory(goes_on: Callable[[int], bool], pids: Iterable[int]) -> list[float]:
    """Sample the memory of some processes together, in bytes, as long as `goes_on(number of samples)` is true."""
    looks: list[float] = []
    while goes_on(len(looks)):
        looks.append(sum(map(proportional_bytes, pids)))
        time.sleep(POLL_S)  # between two looks
    return looks


def proportional_bytes(pid: int) -> int:
    """Return the proportional set size of a process (proc_pid_smaps(5))."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has ended, as is said below
        for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
            if line.startswith("Pss:"):
                return 1024 * int(line.split()[1])
    raise RuntimeError(f"process {pid} has ended")


if __name__ == "__main__":
    main()

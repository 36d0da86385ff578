"""Time a whole run of two nodes with models of growing size: start, exchange, checkpoint, finish.

    python benchmarks/sizes.py --millions 1,8,64,500

Times and memory should grow no faster than the model. Memory is the proportional set size of both daemons and both
scripts together, at its peak. Prints one JSON object.
"""

from __future__ import annotations

import argparse
import json
import math
import tempfile
import threading
import time
from pathlib import Path

from cluster import Cluster, time_command
from memory import proportional_bytes

LIMIT_S = 300.0
EXCHANGES = 3
"""Complete ones of a node until a checkpoint is asked for."""
NO_END = 10**9
"""Samples; the target is lowered once all has been seen."""


def main() -> None:
    parser = argparse.ArgumentParser(description="Time a run's parts, and measure its memory, by the model's size.")
    parser.add_argument("--millions", default="1,8,64,500", help="of float32 parameters, a comma between two sizes")
    options = parser.parse_args()
    widths = {millions: math.isqrt(round(float(millions) * 1e6)) for millions in options.millions.split(",")}
    print(json.dumps({"models": {millions: measure(width) for millions, width in widths.items()}}))


def measure(width: int) -> dict[str, float]:
    """Run two nodes whose model is a matrix [width, width]; return the figures of that run."""
    with tempfile.TemporaryDirectory(prefix="adpsgd-bench-") as name:
        folder, began = Path(name), time.monotonic()
        # Both nodes share these processors, of which each would leave the most to its trainer.
        flags = [f"--samples={NO_END}", "--checkpoint-interval=0", "--max-slowdown=100"]
        with Cluster(folder, 2, 50.0, width, options=flags) as cluster:
            node = cluster.nodes[0]
            memory = Memory([each.daemon.pid for each in cluster.nodes])
            cluster.wait_for_training(1, LIMIT_S)
            memory.pids += [int(each.log.read_text().split(maxsplit=1)[0]) for each in cluster.nodes]
            trains_s = min(each.steps()[0] for each in cluster.nodes) - began
            while node.exchanges() < EXCHANGES:
                time.sleep(0.25)  # between two looks
            exchange_s = node.metric("adpsgd_exchange_seconds_sum") / node.metric("adpsgd_exchange_seconds_count")
            checkpoint_s = time_command(folder, "checkpoint", node.name, "--run=bench")
            began = time.monotonic()
            time_command(folder, "set", node.name, "--run=bench", "--samples=1")
            for each in cluster.nodes:
                assert each.daemon.wait(LIMIT_S) == 0, each.last_lines()
            return {
                "first_step_s": trains_s,
                "exchange_s": exchange_s,
                "checkpoint_s": checkpoint_s,
                "end_s": time.monotonic() - began,
                "peak_bytes": memory.peak(),
            }


class Memory:
    """Records the peak memory of some processes together."""

    def __init__(self, pids: list[int]) -> None:
        self.pids = pids
        self._most = 0
        self._over = threading.Event()
        self._watching = threading.Thread(target=self._watch, daemon=True)
        self._watching.start()

    def peak(self) -> int:
        """Stop measuring; return the largest number of bytes."""
        self._over.set()
        self._watching.join()
        return self._most

    def _watch(self) -> None:
        while not self._over.wait(0.5):
            try:
                self._most = max(self._most, sum(map(proportional_bytes, self.pids)))
            except RuntimeError:  # one has ended, and the others are about to
                return


if __name__ == "__main__":
    main()

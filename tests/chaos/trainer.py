"""Train a task at the pace that the suite sets, so that a run lasts as long as its faults.

The pace file, once it exists, says which fraction of the target is due at which time of the machine's monotonic clock.
A node steps fast if the run is behind this plan, and slowly if it is ahead; it never stops. A plan of no duration means
as fast as possible. Steps that took long, apart from this pause, are logged: no node may wait for another.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import sys
import time
import zlib
from collections.abc import Iterator
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import adpsgd_node

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from chaos.plan import HELD_OUT_FILE, ROWS_FILE, TaskName
from chaos.task import Digits, make_task

FAST_S, SLOW_S = 0.1, 2.0
"""Seconds to pause after a step if the run is behind its plan, and if it is just ahead."""
AHEAD = 0.01
"""Fraction of the target by which the run may be ahead before the pause grows: if faults take longer than planned, the
run must not finish before they end."""
SLOW_STEP_S = 1.0
EVEN_S = 0.5
"""Pause in a run with set-backs: an outlier is found after a number of steps."""
PASS_REPEATS = 4
"""An epoch of `passes` has each image so many times. A shorter one would be too short for an agreement."""


class Pace:
    """Computes the pause after a step."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._read_ns = 0
        self._begin_s, self._duration_s, self._first, self._last = 0.0, 1.0, 0.0, 0.0

    def pause_s(self, fraction: float) -> float:
        """Return the seconds to pause; `fraction`: the part of the target that is done."""
        self._look()
        if self._duration_s == 0:
            return 0.0
        passed = min(1.0, (time.monotonic() - self._begin_s) / self._duration_s)
        ahead = fraction - (self._first + (self._last - self._first) * passed)
        return FAST_S if ahead < 0 else SLOW_S * (1 + ahead / AHEAD)

    def _look(self) -> None:
        with contextlib.suppress(FileNotFoundError):  # there is no plan yet: keep the pace
            changed_ns = self._path.stat().st_mtime_ns
            if changed_ns != self._read_ns:
                plan = json.loads(self._path.read_text())
                self._begin_s, self._duration_s = plan["begin_s"], plan["duration_s"]
                self._first, self._last = plan["fractions"]
                self._read_ns = changed_ns


def assigned(node: adpsgd_node.Node, size: int, batch_size: int, path: Path) -> Iterator[torch.Tensor]:
    """Yield the indices that are assigned to this node, and write them to a file."""
    with path.open("a", buffering=1) as file:
        while True:
            for rows in DataLoader(range(size), batch_size, sampler=node.sampler(range(size))):
                print(*rows.tolist(), file=file)
                yield rows


def passes(node: adpsgd_node.Node, task: Digits, batch_size: int) -> Iterator[torch.Tensor]:
    """Yield the indices of each batch of pass after pass, and validate in between."""
    loader = node.loader(DataLoader(range(PASS_REPEATS * task.dataset_size), batch_size, shuffle=True))
    while True:
        yield from (rows % task.dataset_size for rows in loader)
        task.held_out_loss()


def shard(model: nn.Module, ranks: int) -> None:
    """Divide the model among the ranks."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (ranks,))
    for layer in (*model, model):
        fully_shard(layer, mesh=mesh)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--pace", type=Path, required=True)
    parser.add_argument("--losses", type=Path, required=True)
    parser.add_argument("--slow-steps", type=Path, required=True, help="gets the seconds that slow steps took")
    parser.add_argument("--steady", action="store_true", help="never come to rest")
    parser.add_argument("--task", type=TaskName, required=True)
    parser.add_argument("--seed", type=int, required=True, help="of the language model's initial weights")
    parser.add_argument("--batch-size", type=int, required=True)
    parser.add_argument("--sharded", action="store_true", help="shard the model among the ranks")
    parser.add_argument("--hold", type=Path, help="train assigned samples; with rate 0 while this file exists")
    parser.add_argument("--passes", action="store_true", help="train in passes over a loader, and validate after each")
    parser.add_argument("--times", type=float, default=1.0, help="factor of the learning rate")
    options = parser.parse_args()
    torch.set_num_threads(1)
    task = make_task(options.task, options.seed, options.batch_size, steady=options.steady)
    rank, ranks = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
    model = task.model
    if ranks > 1:
        dist.init_process_group("gloo")
    if options.sharded:
        shard(model, ranks)
    optimizer = task.optimizer()
    optimizer.param_groups[0]["lr"] *= options.times
    pace = Pace(options.pace)
    # One line per step, not on the disk that fills up; of several ranks, only the first one's.
    losses = (Path(os.devnull) if rank else options.losses).open("a", buffering=1)
    epoch_size = task.dataset_size * (PASS_REPEATS if options.passes else 1)
    with (
        losses,
        adpsgd_node.join(model, optimizer, batch_size=options.batch_size, dataset_size=epoch_size) as node,
    ):
        parallel = DistributedDataParallel(model) if ranks > 1 and not options.sharded else model
        task.begin(zlib.crc32(f"{node.name} {time.time_ns()}".encode()))  # each life uses another order of the data
        if options.hold:
            assert isinstance(task, Digits)
            task.train_on(assigned(node, task.dataset_size, options.batch_size, options.losses.with_name(ROWS_FILE)))
        batches = passes(node, task, options.batch_size) if options.passes else None
        while not node.should_stop:
            if batches is not None:  # before the step's time begins, as a node may wait between two epochs
                task.train_on(iter([next(batches)]))
            holds = options.hold is not None and options.hold.exists()
            began_s = time.monotonic()
            fraction = node.progress.samples / max(1, node.progress.target_samples or 1)
            for group in optimizer.param_groups:
                group["lr"] = 0.0 if holds else options.times * task.learning_rate(fraction)
            optimizer.zero_grad()
            loss = task.backward(parallel)
            optimizer.step()
            node.log(loss=loss)
            losses.write(f"{loss:.5f}\n")
            if (took_s := time.monotonic() - began_s) > SLOW_STEP_S:
                with options.slow_steps.open("a") as file:
                    file.write(f"{took_s:.1f}\n")
            if holds and isinstance(task, Digits):
                with options.losses.with_name(HELD_OUT_FILE).open("a") as file:
                    file.write(f"{task.held_out_loss()}\n")
            pause_s = 0.0 if adpsgd_node.epoch_is_skipped() else pace.pause_s(fraction)
            time.sleep(min(pause_s, EVEN_S) if options.hold else pause_s)  # so that the run lasts as long as its faults
        node.finish()
        accuracy, test_loss = task.evaluate()
        node.log(accuracy=accuracy)
        result = {"test_accuracy": accuracy, "test_loss": test_loss}
        if rank == 0:
            (node.output / "result.json").write_text(json.dumps(result) + "\n")


if __name__ == "__main__":
    main()

"""Train a small model with an emulated computing time, and write down when each step ended.

    adpsgd-node up benchmarks/timed_steps.py --log steps.txt --step-ms 50

The time is slept, so that many nodes fit on few cores: what is measured is whether a step waits for anything else. With
`--compute` it is worked through instead, by as many matrix products as took that long at the start: then a step also
feels whoever takes its processor, its own daemon included.

The log holds one line a step, seconds of CLOCK_MONOTONIC, which all processes of a machine share; first comes the
process's id. A file beside it, with the suffix `.hooks`, has the processor time of the node's hooks so far.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import itertools
import math
import os
import time
from collections.abc import Iterator
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

import adpsgd_node

PRODUCT_SIZE = 192


def main() -> None:
    parser = argparse.ArgumentParser(description="Train with an emulated computing time; log the steps' times.")
    parser.add_argument("--log", type=Path, required=True)
    parser.add_argument("--step-ms", type=float, default=50.0, help="emulated computing time of one step")
    parser.add_argument("--width", type=int, default=512, help="the model has about width^2 parameters")
    parser.add_argument("--compute", action="store_true", help="compute for that time instead of sleeping")
    parser.add_argument("--products", type=int, default=0, help="compute so many matrix products a step instead")
    parser.add_argument("--dtype", choices=("float32", "bfloat16"), default="float32", help="of the parameters")
    parser.add_argument("--adamw", action="store_true", help="use AdamW, which has a state, instead of SGD")
    parser.add_argument("--device", default="cpu", help="sim is the simulated device, and needs PYTHONPATH=tests")
    parser.add_argument("--staged", action="store_true", help="copy the model, as from a GPU")
    parser.add_argument("--epoch", type=int, default=0, help="take the batches from a loader with so many in an epoch")
    parser.add_argument("--alone", action="store_true", help="train without a node")
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    dtype = getattr(torch, options.dtype)
    if options.device == "sim":
        importlib.import_module("support.sim_device").register()
    model = nn.Linear(options.width, options.width, dtype=dtype).to(options.device)
    optimizer = torch.optim.AdamW(model.parameters()) if options.adamw else torch.optim.SGD(model.parameters(), lr=0.01)
    inputs = torch.randn(8, options.width, dtype=dtype).to(options.device)
    products = options.products or (products_in(options.step_ms / 1000) if options.compute else 0)
    given = {"batch_size": 8, "staged": options.staged or None}
    marks: list[float] = []  # this thread's time before and after the optimizer's own work
    optimizer.register_step_post_hook(lambda *_: marks.append(time.thread_time()))
    hooks_s, hooks = 0.0, os.open(options.log.with_suffix(".hooks"), os.O_CREAT | os.O_WRONLY, 0o644)
    joined = contextlib.nullcontext() if options.alone else adpsgd_node.join(model, optimizer, **given)
    with joined as node, options.log.open("w", buffering=1) as log:
        optimizer.register_step_pre_hook(lambda *_: marks.append(time.thread_time()))
        log.write(f"{os.getpid()}\n")
        batches: Iterator[object] = itertools.repeat(None)
        if node is not None and options.epoch:
            loader = node.loader(DataLoader(range(8 * options.epoch), 8, shuffle=True))
            batches = itertools.chain.from_iterable(itertools.repeat(loader))
        while node is None or not node.should_stop:
            next(batches)
            if products:
                work(products)
            else:
                time.sleep(options.step_ms / 1000)  # computing, emulated
            loss = model(inputs).square().mean()
            optimizer.zero_grad()
            loss.backward()
            began = time.thread_time()
            optimizer.step()
            hooks_s += time.thread_time() - began - (marks.pop() - marks.pop())
            os.pwrite(hooks, f"{hooks_s:16.6f}".encode(), 0)
            log.write(f"{time.monotonic():.6f}\n")
        if node is not None and node.progress.target_samples:
            node.finish()
        elif node is not None:
            node.detach()  # the run has no end of its own: nothing is to be agreed on


def work(products: int) -> None:
    """Multiply matrices that fit the processor's caches."""
    matrix = torch.ones(PRODUCT_SIZE, PRODUCT_SIZE) / PRODUCT_SIZE
    for _ in range(products):
        matrix = matrix @ matrix


def products_in(seconds: float) -> int:
    """Count how many products fit into `seconds` on a processor that does nothing else: the best of a few tries."""
    best_s = math.inf
    for _ in range(20):
        began = time.perf_counter()
        work(10)
        best_s = min(best_s, (time.perf_counter() - began) / 10)
    return max(1, round(seconds / best_s))


if __name__ == "__main__":
    main()

"""What one process of the proof does; it writes what it found as JSON."""

from __future__ import annotations

import argparse
import functools
import json
import os
import time
import urllib.request
from pathlib import Path
from typing import Any

import torch
from torch import nn

import adpsgd_node
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.trainer.device.copy_engine import StreamCopyEngine
from gpu.habits import capture, scaled
from gpu.known import STEPS, gradient, largest_error, part_sizes, start_values
from gpu.pages import pages
from gpu.processes import node_settings
from gpu.ranks import ranks

MEET_LIMIT_S = 100.0


def join(options: argparse.Namespace, model: nn.Module, optimizer: torch.optim.Optimizer, **more: Any) -> Any:
    given = node_settings(Path(options.folder), options.run, options.node, options.port, options.seed_port)
    return adpsgd_node.join(model, optimizer, batch_size=1, staged=True, **{**given, **more})


def meet(options: argparse.Namespace, what: str) -> None:
    """Wait until all processes of this run have called this with the same `what`."""
    (Path(options.folder) / f"{options.run}.{what}.{options.node}").touch()
    until = time.monotonic() + MEET_LIMIT_S
    while len(list(Path(options.folder).glob(f"{options.run}.{what}.*"))) < options.nodes:
        if time.monotonic() > until:
            raise SystemExit(f"{options.node}: the others did not come to {what!r}")
        time.sleep(0.002)  # between two looks


def exchanges(options: argparse.Namespace) -> float:
    with urllib.request.urlopen(f"http://127.0.0.1:{options.port + 1}/metrics", timeout=10) as answer:
        lines = answer.read().decode().splitlines()
    counted = [line for line in lines if line.startswith("adpsgd_exchanges_total") and 'outcome="complete"' in line]
    return sum(float(line.rpartition(" ")[2]) for line in counted)


def exact(options: argparse.Namespace) -> dict[str, object]:
    """Train with known gradients, and check the final average."""
    sizes, dtype = part_sizes(options.elements), getattr(torch, options.dtype)
    start = [start_values(size, dtype) for size in sizes]
    model = nn.ParameterList([nn.Parameter(values.to(options.device, copy=True)) for values in start])
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    if options.fail_first:
        fail_to_join(options, model)
    if options.pageable:
        StreamCopyEngine._register = lambda _: None  # type: ignore[method-assign] # as where the driver refuses it
    node = join(options, model, optimizer)
    gradients = [gradient(options.node, size).to(options.device, dtype) for size in sizes]
    meet(options, "joined")
    for _ in range(STEPS[options.node]):
        for part, own in zip(model, gradients, strict=True):
            part.grad = own
        optimizer.step()
        if options.replace:
            for part in model:
                part.data = part.data.clone()
                torch.full_like(part, 1000.0)  # lies where the old parameter lay, and is gone at once
        time.sleep(options.pause_s)  # a step's computing, as asked for
    made = exchanges(options)
    meet(options, "stepped")
    node.finish()
    error = largest_error(start, list(model))
    allowed = 2e-4 if dtype is torch.float32 else 0.01
    return {"largest error": error, "allowed": allowed, "exchanges": made, "ok": error < allowed and made > 0}


def fail_to_join(options: argparse.Namespace, model: nn.Module) -> None:
    """Make `join` fail at its end: it must release what it had allocated on the device."""
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.9, dampening=0.5)
    try:
        join(options, model, optimizer, run="refused", seeds=None, algorithm="a-psgd", servers=options.node)
    except AdpsgdError as error:
        print("refused, as it should be:", error, flush=True)
    else:
        raise SystemExit("a join that cannot work was not refused")


def main() -> None:
    parser = argparse.ArgumentParser()
    for name in ("port", "seed-port", "nodes", "elements"):
        parser.add_argument(f"--{name}", type=int, default=0)
    for name in ("role", "folder", "run", "node", "result", "device"):
        parser.add_argument(f"--{name}", default="")
    parser.add_argument("--dtype", default="float32")
    parser.add_argument("--pause-s", type=float, default=0.01)
    for name in ("fail-first", "pageable", "replace", "sharded"):
        parser.add_argument(f"--{name}", type=int, default=0)
    parser.add_argument("--small", action="store_true")
    options = parser.parse_args()
    roles = {
        "pages": lambda _: pages(1 << 26 if options.small else 1 << 30),
        "exact": exact,
        "ranks": lambda _: ranks(
            options.device,
            options.node,
            options.elements,
            sharded=bool(options.sharded),
            meet=functools.partial(meet, options),
            made=functools.partial(exchanges, options),
        ),
        "capture": lambda _: capture(options.device, functools.partial(join, options), small=options.small),
        "scaled": lambda _: scaled(options.device, functools.partial(join, options)),
    }
    found = roles[options.role](options)
    if os.environ.get("RANK", "0") == "0":
        Path(options.result).write_text(json.dumps(found))


if __name__ == "__main__":
    main()

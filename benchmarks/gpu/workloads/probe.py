"""Record what a workload's iterations take on the device's own clock, and which of them have had a backward pass.

The workloads know nothing of adpsgd-node. Variables of the environment say how one runs:

| variable        | meaning                                                                                  |
|-----------------|------------------------------------------------------------------------------------------|
| `PROBE_SMALL`   | shrink the model and the data, for a CPU                                                 |
| `PROBE_IDLE_S`  | compute nothing, and sleep so long in each backward pass: a peer that only exchanges     |
| `PROBE_TOKENS`  | the file that `tokens.py` has written                                                    |
| `PROBE_HOLD`    | a file; no iteration begins while it exists                                              |
| `PROBE_METRICS` | the address of the node's metrics, which are read at the end                             |
"""

from __future__ import annotations

import functools
import itertools
import json
import os
import resource
import time
import urllib.request
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_post_hook

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
ON_GPU = DEVICE == "cuda"
SMALL = "PROBE_SMALL" in os.environ
IDLE_S = float(os.environ.get("PROBE_IDLE_S", "0"))
PRINT_EVERY = 10

_hold = Path(os.environ["PROBE_HOLD"]) if "PROBE_HOLD" in os.environ else None
_marks: list[Any] = []
"""The start of each iteration, and the end of the last: events on a GPU, else seconds."""
_passes: list[int] = []
_steps: list[int] = []
"""The iteration of each backward pass that has run, and of each optimizer step that has followed one."""
_untimed: set[int] = set()
_found: dict[str, Any] = {}


def tokens(length: int) -> Tensor:
    """Return the text as shuffled rows [count, length]."""
    rows = torch.load(os.environ["PROBE_TOKENS"]).long().unfold(0, length, length)
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]


def watch(model: nn.Module, micro_batches: int = 1) -> None:
    """Count the backward passes whose gradient reaches the model's last trained parameter."""
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    _found["micro_batches"] = micro_batches
    _found["parameter_bytes"] = sum(parameter.nbytes for parameter in model.parameters())
    _found["trained_parameters"] = sum(parameter.numel() for parameter in trained)
    watched = min(trained, key=Tensor.numel) if IDLE_S else trained[-1]
    watched.register_hook(lambda _: _passes.append(len(_marks) - 1))
    register_optimizer_step_post_hook(_note_step)
    if IDLE_S:
        _make_idle(model, watched)


def tick() -> None:
    """Note that an iteration begins."""
    while _hold is not None and _hold.exists():
        time.sleep(0.05)  # between two looks
    if len(_marks) % PRINT_EVERY == 0:
        print(f"PROGRESS {len(_marks)} {len(_passes)}", flush=True)
    _found.setdefault("began", time.time())
    _mark()


def validates() -> None:
    """Leave the present iteration out of the times."""
    _untimed.add(len(_marks) - 1)


def loop_ended() -> None:
    validates()
    _mark()
    if ON_GPU:
        torch.cuda.synchronize()
    _found["ended"] = time.time()


def report(loss: float) -> None:
    """Print all that was recorded as one JSON object."""
    pairs = itertools.pairwise(_marks)
    _found["iterations_ms"] = [begin.elapsed_time(end) if ON_GPU else 1000 * (end - begin) for begin, end in pairs]
    _found["host_bytes"] = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    _found["device_bytes"] = torch.cuda.max_memory_allocated() if ON_GPU else 0
    if address := os.environ.get("PROBE_METRICS"):
        with urllib.request.urlopen(address, timeout=30) as answer:
            Path("metrics.txt").write_bytes(answer.read())
    _found.update(loss=loss, passes=_passes, steps=_steps, untimed=[*_untimed])
    Path("probe.json").write_text(json.dumps(_found))
    print(f"held-out loss {loss:.4f}", flush=True)


def _note_step(*_: object) -> None:
    if len(_passes) > _found.get("passes_before_step", 0):
        _found["passes_before_step"] = len(_passes)
        _steps.append(len(_marks) - 1)


def _mark() -> None:
    if ON_GPU:
        _marks.append(torch.cuda.Event(enable_timing=True))
        _marks[-1].record()
    else:
        _marks.append(time.perf_counter())


class _Sleep(torch.autograd.Function):
    """A loss of 1, whose backward pass takes `IDLE_S` and gives one parameter noise for a gradient."""

    @staticmethod
    def forward(context: Any, parameter: Tensor) -> Tensor:
        context.like = parameter.detach()
        return torch.ones(())

    @staticmethod
    def backward(context: Any, *_: Tensor) -> Tensor:
        time.sleep(IDLE_S)  # simulated compute
        return 1e-3 * torch.randn_like(context.like)


def _make_idle(model: nn.Module, parameter: Tensor) -> None:
    @functools.wraps(model.forward)  # a Trainer reads the signature
    def forward(*given: Any, **_: Any) -> Any:
        loss = _Sleep.apply(parameter)
        return loss.view(1, 1, 1) if given else {"loss": loss}

    model.forward = forward
    nn.functional.cross_entropy = lambda logits, *_, **__: logits.sum()

"""Note what a script does, and what of it is computed. The script imports a copy of this file.

The model has a parameter `marks` with an entry for each row, and the loss has the mean of a batch's entries. So the
gradient of `marks` shows which rows a backward pass or an update has had, and with which weight. Each batch also has a
random *serial number*, by which a copy differs from a batch that was loaded.
"""

from __future__ import annotations

import hashlib
import importlib
import json
import logging
import os
import time
from collections.abc import Sequence
from typing import Any

import torch

SLOW_S = 0.4
"""How long a real iteration takes while the trial waits for another node."""

# A node reads no object of `logging`, and does not see `os.open`, so the observer has no influence on a restart.
_own = logging.Filter()


def start(folder: str, name: str, pause_s: float) -> None:
    """Note the start, and wait until the trial lets the script begin. pause_s: the time of a real backward pass."""
    _own.path, _own.pause_s, _own.rank = f"{folder}/{name}", pause_s, int(os.environ.get("RANK", "0"))
    _own.notes = os.open(f"{_own.path}.jsonl", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    _own.number = 0
    note("start", pid=os.getpid())
    _wait_at(-1)


def note(kind: str, **values: object) -> None:
    os.write(_own.notes, json.dumps({"kind": kind, "rank": _own.rank, "at": time.time(), **values}).encode() + b"\n")


def collate(rows: list[Any]) -> list[torch.Tensor]:
    serial = int.from_bytes(os.urandom(7), "little")
    return [*torch.utils.data.default_collate(rows), torch.full((len(rows),), serial)]


def watch(marks: torch.Tensor) -> None:
    """Note the real backward passes and updates of this parameter."""
    marks.register_hook(_backward)
    # Hooks also run in a step that changes nothing, and do not show the learning rate that the node has set.
    module = importlib.import_module("torch.optim.adam")
    adam = module.adam

    def noted(parameters: list[torch.Tensor], gradients: list[torch.Tensor], *given: Any, **named: Any) -> None:
        found = [gradient.cpu() for one, gradient in zip(parameters, gradients, strict=True) if one is marks]
        if found:
            note("update", rate=float(named["lr"]), rows=_rows(found[0]), weight=found[0].sum().item())
        elif parameters:
            note("other update", rate=float(named["lr"]))
        adam(parameters, gradients, *given, **named)

    module.adam = noted


def _backward(gradient: torch.Tensor) -> None:
    note("backward", rows=_rows(gradient.cpu()))
    time.sleep(SLOW_S if os.path.exists(f"{_own.path}.slow") else _own.pause_s)


def _rows(gradient: torch.Tensor) -> list[int]:
    return gradient.nonzero().flatten().tolist()


def iteration(number: int, batch: Sequence[torch.Tensor], optimizers: Sequence[Any], **seen: object) -> None:
    """Note an iteration before its forward pass. seen: further values that must be those of plain Python."""
    _wait_at(number)
    _own.number = number
    rates = [optimizer.param_groups[0]["lr"] for optimizer in optimizers]
    note("iteration", key=number, seen={"rates": rates, **seen}, rows=batch[2].tolist(), serial=int(batch[3][0]))


def drift(model: Any) -> float:
    """Return a number that depends only on the weights, and grows with each step."""
    return -model.marks.detach().cpu().double().mean().item()


def digest(model: Any) -> str:
    """Return digests of the parameters and of each buffer. By `state_dict`, a script would keep that model."""
    parts = [list(model.parameters()), *([buffer] for buffer in model.buffers())]
    contents = (b"".join(one.detach().cpu().numpy().tobytes() for one in part) for part in parts)
    return "-".join(hashlib.sha256(content).hexdigest()[:6] for content in contents)


def expect(what: str, found: torch.Tensor, expected: torch.Tensor) -> None:
    """Note a value that belongs to other inputs than those of the script's call."""
    if not torch.equal(found.cpu(), expected.cpu()):
        note("false value", what=what)


def expect_state(found: object, expected: object = None) -> None:
    """Note the state that an iteration finds. By default, that must be the number of the iterations before."""
    if found != (due := _own.number if expected is None else expected):
        note("false state", key=_own.number, found=found, expected=due)


def _wait_at(number: int) -> None:
    """Wait as long as the node's file `limit` has this number or a lower one."""
    if number >= _limit():
        note("held", key=number)
    while number >= _limit():
        time.sleep(0.05)  # until the next check


def _limit() -> float:
    try:
        return int(os.readlink(f"{_own.path}.limit"))
    except FileNotFoundError:
        return float("inf")

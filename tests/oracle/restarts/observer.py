"""Tell the trial where a script is, and wait for its answer. The script imports a copy of this file.

The trial can thus stop the script, or read its files, at an exact point, however busy the machine is.
"""

from __future__ import annotations

import json
import logging
import os
import socket

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

# A node reads no object of `logging`, so the observer has no influence on which epochs are replayed.
_own = logging.Filter()


def connect(path: str) -> int:
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(path)
    _own.stream = connection.makefile("rw")
    _own.fold = 0
    register_optimizer_step_pre_hook(_before_step)
    register_optimizer_step_post_hook(_after_step)
    return at("start", -1, pid=os.getpid())


def at(point: str, epoch: int, **values: object) -> int:
    """Send a note, and return its stamp: a number that no other note of the trial has."""
    print(json.dumps({"point": point, "epoch": epoch, "fold": _own.fold, **values}), file=_own.stream, flush=True)
    return int(_own.stream.readline())


def enter_fold(fold: int) -> None:
    _own.fold = fold


def began(optimizer: torch.optim.Optimizer, made: int) -> None:
    """Note the model with which the script means to train. made: the steps that it takes for done."""
    at("training begins", -1, weight=_fingerprint(optimizer)["weight"], made=made)


def stepped(
    epoch: int, model: torch.nn.Module, batch: torch.Tensor, noise: torch.Tensor | None = None, **setup: object
) -> None:
    """Note the last step, with all that it depended on. A step that has left the optimizer's state alone is a no-op."""
    setup |= {
        "data": batch[0, 0].item(),
        "modes": [module.training for module in model.modules()],
        "requires_grad": [parameter.requires_grad for parameter in model.parameters()],
        **_own.group,
    }
    point = "no-op" if _own.before["momentum"] == _own.after["momentum"] else "step"
    number = None if noise is None else int(noise[0])
    at(point, epoch, setup=setup, rows=_rows(batch), noise=number, before=_own.before, after=_own.after)


def _rows(batch: torch.Tensor) -> list[int]:
    """Return the numbers of a batch's rows. The data set may have scaled and shifted all columns."""
    one, zero, number = batch[:, 0], batch[:, 6], batch[:, 7]
    return (100 * (number - zero) / (one - zero)).round().int().tolist()


def _before_step(optimizer: torch.optim.Optimizer, *_: object) -> None:
    _own.before = _fingerprint(optimizer)


def _after_step(optimizer: torch.optim.Optimizer, *_: object) -> None:
    # The node's own hook runs after `_before_step`, and may still change these.
    _own.group = {key: optimizer.param_groups[0].get(key) for key in ("lr", "momentum", "betas", "weight_decay")}
    _own.after = _fingerprint(optimizer)


def _fingerprint(optimizer: torch.optim.Optimizer) -> dict[str, float]:
    """Return a number each for the model and the optimizer's state, by which to recognize them after a restart."""
    weight = optimizer.param_groups[0]["params"][-2]
    state = optimizer.state.get(weight, {})
    momentum = state.get("exp_avg", state.get("momentum_buffer"))
    return {
        "weight": weight.detach().double().sum().item(),
        "momentum": 0.0 if momentum is None else momentum.double().sum().item(),
    }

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
    register_optimizer_step_pre_hook(_before_step)
    register_optimizer_step_post_hook(_after_step)
    return at("start", -1, pid=os.getpid())


def at(point: str, epoch: int, **values: object) -> int:
    """Send a note, and return its stamp: a number that no other note of the trial has."""
    print(json.dumps({"point": point, "epoch": epoch, **values}), file=_own.stream, flush=True)
    return int(_own.stream.readline())


def stepped(epoch: int, model: torch.nn.Module, **setup: object) -> None:
    """Note the last step, with all that it depended on. A step that has left the optimizer's state alone is a no-op."""
    setup |= {
        "modes": [module.training for module in model.modules()],
        "requires_grad": [parameter.requires_grad for parameter in model.parameters()],
        **_own.group,
    }
    point = "no-op" if _own.before["momentum"] == _own.after["momentum"] else "step"
    at(point, epoch, setup=setup, before=_own.before, after=_own.after)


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

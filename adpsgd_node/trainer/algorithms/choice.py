"""Choose the step strategy for an algorithm. A new algorithm needs an entry here and in `daemon.algorithms.choice`."""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import nn

from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer import Header
from adpsgd_node.trainer.algorithms.baselines.a_psgd import APsgdStrategy
from adpsgd_node.trainer.algorithms.baselines.allreduce import AllReduceStrategy
from adpsgd_node.trainer.algorithms.baselines.d_psgd import DPsgdStrategy
from adpsgd_node.trainer.algorithms.baselines.world import TrainerGroup, listen
from adpsgd_node.trainer.algorithms.step_strategy import DaemonWait, StepStrategy
from adpsgd_node.trainer.device.replica import Replica
from adpsgd_node.trainer.interruptions.pause import Pause
from adpsgd_node.trainer.link import OTHER_VERSION
from adpsgd_node.wire.trainer import Attached


@dataclass(frozen=True, slots=True, kw_only=True)
class StepContext:
    """The parts of a node that a step strategy may need."""

    header: Header
    replica: Replica
    daemon_wait: DaemonWait
    pause: Pause
    model: nn.Module
    optimizers: Sequence[torch.optim.Optimizer]
    world: TrainerGroup | None
    """The connection to the trainers of the other nodes; None unless the algorithm is in `MEETING`."""
    samples: Callable[[], int] | None = None
    """Returns the samples of the current step. None if every step has the batch size given to `join`."""


def _allreduce(context: StepContext) -> StepStrategy:
    assert context.world is not None, "trainers are connected before their first step"
    return AllReduceStrategy(context.replica.exchanged, context.model, context.world, context.header, context.samples)


STRATEGIES: dict[str, Callable[[StepContext], StepStrategy]] = {
    "ad-psgd": lambda _: StepStrategy(),
    "d-psgd": lambda context: DPsgdStrategy(context.header, context.replica, context.daemon_wait, context.pause),
    "a-psgd": lambda context: APsgdStrategy(context.header, context.replica, context.daemon_wait, context.optimizers),
    "allreduce": _allreduce,
}
"""Constructors of the step strategies, by the algorithm's name as the daemon sends it."""

MEETING = frozenset({"allreduce"})
"""Algorithms whose trainers connect directly to each other."""


def listener_of(attached: Attached) -> socket.socket | None:
    """Open a port for the other trainers if the algorithm needs one, else return None."""
    return listen(attached.host) if attached.algorithm in MEETING else None


def step_strategy_of(algorithm: str, context: StepContext) -> StepStrategy:
    """Return the step strategy of this algorithm. Raises `ConfigError` if this version does not have it."""
    make = STRATEGIES.get(algorithm)
    if make is None:
        raise ConfigError(f"{OTHER_VERSION} (unknown algorithm {algorithm!r})")
    return make(context)

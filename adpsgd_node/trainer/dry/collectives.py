"""Let the ranks of a script repeat or compute a call together, if they communicate in it.

FSDP2 gathers its weights in a forward pass, DDP broadcasts its buffers, and a contrastive loss gathers features. If
only one rank computed such a call, as its inputs have changed, it would wait for the others forever.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Any

import torch
from torch import distributed


def has_ranks() -> bool:
    return distributed.is_available() and distributed.is_initialized() and distributed.get_world_size() > 1


def count_collectives() -> int:
    """Return a number that grows with each collective operation of this rank."""
    groups: Iterable[Any] = distributed.distributed_c10d._world.pg_map
    count = 0
    for group in groups:
        with contextlib.suppress(RuntimeError):  # gloo and NCCL count, but not every backend does
            count += group._get_sequence_number_for_group()
    return count


def least_of_ranks(number: int, device: torch.device) -> int:
    """Return the least of the ranks' numbers. device: that of the model, with which the script's backend works."""
    numbers = torch.tensor([number], device=device)
    distributed.all_reduce(numbers, distributed.ReduceOp.MIN)
    return int(numbers)

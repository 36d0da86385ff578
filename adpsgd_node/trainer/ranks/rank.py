"""Find out whether this process is one of several ranks of its script."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import torch.distributed as dist

from adpsgd_node.config import launched_rank, trainer_socket
from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.ring import MAX_READERS

MEETING = "rank0"
"""Name of the socket at which rank 0 accepts the other ranks. It is in the same folder as the daemon's socket."""


@dataclass(frozen=True, slots=True)
class Rank:
    """This process's place among the ranks of its node."""

    number: int
    count: int
    meeting: Path
    """Path of the socket at which rank 0 accepts the other ranks."""


def this_rank(environ: Mapping[str, str] | None = None) -> Rank | None:
    """Return this process's rank; None if the script has only one process.

    Raises `ConfigError` if the ranks cannot train under one node: they are on several machines, are too many, or were
    not started by a node.
    """
    number, count, here = launched_rank(environ)
    if dist.is_available() and dist.is_initialized():
        if count == 1:  # not started by torchrun
            here = dist.get_world_size() if _has_node_of_rank_0(environ) else 1
        number, count = dist.get_rank(), dist.get_world_size()
    if count == 1:
        return None
    if here != count:
        raise ConfigError(
            f"{count} processes on several machines train in step, but a node takes only those of one machine: start "
            "a node with the option `--ranks auto` on each machine, without a launcher. The nodes then average their "
            "models over the network. Under Slurm, unset SLURM_NTASKS before you start the node"
        )
    if count > 1 + MAX_READERS:
        raise ConfigError(f"this script has {count} ranks, and a node can have at most {1 + MAX_READERS}")
    path = trainer_socket(environ)
    if path is None:
        raise ConfigError(
            f"this script is one of {count} ranks, but no node has started them: start them with `adpsgd-node up -- "
            f"torchrun ...` instead of `torchrun ...`, or with `adpsgd-node up --ranks {count} train.py`"
        )
    return Rank(number, count, path.with_name(MEETING))


def _has_node_of_rank_0(environ: Mapping[str, str] | None) -> bool:
    """Return whether the same node has started this rank and rank 0, by comparing the paths of their nodes' sockets.

    A process group alone does not show that, because frameworks also connect the tasks of a Slurm job.
    """
    store, own = dist.distributed_c10d._get_default_store(), str(trainer_socket(environ))
    if dist.get_rank() == 0:
        store.set("adpsgd-node", own)
    return bool(store.get("adpsgd-node") == own.encode())

"""Run several trainers in threads of one process; they average gradients through torch.distributed."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import TypeVar

import numpy as np
import torch
from torch import nn

from adpsgd_node.errors import AdpsgdError
from adpsgd_node.model_buffer.header import HEADER_BYTES, Header
from adpsgd_node.trainer.algorithms.baselines.allreduce import AllReduceStrategy
from adpsgd_node.trainer.algorithms.baselines.world import TrainerGroup, listen
from adpsgd_node.trainer.tensors.inventory import take_inventory
from adpsgd_node.wire.trainer import Go
from support.patience import on_clock

__all__ = ["HOST", "LIMIT_S", "Member", "QuietLink", "together"]

HOST = "127.0.0.1"
LIMIT_S = 60.0

T = TypeVar("T")


class QuietLink:
    """A link to a daemon that sends nothing; `check` raises `news` once it is set."""

    def __init__(self) -> None:
        self.news: AdpsgdError | None = None

    def check(self) -> None:
        if self.news is not None:
            raise self.news


class Member:
    """One trainer."""

    def __init__(self, rank: int, size: int, rendezvous: str, *, keeps_own: bool = False) -> None:
        self.rank = rank
        self.header = Header(np.zeros(HEADER_BYTES, np.uint8))
        self.link = QuietLink()
        go = Go(world_size=size, rank=rank, rendezvous=rendezvous, keeps_own=keeps_own)
        self.world = TrainerGroup(go, HOST, torch.device("cpu"), 8 + rank, self.header, self.link)  # type: ignore[arg-type]

    def average(
        self, model: nn.Module, samples: Callable[[], int] | None = None, *, thaw: bool = False
    ) -> AllReduceStrategy:
        return AllReduceStrategy(take_inventory(model, thaw=thaw).exchanged, model, self.world, self.header, samples)


def together(
    size: int,
    work: Callable[[Member], T],
    before: Callable[[Member], None] = lambda _: None,
    *,
    keeps_own: bool = False,
) -> list[T]:
    """Run `work` for each of `size` trainers at the same time; return the results by rank, or raise an error.

    before: called for each trainer before they connect to each other; keeps_own: whether each node keeps its own
    buffers. The batches of the ranks have 8, 9, ... samples.
    """
    listeners = [listen(HOST) for _ in range(size)]
    rendezvous = f"{HOST}:{listeners[0].getsockname()[1]}"
    members = [Member(rank, size, rendezvous, keeps_own=keeps_own) for rank in range(size)]
    results: dict[int, T] = {}
    errors: list[BaseException] = []

    def run(member: Member) -> None:
        try:
            before(member)
            member.world.connect(listeners[member.rank])
            results[member.rank] = work(member)
        except BaseException as error:
            errors.append(error)
            for other in members:  # as their daemons would report it
                other.link.news = other.link.news or AdpsgdError(f"rank {member.rank} failed: {error}")
        finally:
            member.world.close()

    threads = [threading.Thread(target=run, args=(member,), daemon=True) for member in members]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(on_clock(LIMIT_S))
        if thread.is_alive():
            raise TimeoutError("a trainer hangs")
    if errors:
        raise errors[0]
    return [results[rank] for rank in range(size)]

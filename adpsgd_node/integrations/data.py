"""Join a run with the loader of a framework, which knows the samples of its steps and its own length."""

from __future__ import annotations

from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from adpsgd_node.model_buffer.place import DataParallelRank
from adpsgd_node.trainer.data.loader import assignment, index_sampler, plain_loader
from adpsgd_node.trainer.data.order import ALONE, length_of, order_of
from adpsgd_node.trainer.node import Node, loop_of
from adpsgd_node.trainer.ranks.rank import this_rank


def epoch_samples(loader: Any) -> int | None:
    """Return the samples in an epoch of a loader; None for a stream without a length."""
    plain, rank = plain_loader(loader), this_rank()
    if not isinstance(plain, DataLoader) or isinstance(plain.dataset, IterableDataset):
        return length_of(getattr(plain, "dataset", None)) or None
    return order_of(
        plain, index_sampler(plain), "", ALONE if rank is None else DataParallelRank(rank.number, rank.count)
    ).size


def follow_loader(node: Node, loader: Any, step_batches: int) -> None:
    """Make the first training loader of a framework yield this node's part. step_batches: batches in a step."""
    assigned = assignment(loader, loop_of(node), lenient=True)
    loop_of(node).passes.expect(
        assigned.order() if assigned is not None and assigned.has_indices else None, step_batches
    )

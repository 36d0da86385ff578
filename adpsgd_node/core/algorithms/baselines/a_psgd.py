"""Share the model among A-PSGD's parameter servers, and count their updates (Lian et al. 2015, arXiv 1506.08272).

The algorithm of section 3, with momentum mu:

    u = x_pulled - x_stepped       a worker's update: how its step changed the parameters that it had pulled
    v <- mu v + u / n              on the server, once for each push, in the order of arrival
    x <- x - v                     (Nesterov: x <- x - (u / n + mu v))

n is the number of workers. With the division by n, all workers together move the parameters as far as one node does
under the other algorithms. The staleness-aware learning rate of Zhang et al. 2016 (arXiv 1511.05950) is the same, as a
push is n - 1 pushes late on average.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from adpsgd_node.ids import NodeId
from adpsgd_node.recent import RecentDict

MAX_SERVERS = 64
MAX_WORKERS = 1024
"""Maximum number of workers that one server remembers. The one that pushed longest ago is forgotten first."""


def shards(chunk_count: int, servers: Sequence[str]) -> dict[str, range]:
    """Return the chunks of each server: contiguous and of equal size. Some get none if there are too few chunks."""
    edges = [chunk_count * place // len(servers) for place in range(len(servers) + 1)]
    return {name: range(edges[place], edges[place + 1]) for place, name in enumerate(servers)}


@dataclass(slots=True)
class _Worker:
    applied: dict[int, int] = field(default_factory=dict)
    """Number of the last push applied to each chunk."""
    completed: int = 0
    """Number of the last push that was counted."""


class AppliedPushes:
    """What one server has applied, so that a push is not applied twice when a worker repeats it after a lost answer."""

    def __init__(self) -> None:
        self.version = 0
        """Number of pushes that were applied completely."""
        self._workers: RecentDict[NodeId, _Worker] = RecentDict(MAX_WORKERS)

    def claim(self, worker: NodeId, number: int, index: int) -> bool:
        """Return whether to apply a push to a chunk, and record it. False if it, or a later one, was applied before."""
        known = self._workers[worker] = self._workers.get(worker, _Worker())
        if known.applied.get(index, 0) >= number:
            return False
        known.applied[index] = number
        return True

    def complete(self, worker: NodeId, number: int, seen: int) -> int | None:
        """Count a push whose chunks have all arrived. Returns its staleness, or None if it was counted before.

        seen: the version that the worker had pulled. A push without chunks does not count.
        """
        known = self._workers.get(worker)
        if known is None or known.completed >= number:
            return None
        staleness = max(0, self.version - seen)
        known.completed = number
        self.version += 1
        return staleness

    def forget(self, worker: NodeId) -> None:
        """Drop the records of a worker that will not push again."""
        self._workers.pop(worker, None)

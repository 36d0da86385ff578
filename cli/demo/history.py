"""Record the status of a demo's nodes over time, for the table, the result and the plot."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from adpsgd_cli.demo.cluster import Cluster, NodeProcess
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.wire.admin import Status

ASK_TIMEOUT_S = 2.0
MAX_POINTS = 20_000
"""Most points kept for one node; above that, every other one is dropped."""


@dataclass(frozen=True, slots=True)
class ProgressPoint:
    """Progress of one node at one time."""

    elapsed_s: float
    step: int
    samples_total: int
    loss: float
    consensus_distance: float


class ProgressHistory:
    """Progress of all nodes over time, and the latest full status of each."""

    def __init__(self) -> None:
        self.points: dict[str, list[ProgressPoint]] = {}
        self.latest: dict[str, Status] = {}

    def add(self, elapsed_s: float, status: Status) -> None:
        """Record the current status of one node."""
        name = status.self_member.id.name
        self.latest[name] = status
        points = self.points.setdefault(name, [])
        points.append(
            ProgressPoint(elapsed_s, status.step, status.samples_total, status.loss, status.consensus_distance)
        )
        if len(points) > MAX_POINTS:
            del points[1::2]

    @property
    def samples_total(self) -> int:
        """Samples of the whole run: the highest count that any node reports."""
        return max((status.samples_total for status in self.latest.values()), default=0)

    @property
    def samples_target(self) -> int:
        return max((status.samples_target for status in self.latest.values()), default=0)

    @property
    def steps_total(self) -> int:
        return max((status.steps_total for status in self.latest.values()), default=0)

    @property
    def exchanges_total(self) -> int:
        """Exchanges of all nodes, each counted once, where it was initiated."""
        return sum(status.exchanges_initiated for status in self.latest.values())

    @property
    def fraction(self) -> float:
        """How much of the target is reached, 0 to 1; 0 until a node reports a target."""
        return min(1.0, self.samples_total / self.samples_target) if self.samples_target else 0.0


async def poll(cluster: Cluster, history: ProgressHistory, elapsed_s: float) -> None:
    """Record the status of every running node; nodes that do not answer are skipped."""
    for status in await asyncio.gather(*(_ask(node) for node in cluster.running)):
        if status is not None:
            history.add(elapsed_s, status)


async def _ask(node: NodeProcess) -> Status | None:
    from adpsgd_node.daemon.control.admin import fetch_status  # late: imports gRPC

    if not node.socket.exists():
        return None  # still starting
    try:
        return await fetch_status(node.socket, ASK_TIMEOUT_S)
    except AdpsgdError:  # still starting, or gone: the view shows a dash
        return None

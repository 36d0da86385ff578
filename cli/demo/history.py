"""Record the status of a demo's nodes over time, and plot their loss and consensus distance from that record.

The live table and the demo's result use the same record.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from adpsgd_cli.demo.cluster import Cluster, NodeProcess
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.wire.admin import Status

ASK_TIMEOUT_S = 2.0
MAX_POINTS = 20_000
"""Most points kept for one node; above that, every other one is dropped."""

SIZE_INCHES = (9.0, 7.0)
DOTS_PER_INCH = 120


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


def draw(
    points: Mapping[str, Sequence[ProgressPoint]], killed: str | None, killed_at_s: float | None, path: Path
) -> None:
    """Write a PNG: loss above, consensus distance below (both logarithmic), one line per node."""
    from matplotlib.figure import Figure  # late: it takes half a second

    figure = Figure(figsize=SIZE_INCHES, layout="constrained")
    losses, distances = figure.subplots(2, 1, sharex=True)
    for name, series in points.items():
        label = f"{name} (killed)" if name == killed else name
        _curve(losses, [(point.elapsed_s, point.loss) for point in series], label)
        _curve(distances, [(point.elapsed_s, point.consensus_distance) for point in series], label)
    for axes, title in ((losses, "training loss"), (distances, "consensus distance (relative)")):
        axes.set_ylabel(title)
        axes.grid(alpha=0.3)
        if axes.lines:
            axes.set_yscale("log")
            axes.legend(loc="best", fontsize="small")
        if killed_at_s is not None:
            axes.axvline(killed_at_s, color="red", linestyle=":")
    distances.set_xlabel("seconds since the start")
    figure.savefig(path, dpi=DOTS_PER_INCH)


def _curve(axes: Any, pairs: Sequence[tuple[float, float]], label: str) -> None:
    drawable = [(x, y) for x, y in pairs if math.isfinite(y) and y > 0]  # a logarithmic axis cannot show 0
    if drawable:
        axes.plot(*zip(*drawable, strict=True), label=label, linewidth=1.2)

"""Write curves for TensorBoard, in one log folder per node inside its output folder."""

from __future__ import annotations

from pathlib import Path

from tensorboard.summary import Writer

from adpsgd_node.tracking.tracker import Point, TrackedNode

FLUSH_EVERY_S = 10.0


class TensorboardTracker:
    """The event files of one node. A restarted node adds a file to them."""

    def __init__(self, node: TrackedNode) -> None:
        self._folder = Path(node.folder) / "tensorboard"
        self._writer = Writer(str(self._folder))
        self._flushed_at = 0.0

    @property
    def place(self) -> str:
        return f"curves are in {self._folder}. To see them, run `tensorboard --logdir {self._folder}`"

    def add(self, point: Point) -> None:
        for name, value in point.values.items():
            self._writer.add_scalar(name, value, point.step, wall_time=point.time)
        if point.time >= self._flushed_at + FLUSH_EVERY_S:
            self._writer.flush()
            self._flushed_at = point.time

    def close(self) -> None:
        self._writer.close()

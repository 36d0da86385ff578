"""Define the interface of all trackers and the data that they get, and choose a tracker by its name.

Only the chosen tracker's client is imported. A node reports its latest values again and again, so `NewPoints` finds the
new ones, and each value is tracked once.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from importlib import import_module
from importlib.util import find_spec
from typing import Protocol

from adpsgd_node.core.run.logged_values import Logged
from adpsgd_node.errors import ConfigError

OWN_EVERY_S = 10.0
"""Seconds between two points of the curves that the node itself measures."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrackedNode:
    """The node whose curves are tracked."""

    run: str
    node: str
    identity: str
    """Unique id of this node in this run. Kept when the node restarts; differs for another run of the same name."""
    folder: str
    """The node's output folder."""


@dataclass(frozen=True, slots=True)
class Point:
    """The values of one or more curves at one step of the run."""

    step: int
    """Steps of all nodes together, so that the curves of all nodes share one axis and continue after a restart."""
    time: float
    """Seconds since the epoch."""
    values: Mapping[str, float]
    """Values by the names of their curves; may be NaN or infinite."""


class Tracker(Protocol):
    """A place to record curves. Any method may raise what its client raises."""

    @property
    def place(self) -> str:
        """Where to find the curves, as a sentence without its full stop."""

    def add(self, point: Point) -> None:
        """Record one point."""

    def close(self) -> None:
        """Write buffered points and release resources."""


class TrackerName(enum.Enum):
    """The known trackers. In lower case, a name is that of the client's package and of our extra that installs it."""

    TENSORBOARD = enum.auto()
    WANDB = enum.auto()
    MLFLOW = enum.auto()


def check_installed(name: TrackerName) -> None:
    """Raise `ConfigError` if the tracker's client is not installed."""
    package = name.name.lower()
    if find_spec(package) is None:
        raise ConfigError(
            f"tracker = {package} needs the Python package {package}, which is not installed: run "
            f"`pip install 'adpsgd-node[{package}]'` in this node's Python environment"
        )


def tracker_of(name: TrackerName, node: TrackedNode) -> Tracker:
    """Create or continue the curves of a node. Raises whatever the client raises."""
    module = import_module(f"{__package__}.{name.name.lower()}")
    tracker: Tracker = getattr(module, f"{name.name.capitalize()}Tracker")(node)  # `WandbTracker` in `wandb`
    return tracker


class NewPoints:
    """Remembers what was tracked of one node. A value that was replaced between two calls of `update` is skipped."""

    def __init__(self) -> None:
        self._drawn: dict[str, tuple[int, str]] = {}
        """By name, the step and the value that were tracked last."""
        self._own_step = 0
        self._own_at = -OWN_EVERY_S

    def update(
        self, logged: Iterable[Logged], step: int, own: Mapping[str, float], now: float, *, last: bool = False
    ) -> list[Point]:
        """Return the new points, in the order of their steps.

        logged: the last values that the script logged.
        step: the run's step of the node's `own` values. These are returned every 10 s while the run makes steps, and
            with `last`.
        now: seconds since the epoch.
        """
        values: dict[int, dict[str, float]] = defaultdict(dict)
        for entry in logged:
            shown = (entry.step, repr(entry.value))  # as text, since NaN is not equal to itself
            if self._drawn.get(entry.name) != shown:
                self._drawn[entry.name] = shown
                values[entry.step][entry.name] = entry.value
        # A negative time since the last point means that the clock was set back.
        if step != self._own_step and (last or not 0 <= now - self._own_at < OWN_EVERY_S):
            self._own_step, self._own_at = step, now
            values[step].update(own)
        return [Point(step, now, values[step]) for step in sorted(values) if values[step]]

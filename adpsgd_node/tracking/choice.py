"""Choose a tracker by its name. Only the chosen tracker's client is imported."""

from __future__ import annotations

import enum
from importlib import import_module
from importlib.util import find_spec

from adpsgd_node.errors import ConfigError
from adpsgd_node.tracking.tracker import TrackedNode, Tracker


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

"""The trainer's side of a node: everything that runs in the user's script."""

# First, as --auto patches torch once it is imported, and needs whole modules of this package for that.
import torch  # noqa: F401

from adpsgd_node.trainer.join import epoch_is_skipped, join
from adpsgd_node.trainer.node import Node
from adpsgd_node.trainer.progress import Progress, Result
from adpsgd_node.trainer.rate.schedule import ProgressLR

__all__ = ["Node", "Progress", "ProgressLR", "Result", "epoch_is_skipped", "join"]

"""Keep the earlier names of batches for the modules that still use them."""

from adpsgd_node.core.loop.passes import Batch as Draw
from adpsgd_node.core.loop.passes import Kind
from adpsgd_node.trainer.data.drawing import Decide

__all__ = ["Decide", "Draw", "Kind"]

"""Log the learning rate that suits the number of nodes, whenever more nodes train together than before."""

from __future__ import annotations

from adpsgd_node.core.rate_scale import rate_scale
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.trainer import Attach


class RateAdvice:
    """The log lines about the learning rate of one script."""

    def __init__(self, attach: Attach) -> None:
        self._optimizer, self._adaptive, self._scales = attach.optimizer, attach.adaptive, attach.scales_rate
        self._most_nodes = 1
        """The largest number of nodes for which a learning rate was logged."""
        self._log = EventLog("node")

    def update(self, nodes: int) -> None:
        """Log the suitable learning rate if more nodes train than at any call before."""
        if not self._optimizer or nodes <= self._most_nodes:
            return
        self._most_nodes = nodes
        factor = f"{rate_scale(nodes, adaptive=self._adaptive):.3g}"
        if self._scales:
            self._log.info(
                f"{nodes} nodes train together, so adpsgd-node raises the learning rate of {self._optimizer} to "
                f"{factor} times the value in the script (scale_lr=True)"
            )
        else:
            self._log.info(
                f"{nodes} nodes train together, so {self._optimizer} may learn faster with up to {factor} times the "
                "learning rate of a single node. To let adpsgd-node raise the learning rate, start the "
                "nodes with --scale-lr"
            )

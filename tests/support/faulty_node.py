"""Define simulated nodes with a bug outside the exchange engine, to check that a simulation notices it."""

from __future__ import annotations

from adpsgd_node.sim import ExchangeNode
from adpsgd_node.sim.cluster.node import SimulatedReplica
from adpsgd_node.sim.cluster.transport import StreamEnd, StreamEvent

__all__ = ["FAULTY"]


class _Floored(SimulatedReplica):
    def delta(self, difference: int, scale: float) -> int:
        return int(difference * scale) // 2


class RoundsDown(ExchangeNode):
    """Rounds down whatever the sign, so that the two sides do not change by exact negatives."""

    replica_type = _Floored


class ServesOnlyWhenIdle(ExchangeNode):
    """Lets inbound exchanges wait for the outbound one: nodes that wait in a circle end only by a timeout."""

    def opened(self, end: StreamEnd, event: StreamEvent, **_: bool) -> None:
        if self.outbound:
            self.process.after(0.5, self.opened, end, event)
        else:
            super().opened(end, event)


FAULTY: tuple[type[ExchangeNode], ...] = (RoundsDown, ServesOnlyWhenIdle)

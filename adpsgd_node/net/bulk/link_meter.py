"""Measure how fast streams send to each peer, to decide how many connections the next ones get."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from adpsgd_node.ids import Address
from adpsgd_node.net.bulk.connection_count import (
    DISTANT_CONNECTIONS,
    LOCAL_ROUND_TRIP_S,
    ConnectionCount,
    Measurement,
    TcpInfo,
)
from adpsgd_node.net.bulk.striped_socket import BulkConnection
from adpsgd_node.recent import RecentDict

MAX_PEERS = 1024
"""Peers whose number of connections is remembered; beyond it, those without a stream for longest are forgotten."""


class LinkMeter:
    """The number of connections for streams to each peer of one node."""

    def __init__(self) -> None:
        self._counts: RecentDict[Address, ConnectionCount] = RecentDict(MAX_PEERS)
        self._answer_s: RecentDict[Address, float] = RecentDict(MAX_PEERS)
        """Shortest time in which a peer has answered a call: little more than the round trip."""

    def record_answer(self, peer: Address, seconds: float) -> None:
        """Record how long a peer took to answer a call."""
        before = self._answer_s.get(peer)
        # The first call also opened the connection, which takes longer than the round trip.
        self._answer_s[peer] = math.inf if before is None else min(before, seconds)

    def begin(self, peer: Address) -> int:
        """Return how many connections the next stream to a peer gets."""
        is_distant = LOCAL_ROUND_TRIP_S <= self._answer_s.get(peer, 0.0) < math.inf
        count = self._counts.get(peer) or ConnectionCount(DISTANT_CONNECTIONS if is_distant else 1)
        self._counts[peer] = count
        return count.begin()

    def measure(self, peer: Address, connection: BulkConnection) -> Callable[[], None]:
        """Begin to measure a stream for which `begin` was called. Returns what to call when it has ended cleanly."""
        count = self._counts.get(peer)
        if count is None or not count.expects_record:  # a small stream, for which `begin` was not called
            return lambda: None
        before = connection.tcp_infos()

        def ended() -> None:
            count.record(max(1, len(before)), _measurement(before, connection.tcp_infos()))

        return ended


def _measurement(before: Sequence[TcpInfo], after: Sequence[TcpInfo]) -> Measurement:
    """Return what the connections of a stream have measured together."""
    pairs = list(zip(before, after, strict=False))  # `after` is empty if they are closed already
    packets = sum(new.packets - old.packets for old, new in pairs)
    return Measurement(
        sent_bytes=sum(new.acked_bytes - old.acked_bytes for old, new in pairs),
        busy_s=max((new.busy_s - old.busy_s for old, new in pairs), default=0.0),
        round_trip_s=min((new.round_trip_s for new in after), default=0.0),
        loss=sum(new.sent_again - old.sent_again for old, new in pairs) / max(1, packets),
    )

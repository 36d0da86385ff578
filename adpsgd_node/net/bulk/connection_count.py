"""Decide how many TCP connections carry the streams to one peer, by what earlier streams have measured.

Loss and distance limit the speed of each single connection (Mathis et al. 1997, "The macroscopic behavior of the TCP
congestion avoidance algorithm"), so several of them carry more. On a local network one is enough, and costs least.

This module also reads what the kernel has measured on a connection (`read_tcp_info`), and chooses how a connection
reacts to lost packets (`prefer_bbr`).
"""

from __future__ import annotations

import contextlib
import socket
import struct
from dataclasses import dataclass

MAX_CONNECTIONS = 16
"""Most connections of one stream."""
DISTANT_CONNECTIONS = 8
"""Connections of the first stream to a distant peer: a node that joins fetches the whole model in one or a few."""
LOCAL_ROUND_TRIP_S = 0.005
"""Round trip from which a peer counts as distant, in seconds."""
LOCAL_LOSS = 0.01
"""Share of packets sent again from which one connection may be too slow even on a local network. On a busy machine TCP
sends up to 0.4 % again though none was lost."""
LEAST_BYTES = 4 << 20
"""Fewest sent bytes from which a stream's speed is judged: TCP sends the first ones slowly."""
CLEARLY_FASTER = 1.15
"""How many times the speed of fewer connections more of them must reach."""
TRIAL_STREAMS = 2
"""Streams after which a number that was no better is given up. The first one needs time, as its connections are new."""
STREAMS_BETWEEN_TRIALS = 8
"""Streams until another number is tried, after one that was no better."""

_INFO = struct.Struct("=68x I 28x I 16x Q 20x I 4x I 8x Q")
"""`struct tcp_info` of linux/tcp.h up to `tcpi_busy_time`: rtt, total_retrans, bytes_acked, min_rtt, data_segs_out,
busy_time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurement:
    """What one stream has measured while it sent."""

    sent_bytes: int
    busy_s: float
    """Time for which sent data waited for its acknowledgment; pauses do not count."""
    round_trip_s: float
    loss: float
    """Share of packets that were sent again."""


class ConnectionCount:
    """Number of connections to one peer. Call `begin` before each stream, and `record` after it has ended cleanly."""

    def __init__(self, first: int = 1) -> None:
        """first: of the first stream."""
        self._kept = first
        self._speed = 0.0
        """Speed of the last streams with `_kept` connections, in bytes per second."""
        self._trial = 0
        """Another number, which the next stream tries; 0: none."""
        self._streams_of_trial = 0
        self._try_more = True
        """Whether the next trial has twice as many connections, or half as many."""
        self._streams_until_trial = 0
        self._wanted = 1
        """Number of connections that the last stream was to have."""
        self.expects_record = False
        """Whether the last stream has not been recorded yet."""

    def begin(self) -> int:
        """Return the number of connections for the next stream."""
        if self.expects_record and self._trial:  # the stream broke, perhaps because of their number
            self._stay(self._kept)
        self.expects_record = True
        self._wanted = self._trial or self._kept
        return self._wanted

    def record(self, connections: int, measured: Measurement) -> None:
        """Record the measurement of a stream that had this number of connections."""
        self.expects_record = False
        if connections < self._wanted:  # not all could be opened
            self._stay(self._kept if self._trial else max(1, self._kept // 2))
            return
        if measured.sent_bytes < LEAST_BYTES or measured.busy_s <= 0.0:
            return
        speed = measured.sent_bytes / measured.busy_s
        if connections == self._trial:
            self._judge(speed)
        else:
            self._speed = (self._speed + speed) / 2 if self._speed else speed
            self._streams_until_trial -= 1
        if measured.round_trip_s < LOCAL_ROUND_TRIP_S and measured.loss < LOCAL_LOSS:
            self._kept, self._trial = 1, 0
        elif not self._trial and self._streams_until_trial <= 0:
            self._trial, self._streams_of_trial = self._next_trial(), 0

    def _judge(self, speed: float) -> None:
        """Keep the tried number if it is better: more connections must be clearly faster than fewer."""
        self._streams_of_trial += 1
        tried_more = self._trial > self._kept
        more, fewer = (speed, self._speed) if tried_more else (self._speed, speed)
        if (more > CLEARLY_FASTER * fewer) == tried_more:
            self._kept, self._speed, self._trial = self._trial, speed, 0
            self._streams_until_trial = STREAMS_BETWEEN_TRIALS if self._kept in (1, MAX_CONNECTIONS) else 0
        elif self._streams_of_trial == TRIAL_STREAMS:
            self._stay(self._kept)

    def _stay(self, connections: int) -> None:
        """Keep this number for a while, then try a number in the other direction."""
        if connections != self._kept:
            self._kept, self._speed = connections, 0.0
        self._trial = 0
        self._try_more = not self._try_more
        self._streams_until_trial = STREAMS_BETWEEN_TRIALS

    def _next_trial(self) -> int:
        """Return the next number to try."""
        if self._kept in (1, MAX_CONNECTIONS):
            self._try_more = self._kept == 1
        return self._kept * 2 if self._try_more else self._kept // 2


@dataclass(frozen=True, slots=True, kw_only=True)
class TcpInfo:
    """Measurements of one connection from its beginning."""

    round_trip_s: float
    """Shortest round trip so far; 0.0: not measured yet."""
    acked_bytes: int
    busy_s: float
    """Time for which sent data waited for its acknowledgment."""
    packets: int
    """Packets with data that were sent, including those sent again."""
    sent_again: int
    """Packets that were sent again, mostly because they were lost."""


def read_tcp_info(connection: socket.socket) -> TcpInfo | None:
    """Return the kernel's measurements; None if it does not have them all (Linux before 4.10, gVisor)."""
    try:
        raw = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size)
    except OSError:  # the connection is closed
        return None
    if len(raw) < _INFO.size:
        return None
    latest_us, sent_again, acked_bytes, shortest_us, packets, busy_us = _INFO.unpack(raw)
    return TcpInfo(
        round_trip_s=min(latest_us, shortest_us) / 1e6,  # the shortest is 2^32 - 1 until the first one is measured
        acked_bytes=acked_bytes,
        busy_s=busy_us / 1e6,
        packets=packets,
        sent_again=sent_again,
    )


def prefer_bbr(connection: socket.socket) -> None:
    """Use the congestion control `bbr` on a connection to a distant node, if the kernel allows it.

    Unlike the usual `cubic`, it does not take each lost packet for a sign that the link is full.
    """
    info = read_tcp_info(connection)
    if info is not None and info.round_trip_s >= LOCAL_ROUND_TRIP_S:
        with contextlib.suppress(OSError):
            use_bbr(connection)


def use_bbr(connection: socket.socket) -> None:
    """Use the congestion control `bbr` on a connection.

    Raises `PermissionError` if only administrators may do so, and `FileNotFoundError` if the kernel has not loaded it.
    """
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")

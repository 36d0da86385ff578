"""Measure how fast each peer is, and derive the time limits of exchanges from that.

The estimate is the smoothed mean and mean deviation that TCP uses for its round-trip time (RFC 6298, section 2): once
for the time between two messages, and once for the seconds per byte of a whole exchange. As there (section 5.5), a
missed deadline is no measurement, but doubles the next ones until an exchange completes. So a peer that became slow for
good gets through eventually, and a peer that hangs blocks an exchange no longer than its own speed justifies.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from adpsgd_node.ids import NodeId
from adpsgd_node.recent import RecentDict

MEAN_WEIGHT = 1 / 8
DEVIATION_WEIGHT = 1 / 4
DEVIATIONS = 4.0
"""Weights of a new sample, and how many mean deviations above the mean are still normal. All are those of RFC 6298."""

SLACK = 4.0
"""A whole exchange may take this many times its mean: a node is in up to three at once, and its trainer has busy
phases."""

UNKNOWN_BYTES_PER_S = 16 * 1024
"""Speed that a peer is assumed to reach at least before it was measured, in bytes of the model in fp32. It limits only
the wait for each message. The exchange with a peer that dies ends anyway, so a generous limit costs little."""

LEAST_IDLE_S = 3.0
"""Any peer may be silent for this long, as event loops and garbage collectors pause."""
UNKNOWN_IDLE_S = 5.0
"""The same for a peer not measured yet, in addition to the time of one message at `UNKNOWN_BYTES_PER_S`."""
AT_ONCE_S = 0.015
"""A peer whose `Accept` takes so much longer than its fastest one has waited for its processors."""
LONGEST_IDLE_S = 120.0

LEAST_WHOLE_S = 10.0
"""Any exchange may take this long as a whole."""
LONGEST_WHOLE_S = 3600.0
"""Hard limit: values that were averaged over a longer time are too stale to be of use."""

MAX_DOUBLINGS = 8
LEAST_LINK_PART = 0.1
"""So much of a throttled exchange's time counts for the link at least, as earlier chunks may travel meanwhile."""

SLOW_BYTES_PER_S = 10e6
"""A slower peer counts as slow. If such a link is full, TCP waits ever longer before it repeats lost data."""
FAST_BYTES_PER_S = 40e6
"""With a peer of this speed, answers come so soon that a small window keeps the link busy."""
LOCAL_ACCEPT_S = 0.010
LOCAL_BYTES_PER_S = 5e6
"""A peer is on the local network once it has accepted an exchange so soon, and has made one so fast. Both figures
include the work of the two daemons, so the link itself is much better."""
LARGER_WINDOW = 4
"""Factor by which the window is larger with other peers. At 100 Mbit/s, a round trip of 80 ms and 0.1 % loss, an
exchange then takes a third less time."""
LARGER_WINDOW_BYTES = 32 << 20
"""Most bytes in a larger window."""

LEAST_WINDOW = 2
"""With fewer chunks under way, the link would be idle in one direction while it is busy in the other."""
PART_UNDER_WAY = 1 / 16
"""On a slow link, this part of the model may always be under way. Further values would wait in the link's queue, and
be old when they are averaged. With half of the model under way, a run over simulated links had a 1 % higher loss."""
ROUND_TRIPS = 4.0
LONGEST_UNDER_WAY_S = 1.0
"""More of the model may be under way if the link carries it in so many round trips. A full queue lengthens the measured
round trip, which would in turn fill the queue further, so that time has a limit."""

MAX_MEASURED_PEERS = 1024
"""Maximum number of peers whose speed is kept. The one met longest ago is dropped first."""


@dataclass(frozen=True, slots=True)
class Deadlines:
    """The time limits of one exchange, in seconds."""

    idle_s: float
    """Between two messages."""
    whole_s: float
    """From `Open` to the end."""


def is_local(round_trip_s: float, bytes_per_s: float) -> bool:
    """Return whether a link with these figures counts as a local network."""
    return round_trip_s <= LOCAL_ACCEPT_S and bytes_per_s >= LOCAL_BYTES_PER_S


class _Smoothed:
    """A running mean and mean deviation; `None` before the first sample."""

    __slots__ = ("deviation", "mean")

    def __init__(self) -> None:
        self.mean: float | None = None
        self.deviation = 0.0

    def add(self, sample: float) -> None:
        """Include a new sample in both means."""
        if self.mean is None:
            self.mean, self.deviation = sample, sample / 2
            return
        self.deviation += DEVIATION_WEIGHT * (abs(sample - self.mean) - self.deviation)
        self.mean += MEAN_WEIGHT * (sample - self.mean)


class PeerRate:
    """The measured speed of one peer."""

    def __init__(self) -> None:
        self._gap = _Smoothed()
        self._seconds_per_byte = _Smoothed()
        self._round_trip_s = math.inf
        """The shortest wait for the peer's `Accept`."""
        self.accepts_at_once = False
        """Whether the peer's latest `Accept` came about as soon as the link allows."""
        self.best_bytes_per_s = 0.0
        self._doublings = 0
        self.last_message = -math.inf
        """When the last message of an exchange came; -inf: none did, or the last exchange broke."""

    @property
    def known(self) -> bool:
        """Whether an exchange with this peer has been complete."""
        return self._seconds_per_byte.mean is not None

    def waited(self, seconds: float) -> None:
        """Record the time between two messages of a running exchange."""
        self._gap.add(seconds)

    def accepted(self, seconds: float) -> None:
        """Record how long after `Open` the peer has accepted an exchange."""
        self._round_trip_s = min(self._round_trip_s, seconds)
        self.accepts_at_once = seconds <= self._round_trip_s + AT_ONCE_S

    def completed(self, count: int, seconds: float, throttled_s: float = 0.0) -> None:
        """Record a complete exchange of `count` bytes in each direction.

        throttled_s: the part of its time in which it has left the processors to the script, and so the link unused.
        """
        self._doublings = 0
        if count > 0:
            self._seconds_per_byte.add(seconds / count)
            link_s = max(seconds - throttled_s, LEAST_LINK_PART * seconds)
            self.best_bytes_per_s = max(self.best_bytes_per_s, count / link_s if link_s else math.inf)

    def timed_out(self) -> None:
        """Record a missed deadline: the next ones are twice as long."""
        self._doublings = min(MAX_DOUBLINGS, self._doublings + 1)

    def deadlines(self, total_bytes: int, message_bytes: int) -> Deadlines:
        """Return the time limits of an exchange of `total_bytes` each way, in messages of at most `message_bytes`."""
        factor = 2.0**self._doublings
        return Deadlines(
            min(LONGEST_IDLE_S, factor * self._idle(message_bytes)),
            min(LONGEST_WHOLE_S, factor * self._whole(total_bytes)),
        )

    def window(self, least: int, chunk_bytes: int) -> int:
        """Return how many chunks may wait for this peer's answers: `least`, or more unless it is known to be fast."""
        if self._is_fast(FAST_BYTES_PER_S):
            return least
        return max(least, min(LARGER_WINDOW * least, LARGER_WINDOW_BYTES // chunk_bytes))

    def needed_window(self, chunks: int, total_bytes: float) -> int:
        """Return how few chunks under way keep a slow link busy, in an exchange of so many chunks and bytes."""
        exchange_s = (self._seconds_per_byte.mean or math.inf) * total_bytes
        under_way_s = min(LONGEST_UNDER_WAY_S, ROUND_TRIPS * self._round_trip_s)
        return max(LEAST_WINDOW, math.ceil(chunks * max(PART_UNDER_WAY, under_way_s / exchange_s)))

    @property
    def slow(self) -> bool:
        """Whether the peer is known to be slower than `SLOW_BYTES_PER_S`."""
        return self.known and not self._is_fast(SLOW_BYTES_PER_S)

    @property
    def local(self) -> bool:
        """Whether the peer is on the local network. The best times count, as busy processors lengthen the others."""
        return is_local(self._round_trip_s, self.best_bytes_per_s)

    def _is_fast(self, bytes_per_s: float) -> bool:
        """Return whether the peer is known to have at least this speed."""
        pace = self._seconds_per_byte.mean
        return pace is not None and pace * bytes_per_s <= 1

    def _idle(self, message_bytes: int) -> float:
        """Return for how many seconds the peer may be silent between two messages."""
        # The gaps so far may be those of short messages, such as a refusal, which say nothing about a chunk's time.
        pace, gap = self._seconds_per_byte.mean, self._gap
        chunk_s = UNKNOWN_IDLE_S + message_bytes / UNKNOWN_BYTES_PER_S if pace is None else SLACK * pace * message_bytes
        return max(LEAST_IDLE_S, chunk_s, SLACK * (gap.mean or 0.0) + DEVIATIONS * gap.deviation)

    def _whole(self, total_bytes: int) -> float:
        """Return how many seconds a whole exchange may take."""
        pace = self._seconds_per_byte
        if pace.mean is None:
            return LONGEST_WHOLE_S  # any guess would break a first exchange that is slow, but makes progress
        return max(LEAST_WHOLE_S, total_bytes * (SLACK * pace.mean + DEVIATIONS * pace.deviation))


class PeerRates:
    """The speeds of all recent peers, by boot, as a restarted node may run on another machine."""

    def __init__(self) -> None:
        self._peers: RecentDict[NodeId, PeerRate] = RecentDict(MAX_MEASURED_PEERS)

    def __len__(self) -> int:
        return len(self._peers)

    def of(self, peer: NodeId) -> PeerRate:
        """Return the record of `peer`; create one if there is none."""
        rate = self._peers[peer] = self._peers.get(peer) or PeerRate()
        return rate

    def last_message(self, peer: NodeId) -> float:
        """Return `PeerRate.last_message` of a peer."""
        rate = self._peers.get(peer)
        return -math.inf if rate is None else rate.last_message

    def forget(self, peer: NodeId) -> None:
        """Drop the record of a boot that has left or restarted."""
        self._peers.pop(peer, None)

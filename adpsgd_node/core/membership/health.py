"""Doubt this node's own health before that of others: Lifeguard's local health multiplier, and a slower clock.

Dadgar, Phillips, Currey 2018 (arXiv 1707.00788), section 4.A: most members that were wrongly declared dead were
declared so by nodes that were slow themselves. So a node that misses answers waits longer for them and probes less
often.

That suffices if few nodes are slow, as the healthy ones pass a refutation on in time. On a full machine all are slow:
each confirms the others' suspicions, which shortens them, and the multiplier does not lengthen them. So a node also
measures how long packets and refutations take, and all its timers run slower while that is long.
"""

from __future__ import annotations

MAX_HEALTH = 8
"""Highest score. Such a node waits nine times as long for an answer."""
SUDDEN_SLOWNESS = 4.0
"""Most slowness that delays cause at one time, as after a pause. While they go on, it may double each second."""
MAX_SLOWNESS = 64.0
"""Timers run at most this many times slower, so that a node that is always busy still finds dead members."""
HALF_LIFE_S = 4.0
"""Time in which the slowness halves without a new delay; above `SUDDEN_SLOWNESS`, proportionally longer, as a
slow node sends few packets, and so measures few delays."""


class Health:
    """How slow this node seems: a score for missed answers, and a slowness for late packets."""

    def __init__(self) -> None:
        self._score = 0
        self.slowness = 1.0
        """Seconds that pass for each second of this node's timers, from 1 to `MAX_SLOWNESS`."""
        self._most_slowness = SUDDEN_SLOWNESS

    @property
    def score(self) -> int:
        """From 0 (healthy) to `MAX_HEALTH`."""
        return self._score

    def scaled(self, seconds: float) -> float:
        """Return a timer's seconds for a wait of `seconds * (1 + score)`. A slow timer may take that long already."""
        return seconds * max(1.0, (1 + self._score) / self.slowness)

    def improve(self) -> None:
        """Record an answer that came in time."""
        self._score = max(0, self._score - 1)

    def worsen(self, by: int = 1) -> None:
        """Record signs that this node is slow or does not receive packets."""
        self._score = min(MAX_HEALTH, self._score + by)

    def delayed(self, factor: float) -> None:
        """Record that a packet takes `factor` times as long as the time limits allow for."""
        self.slowness = max(self.slowness, min(factor, self._most_slowness))

    def elapse(self, seconds: float) -> float:
        """Return how many of `seconds` that have passed do not count for timers, and reduce the slowness."""
        lost_s = seconds - seconds / self.slowness
        half_life_s = HALF_LIFE_S * max(1.0, self.slowness / SUDDEN_SLOWNESS)
        self.slowness = max(1.0, self.slowness * 0.5 ** (seconds / half_life_s))
        grown = self._most_slowness * 2 ** min(1.0, seconds)
        self._most_slowness = max(SUDDEN_SLOWNESS, min(grown, 2 * self.slowness, MAX_SLOWNESS))
        return lost_s

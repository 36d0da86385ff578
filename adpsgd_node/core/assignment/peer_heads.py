"""Keep how far the other scripts have come, if the nodes share out their steps by lanes (`step_lanes`).

If each node has trained its lane, the run's progress lies between the slowest script and the fastest. Below that range
steps are lost, as those of a script that restarts. Above it, steps were trained twice.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from adpsgd_node.core.assignment.lanes import LEAD_S, LaneReport


class _Head(NamedTuple):
    step: int
    reach: float
    """The step at which the script may be by now, as its report has taken some time."""
    silent_at: float
    """The time from which on the script counts as standing still."""


class PeerHeads:
    """The scripts of one node's peers."""

    def __init__(self, own: LaneReport, now: float) -> None:
        """Begin without any report. own: this node's place."""
        self._own = own
        unheard = _Head(0, math.inf, now + own.count * LEAD_S)
        self._heads = {index: unheard for index in range(own.count) if index != own.index}

    def hear(self, peer: LaneReport, now: float) -> None:
        if peer.count == self._own.count and peer.index in self._heads:
            delay_s = LEAD_S + 2 * peer.pace_s
            reach = peer.head + peer.speed * peer.count * delay_s if peer.speed else math.inf
            self._heads[peer.index] = _Head(peer.head, reach, now + peer.count * delay_s)

    def slowest(self, now: float) -> float:
        """Return the step of the slowest script that goes on; infinite without one. Nobody waits for a silent one."""
        return min((head.step for head in self._heads.values() if now < head.silent_at), default=math.inf)

    def fastest(self) -> float:
        """Return the most steps that any of the scripts may have made."""
        return max((head.reach for head in self._heads.values()), default=math.inf)

"""Pass on at once that a member is suspect, dead, gone or back, instead of waiting for the next probe.

Updates that travel with probes take seconds to reach a thousand members. If each node that hears one sends it to two
others at once, it needs only about log2(members) hops.
"""

from __future__ import annotations

import random
from collections.abc import Iterable

from adpsgd_node.core.membership.config import MembershipConfig
from adpsgd_node.core.membership.effect import Effect, MemberChanged
from adpsgd_node.core.membership.member import MemberState
from adpsgd_node.core.membership.roster import Roster

TOLD_AT_ONCE = 2
"""Number of members that get such an update at once."""

BURSTS_PER_PROBE = 4
"""Maximum number of times per probe interval. If half of the run is cut off, further updates travel with probes."""


class UrgentGossip:
    """Sends gossip to a few members when a known one changes state."""

    def __init__(self, roster: Roster, config: MembershipConfig, rng: random.Random) -> None:
        self._roster = roster
        self._config = config
        self._rng = rng
        self._not_before = 0.0

    def spread(self, effects: Iterable[Effect], now: float, slowness: float) -> list[Effect]:
        """Return packets that pass on the changes in `effects`, if these are urgent and no others went out just now.

        slowness: as in `Health`. On a full machine, these packets would delay the answers that end the suspicions.
        """
        if now < self._not_before or not any(map(_urgent, effects)):
            return []
        self._not_before = now + slowness * self._config.probe_interval_s / BURSTS_PER_PROBE
        receivers = self._roster.table.pick(
            TOLD_AT_ONCE, self._rng, lambda member: member.state is MemberState.ALIVE and not member.outbound_only
        )
        return [self._roster.compose(member.id, member.address, None) for member in receivers]


def _urgent(effect: Effect) -> bool:
    """Return whether a known member has changed its state, without a restart."""
    if not isinstance(effect, MemberChanged) or effect.before is None:
        return False
    return effect.before.id == effect.member.id and effect.before.state is not effect.member.state

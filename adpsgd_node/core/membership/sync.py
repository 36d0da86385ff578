"""Spread updates about members faster and more reliably than the gossip on probes does alone.

`Syncing` compares member lists with a random member now and then, so that all nodes agree even where gossip has lost
updates.

`UrgentGossip` passes on at once that a member is suspect, dead, gone or back, instead of waiting for the next probe.
Updates that travel with probes take seconds to reach a thousand members. If each node that hears an update sends it to
two others at once, the update needs only about log2(members) hops. It also announces this node's own phase and vote at
once, as peers wait for these at a run's start and end.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterable

from adpsgd_node.core.membership.config import MembershipConfig
from adpsgd_node.core.membership.event import AskToJoin, Effect, MemberChanged
from adpsgd_node.core.membership.member import Member, MemberState
from adpsgd_node.core.membership.roster import Roster
from adpsgd_node.core.membership.schedule import SyncDue, TimerQueue
from adpsgd_node.ids import Address

OUTBOUND_ONLY_FACTOR = 3
"""An outbound-only node compares this many times as often, as it receives gossip only with answers to its calls."""

SMALL_RUN = 32
"""Up to this many members, the interval is the configured one."""

MAX_TRIES = 3
"""Maximum number of members asked one after another if none answers."""

TOLD_AT_ONCE = 2
"""Number of members that get such an update at once."""

BURSTS_PER_PROBE = 4
"""Maximum number of times per probe interval. If half of the run is cut off, further updates travel with probes."""

FULL_MACHINE = 2.0
"""The slowness above which this node's own changes travel only with probes."""


def sync_interval_s(config: MembershipConfig, members: int) -> float:
    """Return the seconds between two comparisons that one node starts, in a run of `members` live nodes.

    The cost of a comparison grows with the number of members, and so does the number of nodes that start one. So beyond
    32 members each doubling adds one interval (as in memberlist's push-pull).
    """
    if members <= SMALL_RUN:
        return config.sync_interval_s
    return config.sync_interval_s * (math.ceil(math.log2(members / SMALL_RUN)) + 1)


class Syncing:
    """Asks one live member at a time, like a joining node asks a seed. Both take over what the other knows."""

    def __init__(self, roster: Roster, schedule: TimerQueue, config: MembershipConfig, rng: random.Random) -> None:
        self._roster = roster
        self._schedule = schedule
        self._config = config
        self._rng = rng
        self._wait_s = config.sync_interval_s
        self._tries = 0
        self._asked: Address | None = None  # the member that has not answered yet

    def start(self, now: float) -> None:
        """Schedule the first comparison early, as a new node has missed most updates."""
        self._schedule.add(now + self._rng.random() * self._config.sync_interval_s, SyncDue())

    def due(self, timer: SyncDue, now: float) -> list[Effect]:
        """Ask a member, and schedule the next comparison; ask another member if the last one did not answer."""
        if timer.again and self._asked is None:
            return []
        if not timer.again:
            self._tries = 0
            self._schedule.add(now + self._next_interval_s(), SyncDue())
        self._tries += 1
        if self._tries < MAX_TRIES:
            self._schedule.add(now + self._config.join_answer_timeout_s, SyncDue(again=True))
        able = self._roster.table.pick(
            1, self._rng, lambda member: member.state is MemberState.ALIVE and not member.outbound_only
        )
        self._asked = able[0].address if able else None
        return [AskToJoin(member.address) for member in able]

    def answered(self, address: Address) -> None:
        """Record that `address` has answered."""
        if address == self._asked:
            self._asked = None

    def _next_interval_s(self) -> float:
        """Return the seconds until the next comparison that this node starts."""
        # Compare again soon at first, however many members there are, as a new node has missed most updates.
        interval_s = min(self._wait_s, sync_interval_s(self._config, self._roster.live_count))
        self._wait_s = 2 * interval_s
        if self._roster.own.outbound_only:
            interval_s /= OUTBOUND_ONLY_FACTOR
        return interval_s * self._rng.uniform(0.75, 1.25)


class UrgentGossip:
    """Sends gossip to a few members when a known one changes its state, or this node its phase or vote."""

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
        return self._packets()

    def announce(self, before: Member, slowness: float) -> list[Effect]:
        """Return packets with this node's own record if that differs from `before`, unless the machine is full.

        These packets need no limit of their own, as far more work lies between two such changes.
        """
        return [] if self._roster.own is before or slowness > FULL_MACHINE else self._packets()

    def _packets(self) -> list[Effect]:
        receivers = self._roster.table.pick(
            TOLD_AT_ONCE, self._rng, lambda member: member.state is MemberState.ALIVE and not member.outbound_only
        )
        return [self._roster.compose(member.id, member.address, None) for member in receivers]


def _urgent(effect: Effect) -> bool:
    """Return whether a known member has changed its state, without a restart."""
    if not isinstance(effect, MemberChanged) or effect.before is None:
        return False
    return effect.before.id == effect.member.id and effect.before.state is not effect.member.state

"""Make a running node outbound-only while other nodes cannot connect to it, as after a change of a firewall.

The sign is that peers receive this node's pings, but never call back. A test as in `reachability` confirms it, and is
repeated until the port is open again. The node keeps its identity and its model: only its record as a member changes.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import replace

from adpsgd_node.core.membership.event import ReachChanged
from adpsgd_node.core.membership.member import HOLDING, Member, MemberState
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.membership.membership_io import MembershipIo
from adpsgd_node.daemon.membership.reachability import Reachability, is_undecided
from adpsgd_node.net.transport import Transport
from adpsgd_node.telemetry.log import EventLog

ENOUGH_PINGS = 4
"""Pings without a call from any peer after which the port is tested."""
LOOK_EVERY_S = 1.0
TEST_AGAIN_S = 30.0
"""Pause after a test. A peer connects to one address only a few times in a minute."""
MAX_ASKED = 3
"""Most peers that are asked for one test, until one answers."""


class PortWatch:
    """Follows whether other nodes can connect to a node that has joined with an open port."""

    def __init__(
        self, config: NodeConfig, membership: MembershipIo, transport: Transport, changed: Callable[[], None]
    ) -> None:
        """config: as the user gave it. changed: called when the node has become outbound-only, or ceased to be."""
        self._config = config
        self._membership = membership
        self._reachability = Reachability(config, membership.swim.self_member.address, transport, lambda _: None)
        self._changed = changed
        self._log = EventLog("membership")

    async def run(self) -> None:
        """Watch until cancelled. Returns at once if the settings or the test before joining have decided."""
        own, network = self._membership.swim.self_member, self._config.network
        # The first node has no seeds, which an outbound-only node needs only to find its run.
        seeded = replace(self._config, network=replace(network, seeds=network.seeds or (own.address,)))
        if own.outbound_only or not is_undecided(seeded):
            return
        while True:
            tested = await self.review()
            await asyncio.sleep(TEST_AGAIN_S if tested else LOOK_EVERY_S)

    async def review(self) -> bool:
        """Test the port if there is a reason, and follow the result. Return whether there was a reason."""
        membership = self._membership
        own = membership.swim.self_member
        if own.phase not in HOLDING or not (own.outbound_only or membership.unanswered_pings >= ENOUGH_PINGS):
            return False
        peers = self._callable_peers()
        for peer in peers[:MAX_ASKED]:
            if (is_open := await self._reachability.is_open(peer.address)) is not None:
                self._become(outbound_only=not is_open)
                return True
        if not any(peer.live for peer in peers):  # with nobody to call, the node's only chance is to be called
            self._become(outbound_only=False)
        return True

    def _callable_peers(self) -> list[Member]:
        """Return the peers to ask, live ones first. A node that gets no acks takes its peers for dead, so all count."""
        swim = self._membership.swim
        peers = [
            member
            for member in swim.members()
            if member.id != swim.self_member.id and not member.outbound_only and member.state is not MemberState.LEFT
        ]
        return sorted(peers, key=lambda peer: (not peer.live, random.random()))

    def _become(self, *, outbound_only: bool) -> None:
        """Change this node's record, unless it says so already."""
        own = self._membership.swim.self_member
        if own.outbound_only == outbound_only:
            return
        if outbound_only:
            self._log.notice(
                f"other machines can no longer connect to this one at {own.address}, so it connects to them, and "
                "trains on. If that is not intended, check the firewall and the router"
            )
        else:
            self._log.notice(f"this node lets other machines connect to it at {own.address} again")
        self._membership.unanswered_pings = 0
        self._membership.post(ReachChanged(outbound_only))
        self._changed()

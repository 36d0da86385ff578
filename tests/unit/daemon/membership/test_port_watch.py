"""A running node is outbound-only for as long as its peers cannot connect to it."""

from __future__ import annotations

import random
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from adpsgd_node.config import compose
from adpsgd_node.core.membership import Identity, Member, MembershipConfig, MemberState, Phase, Swim
from adpsgd_node.core.membership.event import PhaseChanged
from adpsgd_node.daemon.config.settings import NodeConfig
from adpsgd_node.daemon.membership.port_watch import ENOUGH_PINGS, PortWatch
from adpsgd_node.daemon.membership.reachability import Reachability
from adpsgd_node.ids import Address, NodeId, RunId


class Watched:
    """A training node with one peer, whose tests of the port have these results in turn."""

    def __init__(self, monkeypatch, peer: MemberState, *results: bool | None, **given: object) -> None:
        own = Identity(id=NodeId("a", 1), address=Address("a:1"), run_id=RunId("run"))
        self.swim = swim = Swim(own, MembershipConfig(), random.Random(1))
        swim.handle(PhaseChanged(Phase.TRAINING, b""), 0.0)
        swim._roster.table.put(Member(NodeId("b", 1), Address("b:1"), 0, peer, Phase.TRAINING), 0.0)
        self.membership = SimpleNamespace(swim=swim, unanswered_pings=0, post=lambda event: swim.handle(event, 0.0))
        monkeypatch.setattr(Reachability, "is_open", AsyncMock(side_effect=results))
        self.changed = Mock()
        self.watch = PortWatch(compose(NodeConfig, None, given, {}), self.membership, Mock(), self.changed)

    async def is_outbound_only_after(self, pings: int) -> bool:
        self.membership.unanswered_pings = pings
        await self.watch.review()
        return self.swim.self_member.outbound_only


async def test_unanswered_pings_and_a_failed_test_are_both_needed(monkeypatch) -> None:
    node = Watched(monkeypatch, MemberState.ALIVE, True, None, False)
    assert not await node.is_outbound_only_after(ENOUGH_PINGS - 1)
    assert [await node.is_outbound_only_after(ENOUGH_PINGS) for _ in range(3)] == [False, False, True]
    node.changed.assert_called_once()


async def test_the_node_can_be_called_again_once_a_test_succeeds(monkeypatch) -> None:
    node = Watched(monkeypatch, MemberState.ALIVE, False, False, None, True)
    incarnation = node.swim.self_member.incarnation
    assert [await node.is_outbound_only_after(pings) for pings in (ENOUGH_PINGS, 0, 0, 0)] == [True, True, True, False]
    assert node.swim.self_member.incarnation == incarnation + 2, "or else peers would ignore the change"


async def test_a_peer_that_seems_dead_is_asked_and_without_any_peer_the_node_waits_for_calls(monkeypatch) -> None:
    node = Watched(monkeypatch, MemberState.DEAD, False, None)
    assert [await node.is_outbound_only_after(pings) for pings in (ENOUGH_PINGS, 0)] == [True, False]


@pytest.mark.parametrize("given", [{"advertise": "a:1"}, {"algorithm": "allreduce", "world_size": 2}])
async def test_a_node_whose_settings_need_an_open_port_is_not_watched(monkeypatch, given) -> None:
    node = Watched(monkeypatch, MemberState.ALIVE, False, **given)
    node.membership.unanswered_pings = ENOUGH_PINGS
    await node.watch.run()
    assert not node.swim.self_member.outbound_only

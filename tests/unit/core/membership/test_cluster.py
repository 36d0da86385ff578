"""Whole clusters on a virtual clock. A failure prints the seed and what every node believed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import TypeVar

import pytest

from adpsgd_node.core.membership import MembershipConfig, MemberState, membership_preset
from adpsgd_node.core.membership.event import (
    Advanced,
    AskToJoin,
    Effect,
    Joined,
    Leave,
    MemberChanged,
    NameConflict,
    NameInUse,
    SendPacket,
    Waiting,
)
from adpsgd_node.core.run.progress import Totals
from adpsgd_node.ids import NodeId
from adpsgd_node.sim import Link, MemberProcess, MembershipSimulation
from adpsgd_node.sim.clock import Clock
from adpsgd_node.sim.cluster.membership import address_of

pytestmark = pytest.mark.extended

SEEDS = [1, 2]
POLL_S = 0.05
MAX_EVENTS = 2_000_000
"""Events after which a run is considered an endless loop of packets."""
E = TypeVar("E", bound=Effect)


class LimitedClock(Clock):
    def at(self, time: float, action: Callable[..., object], *arguments: object) -> None:
        assert self.events < MAX_EVENTS, f"{MAX_EVENTS} events in {self.now} s: an endless loop of packets?"
        super().at(time, action, *arguments)


class Cluster(MembershipSimulation):
    """Also records every effect."""

    def __init__(self, seed: int = 1, config: MembershipConfig | None = None) -> None:
        super().__init__(seed, config, counts_progress=True)
        self.clock = LimitedClock()
        self.told: defaultdict[NodeId, list[tuple[float, Effect]]] = defaultdict(list)

    def on_effect(self, life: MemberProcess, effect: Effect) -> None:
        self.told[life.id].append((self.clock.now, effect))

    def effects(self, life: MemberProcess, kind: type[E], since: float = 0.0) -> list[E]:
        return [effect for time, effect in self.told[life.id] if isinstance(effect, kind) and time >= since]

    def deaths(self, life: MemberProcess) -> list[str]:
        """Return the names of the members that `life` declared dead."""
        changes = self.effects(life, MemberChanged)
        return [change.member.name for change in changes if change.member.state is MemberState.DEAD]

    def run_until(self, condition: Callable[[], bool], limit_s: float) -> float:
        """Advance virtual time until `condition` holds; return the seconds it took."""
        began = self.clock.now
        while not condition():
            assert self.clock.now - began < limit_s, f"not reached in {limit_s} s: {self.describe()}\n{self.views()}"
            self.clock.run(POLL_S)
        return self.clock.now - began

    def views(self) -> str:
        return "\n".join(
            f"{life.swim.self_member}: {', '.join(map(str, life.swim.members()))}" for life in self.running()
        )


def settled(seed: int, count: int, config: MembershipConfig | None = None) -> tuple[Cluster, list[MemberProcess]]:
    """Start `count` nodes that join through the first, and let them find each other."""
    cluster = Cluster(seed, config)
    nodes = [cluster.start(f"n{index:02d}", ["n00"]) for index in range(count)]
    cluster.run_until(lambda: agreed(*nodes), 120.0)
    assert all(len(cluster.effects(node, Joined)) == 1 for node in nodes)
    return cluster, nodes


def agreed(*nodes: MemberProcess) -> bool:
    """Return whether each of these nodes lists exactly these nodes as live, each in its current state."""
    expected = sorted((node.swim.self_member for node in nodes), key=lambda member: member.name)
    return all(list(node.swim.live()) == expected for node in nodes)


def states(node: MemberProcess) -> dict[str, MemberState]:
    return {member.name: member.state for member in node.swim.members()}


def live_names(node: MemberProcess) -> list[str]:
    return [member.name for member in node.swim.live()]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_quiet_cluster_stays_quiet(seed: int) -> None:
    cluster, nodes = settled(seed, 8)
    cluster.clock.run(1.0)
    begin = cluster.clock.now
    cluster.clock.run(60.0)
    assert not [effect for node in nodes for effect in cluster.effects(node, MemberChanged, begin)]
    packets = sum(len(cluster.effects(node, SendPacket, begin)) for node in nodes)
    assert packets <= 8 * 61 * 2  # a ping and its ack, per node and interval


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("count", [2, 3, 12])
@pytest.mark.parametrize("preset", ["local", "lan"])
def test_a_crashed_node_is_found_dead_by_all(seed: int, count: int, preset: str) -> None:
    cluster, nodes = settled(seed, count, membership_preset(preset))
    *survivors, victim = nodes
    cluster.crash(victim)
    cluster.run_until(lambda: agreed(*survivors), 60.0)
    for node in survivors:
        assert cluster.deaths(node) == [victim.swim.self_member.name]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("preset", ["local", "lan"])
def test_one_packet_lost_in_ten_kills_nobody(seed: int, preset: str) -> None:
    config = membership_preset(preset)
    cluster, nodes = settled(seed, 8, config)
    cluster.network.link = Link(loss=0.1)
    cluster.clock.run(120.0 * config.probe_interval_s)
    assert [cluster.deaths(node) for node in nodes] == [[]] * 8


@pytest.mark.parametrize("seed", SEEDS)
def test_whoever_heavy_loss_made_look_dead_is_back_once_it_ends(seed: int) -> None:
    cluster, nodes = settled(seed, 8)
    cluster.network.link = Link(loss=0.9)
    cluster.clock.run(120.0)
    assert any(cluster.deaths(node) for node in nodes), "the loss was too light to test anything"
    cluster.network.link = Link()
    cluster.run_until(lambda: agreed(*nodes), 120.0)


def test_one_broken_link_kills_nobody_because_relays_reach_over_it() -> None:
    cluster, nodes = settled(1, 4)
    a, b, c, d = nodes
    cluster.partition([a, c, d], [b, c, d])
    cluster.clock.run(60.0)
    assert [cluster.deaths(node) for node in nodes] == [[]] * 4


def test_a_node_restarted_in_place_supersedes_its_earlier_life_at_once() -> None:
    cluster, nodes = settled(1, 4)
    again = cluster.start("n02", ["n00"], boot=2)
    everyone = [nodes[0], nodes[1], again, nodes[3]]
    took = cluster.run_until(lambda: agreed(*everyone), 30.0)
    assert took < MembershipConfig().minimum_suspicion_s
    for node in (nodes[0], nodes[1], nodes[3]):
        assert cluster.deaths(node) == []
        first = next(change for change in cluster.effects(node, MemberChanged) if change.member.id.boot == 2)
        assert first.before is not None
        assert first.before.id.boot == 1


def test_a_lone_seed_that_restarts_is_found_again_by_those_it_knew() -> None:
    cluster, nodes = settled(1, 3)
    cluster.crash(nodes[0])
    cluster.run_until(lambda: agreed(nodes[1], nodes[2]), 60.0)
    again = cluster.start("n00", [], boot=2)
    cluster.run_until(lambda: agreed(again, nodes[1], nodes[2]), 60.0)


def test_a_second_live_node_of_one_name_is_never_let_in() -> None:
    cluster, nodes = settled(1, 3)
    twin = cluster.start("n02", ["n00", "n02"], boot=2, address=address_of("elsewhere"), namesake=True)
    cluster.clock.run(120.0)
    assert not twin.swim.joined
    holders = [effect.holder for effect in cluster.effects(twin, NameInUse)]
    assert {holder.address for holder in holders if holder} == {nodes[2].address}
    assert agreed(*nodes)


def test_two_nodes_of_one_name_that_joined_apart_both_hear_of_the_conflict() -> None:
    cluster = Cluster(1)
    one = cluster.start("twin", [], boot=1, address=address_of("left"))
    other = cluster.start("twin", [], boot=2, address=address_of("right"), namesake=True)
    friend = cluster.start("friend", ["left"])
    cluster.clock.run(5.0)
    assert not cluster.effects(one, NameConflict)
    bridge = cluster.start("bridge", ["right"])
    cluster.clock.run(5.0)
    # The two halves meet: someone of one half asks a member of the other to be let in.
    response, effects = friend.swim.answer_join(bridge.swim.join_request(), cluster.clock.now)
    assert response.refusal is None
    assert effects
    cluster.run_until(lambda: all(cluster.effects(node, NameConflict) for node in (one, other)), 60.0)
    for node in (one, other):
        most = 1 + cluster.clock.now / MembershipConfig().reconnect_interval_s
        assert len(cluster.effects(node, NameConflict)) <= most


@pytest.mark.parametrize("seed", SEEDS)
def test_a_node_waits_for_its_seeds_and_joins_once_one_is_up(seed: int) -> None:
    cluster = Cluster(seed)
    early = cluster.start("early", ["x", "y"])
    cluster.clock.run(60.0)
    assert not early.swim.joined
    asked = [effect.seed for effect in cluster.effects(early, AskToJoin)]
    assert asked[:4] == [address_of("x"), address_of("y"), address_of("x"), address_of("y")]
    assert 8 <= len(asked) <= 60, "neither in a hurry nor asleep"
    assert cluster.effects(early, Waiting)
    seed_node = cluster.start("y", [])
    cluster.run_until(lambda: agreed(early, seed_node), 15.0)
    assert cluster.effects(early, Joined) == [Joined(address_of("y"))]


def test_two_nodes_that_are_each_others_seed_start_together() -> None:
    cluster = Cluster(1)
    pair = [cluster.start("a", ["b"]), cluster.start("b", ["a"])]
    cluster.run_until(lambda: agreed(*pair) and all(node.swim.joined for node in pair), 10.0)


def test_a_node_left_alone_finds_a_seed_that_comes_back_as_another_life() -> None:
    cluster = Cluster(1, MembershipConfig(tombstone_s=5.0))
    seed_node = cluster.start("s", [])
    alone = cluster.start("a", ["s"])
    cluster.run_until(lambda: agreed(seed_node, alone), 10.0)
    cluster.crash(seed_node)
    cluster.clock.run(120.0)
    assert live_names(alone) == ["a"]
    again = cluster.start("s", [], boot=2)
    cluster.run_until(lambda: agreed(again, alone), 15.0)
    assert len(cluster.effects(alone, Joined)) == 1


def test_a_node_that_leaves_is_no_failure_and_is_not_suspected() -> None:
    cluster, nodes = settled(1, 6)
    *rest, leaver = nodes
    cluster.tell(leaver, Leave())
    cluster.clock.run(0.5)
    cluster.crash(leaver)
    cluster.run_until(lambda: all("n05" not in live_names(node) for node in rest), 30.0)
    for node in rest:
        assert states(node)["n05"] is MemberState.LEFT
        assert cluster.deaths(node) == []


def test_progress_of_all_reaches_all_and_outlives_its_node() -> None:
    cluster, nodes = settled(1, 40)
    for node in nodes:
        cluster.tell(node, Advanced(10, 320))
    cluster.run_until(lambda: all(node.swim.progress.totals() == Totals(400, 12800) for node in nodes), 60.0)
    cluster.crash(nodes[7])
    cluster.clock.run(30.0)
    late = cluster.start("late", ["n00"])
    cluster.clock.run(1.0)
    assert late.swim.progress.totals() == Totals(400, 12800)

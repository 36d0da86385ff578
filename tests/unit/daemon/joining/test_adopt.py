"""Nodes that look for their first parameters at the same time, each with answers that are a little old."""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from adpsgd_node.core.joining.adoption import Offer, RunProgress
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.run.progress import ProgressEntry
from adpsgd_node.core.run.run_state import NewestCheckpoint
from adpsgd_node.daemon.checkpoint.script_checkpoint import ScriptCheckpoint
from adpsgd_node.daemon.joining.adopt import RELAY_PATIENCE_S, Adopter, Origin, TrainedElsewhere
from adpsgd_node.errors import ModelMissingError, StreamBrokenError
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.model_buffer import Layout, SharedModelBuffer
from support.numpy_trainer import tensors
from support.virtual_clock import run_virtual

LONGEST_S = 0.05
RUNS = 300


async def first_parameters(node: Any, **parts: Any) -> Origin:
    """Run an `Adopter` with these parts; `node` asks the peers and fetches from them."""
    parts["restorer"].of_script = ScriptCheckpoint(Path("unread"))
    adopter = Adopter(
        peer_offers=node, fetcher=node, move_old_files_aside=lambda: asyncio.sleep(0), cold_start_timeout_s=30, **parts
    )
    return await adopter.find_initial_parameters(SharedModelBuffer.create(Layout.build(tensors(4), 64)))


@dataclass
class Cluster:
    """Nodes that know of each other, and a network whose answers take their time."""

    rng: random.Random
    nodes: dict[NodeId, Node] = field(default_factory=dict)

    async def travel(self) -> None:
        await asyncio.sleep(self.rng.choice([0.0, 0.0, self.rng.uniform(0.0, LONGEST_S)]))  # messages take that long


@dataclass
class Node:
    """One of them: what a daemon does around its `Adopter`."""

    id: NodeId
    cluster: Cluster
    phase: Phase = Phase.IDLE
    has_model: bool = False
    asked_by: set[NodeId] = field(default_factory=set)

    def member(self) -> Member:
        return Member(self.id, Address(f"{self.id.name}:1"), 0, MemberState.ALIVE, self.phase)

    def joining_nodes(self) -> frozenset[NodeId]:
        nodes, self.asked_by = frozenset(self.asked_by), set()
        return nodes

    async def ask(self, members: Sequence[Member], _layout: Layout) -> tuple[list[Offer], list[NodeId]]:
        return list(await asyncio.gather(*(self._ask(member.id) for member in members))), []

    async def _ask(self, whom: NodeId) -> Offer:
        await self.cluster.travel()
        other = self.cluster.nodes[whom]
        other.asked_by.add(self.id)
        offer = Offer(whom, other.phase, other.has_model)
        await self.cluster.travel()
        return offer

    async def fetch(self, donors: Sequence[Member], _model_buffer: SharedModelBuffer, keep: object) -> NodeId:
        await self.cluster.travel()
        return donors[0].id

    async def run(self) -> Origin:
        """Attach its script after a random time, and find its first parameters."""
        await self.cluster.travel()
        self.phase = Phase.INITIALIZING
        origin = await first_parameters(
            self,
            identity=self.id,
            outbound_only=False,
            peers=lambda: [node.member() for node in self.cluster.nodes.values() if node is not self],
            trained_elsewhere=lambda: TrainedElsewhere(0),
            greet=lambda _: asyncio.sleep(0),
            restorer=SimpleNamespace(newest=lambda _: None, check_model=lambda _: None),
            samples_of=lambda _: 0,
            rare_calls=False,
            rng=self.cluster.rng,
        )
        self.phase, self.has_model = Phase.TRAINING, True
        return origin


async def founders(seed: int) -> list[str]:
    rng = random.Random(seed)
    cluster = Cluster(rng)
    for name in "abcd"[: rng.randint(2, 4)]:
        cluster.nodes[NodeId(name, 1)] = Node(NodeId(name, 1), cluster)
    origins = await asyncio.gather(*(node.run() for node in cluster.nodes.values()))
    return [node.id.name for node, origin in zip(cluster.nodes.values(), origins, strict=True) if origin == Origin()]


async def test_one_node_founds_the_run_however_late_its_answers_and_scripts_come() -> None:
    found = await asyncio.gather(*(founders(seed) for seed in range(RUNS)))
    several = {seed: names for seed, names in enumerate(found) if len(names) != 1}
    assert not several


def peer(name: str, *, outbound_only: bool = False, phase: Phase = Phase.TRAINING) -> Member:
    address = Address(f"{name}:1")
    return Member(NodeId(name, 1), address, 0, MemberState.ALIVE, phase, outbound_only=outbound_only)


FRIEND = peer("friend", outbound_only=True)


class Returning:
    """A node that others can call: it starts again with a checkpoint of 100 samples, while others have the model."""

    def __init__(self, *, heard_after_s: float = 0.0, **answers: tuple[Member, float, int]) -> None:
        """heard_after_s: when this node hears of the others.

        answers: for each other node when it begins to answer calls, and how many samples of the run its model has seen.
        """
        self.waited_for: list[str] = []
        self.trained = {FRIEND.id: 50}
        """Samples that each other node has trained since its start."""
        self.outbound_only = False
        self.announced = 0
        """Samples in the newest checkpoint that any node has announced."""
        self.waiting: dict[NodeId, tuple[float, RunProgress]] = {}
        """Nodes that start from a checkpoint: when they have its model, and how far it is."""
        self.broken: set[NodeId] = set()
        """Nodes from which the model cannot be copied."""
        self._heard_after_s = heard_after_s
        self._answers = {member.id: (member, after_s, samples) for member, after_s, samples in answers.values()}
        manifest = SimpleNamespace(
            members=(),
            run_progress=RunProgress(samples=100, steps=10),
            run_samples=100,
            progress=(ProgressEntry(FRIEND.id, 4, 40),),
        )
        self.checkpoint: Any = SimpleNamespace(manifest=manifest)

    def newest(self, _schema: object) -> Any:
        return self.checkpoint

    def outbound_only_members(self, _checkpoint: object) -> tuple[str, ...]:
        return (FRIEND.name,)

    async def load(self, _checkpoint: object, _model_buffer: object) -> bool:
        return True

    def joining_nodes(self) -> frozenset[NodeId]:
        return frozenset()

    async def ask(self, members: Sequence[Member], _layout: Layout) -> tuple[list[Offer], list[NodeId]]:
        offers, silent = list[Offer](), list[NodeId]()
        for member in members:
            _, after_s, samples = self._answers[member.id]
            starts_s, checkpoint = self.waiting.get(member.id, (0.0, None))
            if asyncio.get_running_loop().time() < after_s:
                silent.append(member.id)
            elif asyncio.get_running_loop().time() < starts_s:
                offers.append(Offer(member.id, Phase.INITIALIZING, has_model=False, checkpoint=checkpoint))
            else:
                offers.append(Offer(member.id, member.phase, has_model=True, trained_samples=samples))
        return offers, silent

    async def fetch(self, donors: Sequence[Member], _model_buffer: SharedModelBuffer, keep: object) -> NodeId:
        if donors[0].id in self.broken:
            raise StreamBrokenError("test")
        return donors[0].id

    async def greet(self, address: Address) -> None:
        assert address == "server:1", "nobody can call the others"

    def peers(self) -> list[Member]:
        heard = asyncio.get_running_loop().time() >= self._heard_after_s
        return [member for member, _, _ in self._answers.values() if heard]

    def start(self) -> Origin:
        finding = first_parameters(
            self,
            identity=NodeId("desk", 2),
            outbound_only=self.outbound_only,
            peers=self.peers,
            trained_elsewhere=lambda: TrainedElsewhere(0, NewestCheckpoint(self.announced, 1, "any")),
            greet=self.greet,
            restorer=self,
            samples_of=lambda node: self.trained.get(node, 0),
            rare_calls=True,
            rng=random.Random(0),
            on_wait=self.waited_for.append,
        )
        return run_virtual(finding)


class LostDonor(Returning):
    """A node without a checkpoint, whose only donor fails 100 s into the copy, and counts as dead until `back_s`."""

    def __init__(self, dead_s: float, back_s: float) -> None:
        super().__init__(server=(peer("server"), 0.0, 150))
        self.checkpoint, self.announced = None, 150
        self.run_id = "test"
        self._dead_s, self._back_s = dead_s, back_s

    def peers(self) -> list[Member]:
        return [] if self._dead_s <= asyncio.get_running_loop().time() < self._back_s else super().peers()

    async def fetch(self, donors: Sequence[Member], _model_buffer: SharedModelBuffer, keep: object) -> NodeId:
        if asyncio.get_running_loop().time() >= self._back_s:
            return donors[0].id
        await asyncio.sleep(100.0)
        self._answers[donors[0].id] = donors[0], self._back_s, 150
        raise StreamBrokenError("test")


@pytest.mark.parametrize("dead_s", [100.0, 160.0], ids=["at once", "after a time without answers"])
def test_a_donor_that_is_lost_during_a_long_copy_gets_the_whole_wait_to_return(dead_s: float) -> None:
    assert LostDonor(dead_s, back_s=dead_s + 25).start() == Origin(donor=NodeId("server", 1))
    with pytest.raises(ModelMissingError):
        LostDonor(dead_s, back_s=dead_s + 35).start()


def test_a_returning_node_copies_the_model_of_an_outbound_only_peer_and_not_its_own_older_checkpoint() -> None:
    node = Returning(heard_after_s=45.0, friend=(FRIEND, 80.0, 150))
    assert node.start() == Origin(donor=FRIEND.id)
    assert list(dict.fromkeys(node.waited_for)) == [
        "friend: friend was a member when desk wrote its checkpoint, and may have a newer one",
        "friend: friend may have the model, but does not answer yet",
        "",
    ]


def test_a_returning_node_keeps_a_checkpoint_that_has_seen_more_than_the_outbound_only_peers(
    caplog: pytest.LogCaptureFixture,
) -> None:
    node = Returning(friend=(FRIEND, 0.0, 99))
    assert node.start() == Origin(checkpoint=node.checkpoint)
    assert "the model of friend has seen fewer samples." in caplog.text


def test_outbound_only_peers_are_behind_if_another_node_has_a_newer_checkpoint() -> None:
    server = peer("server", phase=Phase.INITIALIZING)
    node = Returning(friend=(FRIEND, 0.0, 150), server=(server, 0.0, 200))
    node.waiting[server.id] = 40.0, RunProgress(samples=200, steps=20)
    assert node.start() == Origin(donor=server.id)


def test_an_outbound_only_node_copies_an_older_model_as_it_cannot_start_the_run_itself() -> None:
    server = peer("server", phase=Phase.INITIALIZING)
    node = Returning(friend=(FRIEND, 0.0, 99), server=(server, 0.0, 99))
    node.waiting[server.id] = 1000.0, RunProgress(samples=0, steps=0)
    node.outbound_only = True
    assert node.start() == Origin(donor=FRIEND.id)


def test_of_the_outbound_only_peers_the_one_that_trained_most_since_the_checkpoint_sends_its_model() -> None:
    other = peer("other", outbound_only=True)
    for trained, donor in ((9, FRIEND), (11, other)):
        node = Returning(friend=(FRIEND, 0.0, 150), other=(other, 0.0, 150))
        node.trained[other.id] = trained  # the friend has trained 10 since then
        assert node.start() == Origin(donor=donor.id)
    node.broken = {other.id}
    assert node.start() == Origin(donor=FRIEND.id), "the next one follows if that fails"


def test_outbound_only_peers_are_not_asked_while_another_may_still_answer_unless_that_leaves() -> None:
    server, leaver = peer("server"), peer("server", phase=Phase.DRAINING)
    assert Returning(friend=(FRIEND, 0.0, 150), server=(server, 20.0, 150)).start() == Origin(donor=server.id)
    assert Returning(friend=(FRIEND, 0.0, 150), server=(leaver, 0.0, 150)).start() == Origin(donor=FRIEND.id)


def test_an_outbound_only_peer_that_never_answers_is_given_up_and_the_log_says_why(
    caplog: pytest.LogCaptureFixture,
) -> None:
    friend = peer("friend", outbound_only=True)
    node = Returning(heard_after_s=10.0, friend=(friend, 10.0 + 2 * RELAY_PATIENCE_S, 150))
    assert node.start() == Origin(checkpoint=node.checkpoint)
    assert "this node cannot reach friend (--outbound-only)" in caplog.text


def cold_start(*, outbound_only: bool = False, **checkpoints: int) -> Returning:
    """Return a node whose peers start too, with checkpoints of so many samples. Only `server` can be called.

    A peer has the model after 200 s, if this node has not started the run by then.
    """
    members = {name: peer(name, outbound_only=name != "server", phase=Phase.INITIALIZING) for name in checkpoints}
    node = Returning(**{name: (members[name], 0.0, samples) for name, samples in checkpoints.items()})
    node.outbound_only, node.announced = outbound_only, 1000
    for name, samples in checkpoints.items():
        starts_s = 200.0 if samples == max(checkpoints.values()) else 1000.0
        node.waiting[members[name].id] = starts_s, RunProgress(samples, steps=1)
    return node


def test_a_cold_start_waits_for_an_outbound_only_node_with_a_newer_checkpoint() -> None:
    assert cold_start(friend=101).start() == Origin(donor=FRIEND.id)
    node = cold_start(friend=100)
    assert node.start() == Origin(checkpoint=node.checkpoint)


def test_an_outbound_only_node_starts_the_run_only_if_its_checkpoint_is_the_newest() -> None:
    node = cold_start(outbound_only=True, server=99, friend=99)
    assert node.start() == Origin(checkpoint=node.checkpoint)
    assert cold_start(outbound_only=True, server=100, friend=99).start() == Origin(donor=NodeId("server", 1))
    assert cold_start(outbound_only=True, server=99, friend=101).start() == Origin(donor=FRIEND.id)


def test_a_cold_start_gives_up_an_outbound_only_node_that_does_not_answer() -> None:
    node = Returning(friend=(peer("friend", outbound_only=True, phase=Phase.INITIALIZING), math.inf, 0))
    node.announced = 1000
    assert node.start() == Origin(checkpoint=node.checkpoint)


def test_a_node_that_starts_the_run_after_a_broken_copy_has_its_own_first_weights():
    class Broken(Returning):
        async def fetch(self, donors, model_buffer, keep):
            self.model_buffer = model_buffer
            for value in (7, 8):  # the second donor sends the chunk again
                keep(0)
                model_buffer.live_chunk(0)[:] = value
            self._answers.clear()
            raise StreamBrokenError("test")

        def check_model(self, _layout):
            pass

    node = Broken(server=(peer("server"), 0.0, 0))
    node.checkpoint = None
    assert node.start() == Origin()
    assert not node.model_buffer.live.any()

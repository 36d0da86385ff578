"""The end of a run in virtual time: each node's real `GossipDriver`, with models of a few values and no network.

Membership is perfect but late: a node hears of a change up to `NEWS_S` after it. Sketches are the models themselves.
As a program, it prints what the end costs.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import random
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import cast

import numpy as np

from adpsgd_node.core.algorithms.ad_psgd import Activity
from adpsgd_node.core.exchange.encoding import Encoding
from adpsgd_node.core.exchange.frame import Outcome, Role
from adpsgd_node.core.gain.rule import OuterRule
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.topology import topology_named
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.daemon.exchange.comparison import Finding
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.gossip import GossipDriver
from adpsgd_node.daemon.finishing.final_averaging import FinalAveraging
from adpsgd_node.daemon.runtime.task import Tasks, Watch
from adpsgd_node.ids import Address, NodeId
from support.virtual_clock import run_virtual

TOLERANCE = 1e-3
VALUES = 64
ROUND_TRIP_S = 0.05
NEWS_S = 2.0
LIMIT_S = 3600.0


class Node:
    """One node; it is the exchange engine of its own `GossipDriver`."""

    elements = VALUES
    waits_for_admission = False

    def __init__(self, run: Run, name: str, *, outbound_only: bool = False) -> None:
        self.run = run
        self.member = Member(NodeId(name, 1), Address(f"{name}:1"), 0, MemberState.ALIVE, Phase.SETTLING, outbound_only)
        self.model = 1.0 + run.apart / math.sqrt(2) * run.noise.standard_normal(VALUES)
        self.model_s = run.model_s * run.rng.uniform(1.0, 2.0)
        self.models_sent = self.sketches_sent = 0
        self.agreed = self.exchanging = self.one_at_a_time = self.is_mostly_idle = False
        self.inbound: list[Node] = []
        self.view: tuple[Member, ...] = ()
        self.changed = Watch()
        self.gossip = GossipDriver(
            self.member.id,
            ExchangeConfig(),
            topology_named(run.topology),
            cast(ExchangeIO, self),
            Tasks(lambda _, error: run.faults.append(error)),
            lambda: self.view,
            random.Random(run.rng.random()),
        )
        self.final = FinalAveraging(self.gossip, cast(ExchangeIO, self), TOLERANCE, self.compare)

    def hear(self) -> None:
        self.view = self.run.members()
        self.gossip.members_changed()
        self.gossip.act(Activity.SETTLING)
        self.follow()

    def follow(self) -> None:
        agreed = not self.final.far_neighbors()
        if agreed != self.agreed:
            self.agreed = agreed
            self.run.phase_changed(self)

    def distance_to(self, peer: Node) -> float:
        return float(np.linalg.norm(peer.model - self.model) / np.linalg.norm(self.model))

    async def compare(self, peer_id: NodeId, address: Address) -> Finding | None:
        now = asyncio.get_running_loop().time
        began = now()
        self.sketches_sent += 1
        await asyncio.sleep(ROUND_TRIP_S)
        if (peer := self.run.nodes.get(peer_id.name)) is None:
            return Finding(math.nan)
        assert not peer.member.outbound_only
        peer.sketches_sent += 1
        distance, stage = self.distance_to(peer), peer.final.stage if peer.view else 1
        for one, other, since in ((peer, self, now()), (self, peer, began)):
            one.final.compared(other.member.name, distance, since)
            one.follow()
        return Finding(distance, stage)

    async def initiate(self, peer_id: NodeId, address: Address, coding: Encoding, *, fraction: float) -> ExchangeReport:
        report = ExchangeReport(role=Role.INITIATOR, peer=peer_id, outcome=Outcome.UNREACHABLE)
        if (peer := self.run.nodes.get(peer_id.name)) is None or peer.exchanging:
            await asyncio.sleep(ROUND_TRIP_S)
            return report if peer is None else replace(report, outcome=Outcome.DECLINED)
        self.exchanging = peer.exchanging = True
        peer.inbound.append(self)
        seconds, distance = ROUND_TRIP_S + max(self.model_s, peer.model_s), self.distance_to(peer)
        await asyncio.sleep(seconds)
        self.exchanging = peer.exchanging = False
        peer.inbound.clear()
        self.model = peer.model = (self.model + peer.model) / 2
        report = replace(
            report, outcome=Outcome.COMPLETE, seconds=seconds, distance=distance, distance_after=0.0, moved=True
        )
        for one, seen in ((self, report), (peer, replace(report, role=Role.RESPONDER, peer=self.member.id))):
            one.models_sent += 1
            one.gossip.note(seen)
            one.follow()
            one.changed.notify()
        return report

    async def wait_for_others(self) -> None:
        await self.changed.until(lambda: not self.inbound)

    def set_outer_rule(self, rule: OuterRule) -> None:
        assert not rule.momentum, "no node makes steps"

    def may_exchange_with(self, peer: NodeId) -> bool:
        return True

    def quarantine_of(self, peer: NodeId) -> str:
        return ""

    def paused_with(self, peer: NodeId) -> bool:
        return False


@dataclass(frozen=True)
class Ending:
    seconds: float
    most_models: int
    most_sketches: int
    """Of one node: questions and answers."""
    widest: float
    """Largest relative distance of two models."""


class Run:
    """Nodes that have all made their last step, with models that are about `apart` from each other."""

    def __init__(
        self,
        count: int,
        *,
        apart: float = 0.05,
        model_s: float = 1.0,
        outbound_only: Collection[int] = (),
        topology: str = "complete",
        seed: int = 0,
    ) -> None:
        self.apart, self.model_s, self.topology = apart, model_s, topology
        self.rng, self.noise = random.Random(seed), np.random.default_rng(seed)
        self.faults: list[BaseException] = []
        self.nodes = {f"n{i:04}": Node(self, f"n{i:04}", outbound_only=i in outbound_only) for i in range(count)}
        self._unnoticed: list[Node] = []
        self._outbound_only = [node for node in self.nodes.values() if node.member.outbound_only]
        self._tell(self.nodes.values())

    def members(self) -> tuple[Member, ...]:
        return tuple(sorted((node.member for node in (*self.nodes.values(), *self._unnoticed)), key=lambda m: m.name))

    def kill(self, name: str, *, noticed: bool = True) -> None:
        node = self.nodes.pop(name)
        node.gossip.close()
        self._unnoticed += [] if noticed else [node]
        self._tell(self.nodes.values())

    def add(self, name: str) -> None:
        self.nodes[name] = Node(self, name)
        self._tell(self.nodes.values())

    def phase_changed(self, node: Node) -> None:
        node.member = replace(node.member, phase=Phase.AGREED if node.agreed else Phase.SETTLING)
        self._tell(self._outbound_only)  # the phases after the last step are all the same to the others

    def _tell(self, nodes: Collection[Node]) -> None:
        for node in nodes:
            asyncio.get_running_loop().call_later(self.rng.uniform(0.0, NEWS_S), node.hear)

    async def end(self) -> Ending:
        """Wait until all nodes find their neighbors close."""
        now = asyncio.get_running_loop().time
        await asyncio.sleep(NEWS_S)
        while not all(node.agreed for node in self.nodes.values()):
            assert not self.faults
            assert now() < LIMIT_S, "the models do not come to agree"
            await asyncio.sleep(ROUND_TRIP_S)
        nodes = list(self.nodes.values())
        models = np.array([node.model for node in nodes])
        for node in nodes:
            node.gossip.close()
        return Ending(
            now(),
            max(node.models_sent for node in nodes),
            max(node.sketches_sent for node in nodes),
            max(float(np.linalg.norm(models - model, axis=1).max() / np.linalg.norm(model)) for model in models),
        )


async def main() -> None:
    parser = argparse.ArgumentParser(description="Print what the end of a run costs its busiest node.")
    parser.add_argument("nodes", type=int)
    parser.add_argument("--outbound-only", type=int, default=0, help="so many of them cannot be called")
    options = parser.parse_args()
    print(await Run(options.nodes, outbound_only=range(options.outbound_only)).end())


if __name__ == "__main__":
    run_virtual(main())

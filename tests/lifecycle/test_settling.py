"""After its last step, a node sends its model only as often as that helps: whole nodes, in one process."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any

import pytest
import torch

import adpsgd_node
from adpsgd_node.core.exchange.encoding import EXACT, Encoding
from adpsgd_node.core.exchange.frame import Outcome
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.gossip import GossipDriver
from adpsgd_node.ids import Address, NodeId
from lifecycle.machine import Machine, virtual_machine
from lifecycle.memory_life import MemoryLife
from support.memory_net.fault import LinkFault
from support.memory_net.network import MemoryNetwork

pytestmark = pytest.mark.extended

ELEMENTS = 50_000
OPTIONS: dict[str, object] = {
    "run": "settling",
    "membership": "local",
    "join_timeout_s": 0,
    "checkpoint_interval_s": 0,
    "cold_start_timeout_s": 5,
    "chunk_bytes": 65536,
}


class Settling:
    """Some nodes that train towards different optima until the run's target; `sent` counts their exchanges after it."""

    def __init__(
        self,
        count: int,
        apart: float,
        patch: pytest.MonkeyPatch,
        *,
        step_s: float = 0.05,
        first_steps: float = math.inf,
        codec: str = "auto",
    ) -> None:
        """first_steps: after so many, the script of the first node ends its training."""
        self.sent: Counter[str] = Counter()
        self.started: list[Encoding] = []
        """Encodings of the first node's exchanges after its last step, while others trained."""
        self.steps_of_others = 0
        """Steps that others have made meanwhile."""
        self._apart = apart
        self._step_s, self._first_steps = step_s, first_steps
        self._count, self._codec = count, codec
        self._lives: list[MemoryLife] = []
        gossips: dict[str, GossipDriver] = {}
        created, initiate = GossipDriver.__init__, ExchangeIO.initiate

        def create(gossip: GossipDriver, *given: Any, **named: Any) -> None:
            created(gossip, *given, **named)
            gossips[gossip.identity.name] = gossip

        async def start(
            engine: ExchangeIO, peer: NodeId, address: Address, coding: Encoding, *, fraction: float
        ) -> ExchangeReport:
            name = engine._identity.name
            if name == "n0" and self._others_train:
                self.started.append(coding)
            # The initiator decides: the news of its last step may overtake an exchange that it has begun in training.
            have_all_stopped = gossips[name].all_stopped_since < math.inf
            report = await initiate(engine, peer, address, coding, fraction=fraction)
            if have_all_stopped and report.outcome is Outcome.COMPLETE and report.moved:
                self.sent.update((name, peer.name))
            return report

        patch.setattr(GossipDriver, "__init__", create)
        patch.setattr(ExchangeIO, "initiate", start)

    @property
    def _others_train(self) -> bool:
        """Whether the first node has made its last step, and others have not."""
        first, *others = self._lives
        return first.phase == "SETTLING" and any(life.phase == "TRAINING" for life in others)

    def _train(self, place: int) -> None:
        """Train towards an optimum that lies `apart` from those of the others, relative to its norm."""
        own = torch.randn(ELEMENTS, generator=torch.Generator().manual_seed(1 + place))
        optimum = 1.0 + self._apart * own
        weight = torch.nn.Parameter(torch.ones(ELEMENTS))
        optimizer = torch.optim.SGD([weight], lr=0.2)
        with adpsgd_node.join(torch.nn.ParameterDict({"weight": weight}), optimizer, batch_size=8) as node:
            while not node.should_stop and (place or node.step < self._first_steps):
                weight.grad = weight.detach() - optimum
                optimizer.step()
                self.steps_of_others += self._others_train
                time.sleep(self._step_s)  # stands for computation

    async def _run(self, machine: Machine) -> None:
        addresses = [f"127.0.0.1:{7400 + place}" for place in range(self._count)]
        for place, address in enumerate(addresses):
            name, seeds = f"n{place}", ",".join(each for each in addresses if each != address)
            options = {**OPTIONS, "codec": self._codec, "samples": 400 * self._count}
            options |= {"listen": address, "seeds": seeds, "output": machine.folder / name}
            self._lives.append(MemoryLife(machine, name, options, [__file__], main=lambda *_, n=place: self._train(n)))
        for life in self._lives:
            assert await life.ended(300.0), "\n".join(machine.log[-50:])
        assert [life.code for life in self._lives] == [0] * self._count

    def finish(self) -> Sequence[int]:
        """Run to the end; return how often each node has sent its model after the last step of all."""
        network = MemoryNetwork(0)
        network.set_fault(LinkFault(delay_min_s=0.01, delay_max_s=0.03))
        with virtual_machine(network=network) as machine:
            machine.loop.run_until_complete(self._run(machine))
        assert not machine.defects
        return [self.sent[life.name] for life in self._lives]


@pytest.mark.parametrize(
    ("count", "apart", "most"),
    [(2, 0.1, 1), (2, 0.0, 0), *(pytest.param(8, *case, marks=pytest.mark.slow) for case in ((0.0, 0), (0.02, 10)))],
)
def test_models_are_sent_only_until_they_are_equal(
    count: int, apart: float, most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent = Settling(count, apart, monkeypatch).finish()
    assert sum(sent) <= most * count, sent


def test_a_node_that_has_finished_averages_no_more_than_in_training_while_others_train(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    settling = Settling(2, 0.1, monkeypatch, step_s=1.0, first_steps=10, codec="bf16")
    settling.finish()
    assert 0 < len(settling.started) <= settling.steps_of_others
    assert EXACT not in settling.started

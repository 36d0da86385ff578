"""Who starts exchanges with whom: when the nodes are split into two sides, and in rounds when peers keep apart."""

from __future__ import annotations

import asyncio
import math
import random
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from dataclasses import replace
from typing import cast

import pytest

from adpsgd_node.core.algorithms.ad_psgd import Activity
from adpsgd_node.core.algorithms.baselines.d_psgd import opens
from adpsgd_node.core.exchange.encoding import CODINGS, EXACT, CodecChoice, Encoding
from adpsgd_node.core.exchange.frame import Decline, DeclineReason, Outcome, Role
from adpsgd_node.core.exchange.journal import ExchangeKey
from adpsgd_node.core.gain.rule import OuterRule
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.topology import topology_named
from adpsgd_node.daemon.algorithms.baselines.d_psgd import RoundContext, Rounds
from adpsgd_node.daemon.config.settings import ExchangeConfig, PairingName, TopologyName
from adpsgd_node.daemon.exchange.comparison import Finding
from adpsgd_node.daemon.exchange.exchange_context import Schedule
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.gossip import GossipDriver
from adpsgd_node.daemon.finishing.final_averaging import FinalAveraging
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.telemetry.metrics import Metrics
from support.virtual_clock import in_virtual_time

STEPS = 20
TOLERANCE = 1e-3


class EngineOfRecord:
    """Completes every exchange at once, but with those that refuse, and keeps whom it was with."""

    elements = 1000
    is_mostly_idle = False
    inbound: tuple[ExchangeKey, ...] = ()

    def __init__(self) -> None:
        self.called: list[str] = []
        self.codings: list[Encoding] = []
        self.refusing: set[str] = set()
        self.waits_for_admission = False
        self.momentum = 0.0

    def set_outer_rule(self, rule: OuterRule) -> None:
        self.momentum = rule.momentum

    def freeze(self, frozen: bool) -> None:
        pass

    def is_local(self, peer: NodeId) -> bool:
        return False

    def may_exchange_with(self, peer: NodeId) -> bool:
        return True

    async def wait_for_others(self) -> None:
        pass

    def quarantine_of(self, peer: NodeId) -> str:
        return ""

    def paused_with(self, peer: NodeId) -> bool:
        return False

    async def initiate(self, peer: NodeId, address: Address, coding: Encoding, *, fraction: float) -> ExchangeReport:
        self.called.append(peer.name)
        self.codings.append(coding)
        if peer.name in self.refusing:
            decline = Decline(DeclineReason.QUARANTINED)
            return ExchangeReport(role=Role.INITIATOR, peer=peer, outcome=Outcome.REFUSED, decline=decline)
        return ExchangeReport(role=Role.INITIATOR, peer=peer, outcome=Outcome.COMPLETE)


class Bench:
    """One node's gossip among members that the test makes up."""

    def __init__(
        self,
        own: str,
        pairing: PairingName,
        topology: TopologyName,
        *,
        in_rounds: bool = False,
        compare: Callable[[NodeId, Address], Awaitable[Finding | None]] | None = None,
        codec: CodecChoice = CodecChoice.AUTO,
        exchanges_per_step: float = 1.0,
    ) -> None:
        self.members: list[Member] = []
        self.engine = EngineOfRecord()
        self.faults: list[BaseException] = []
        self.mixed: list[int] = []
        self.metrics = Metrics(version="test")
        self.gossip = GossipDriver(
            NodeId(own, 1),
            ExchangeConfig(pairing=pairing, topology=topology, codec=codec, exchanges_per_step=exchanges_per_step),
            topology_named(topology.name.lower()),
            cast(ExchangeIO, self.engine),
            Tasks(lambda _, error: self.faults.append(error)),
            lambda: self.members,
            random.Random(1),
            self._rounds if in_rounds else lambda _: Schedule(),
        )
        engine, on_close = cast(ExchangeIO, self.engine), self.metrics.exchange_not_needed
        self.final = FinalAveraging(self.gossip, engine, TOLERANCE, compare, on_close)

    def _rounds(self, begin: Callable[[str], None]) -> Schedule:
        return Rounds(
            random.Random(1), RoundContext(open=begin, freeze=self.engine.freeze, resume_trainer=self.mixed.append)
        )

    def present(self, *names: str, phase: Phase = Phase.TRAINING, outbound_only: Collection[str] = ()) -> None:
        self.members = [
            Member(NodeId(n, 1), Address(f"{n}:1"), 0, MemberState.ALIVE, phase, n in outbound_only) for n in names
        ]
        self.gossip.members_changed()

    def settle(self, *names: str) -> None:
        """Let this node and these members have made their last step."""
        self.present(*names, phase=Phase.SETTLING)
        self.gossip.act(Activity.SETTLING)

    async def called(self) -> set[str]:
        """Make steps; return the peers with which exchanges were started meanwhile."""
        await let_run()  # one may have been started before
        self.engine.called.clear()
        for _ in range(STEPS):
            self.gossip.stepped(1, 0)
            await let_run()
        assert not self.faults
        return set(self.engine.called)


async def let_run() -> None:
    for _ in range(5):
        await asyncio.sleep(0)  # let tasks that can run do so


Make = Callable[..., Bench]


@pytest.fixture
async def node() -> AsyncIterator[Make]:
    made: list[Bench] = []

    def make(
        own: str, pairing: PairingName = PairingName.BIPARTITE, topology: TopologyName = TopologyName.RING
    ) -> Bench:
        made.append(Bench(own, pairing, topology))
        made[-1].gossip.act(Activity.STEPPING)
        return made[-1]

    yield make
    for bench in made:
        bench.gossip.close()


@pytest.mark.parametrize(
    ("own", "pairing", "outbound_only", "called", "problem"),
    [
        ("a", PairingName.BIPARTITE, "", "bf", ""),
        ("c", PairingName.BIPARTITE, "", "bd", ""),
        ("b", PairingName.ANY, "", "ac", ""),
        ("b", PairingName.BIPARTITE, "a", "", ""),
        ("b", PairingName.BIPARTITE, "b", "ac", "b would only answer"),
        ("a", PairingName.BIPARTITE, "b", "f", "b would only answer"),
    ],
)
async def test_active_nodes_call_their_neighbors_and_all_do_if_nobody_can_call_a_passive_one(
    node: Make, own: str, pairing: PairingName, outbound_only: str, called: str, problem: str
) -> None:
    bench = node(own, pairing)
    bench.present(*"abcdef", outbound_only=outbound_only)
    assert await bench.called() == set(called)
    assert problem in bench.gossip.problem if problem else bench.gossip.problem == ""


@pytest.mark.parametrize("activity", [Activity.STEPPING, Activity.IDLE])
async def test_a_passive_node_starts_nothing(node: Make, activity: Activity) -> None:
    bench = node("b")
    bench.gossip.act(activity)
    bench.present("a", "b", "c", "d")
    assert await bench.called() == set()


async def test_once_all_have_settled_a_passive_node_calls_too_and_no_sooner(node: Make) -> None:
    bench = node("b")
    bench.present("a", "b", "c", "d", phase=Phase.SETTLING)
    bench.members[3] = replace(bench.members[3], phase=Phase.TRAINING)
    bench.gossip.members_changed()
    bench.gossip.act(Activity.SETTLING)
    bench.final.far_neighbors()
    assert await bench.called() == set(), "d still steps"

    bench.present("a", "b", "c", "d", phase=Phase.SETTLING)
    assert bench.final.far_neighbors() == ["a", "c"]
    assert await bench.called()

    bench.present("a", "b", "c", "d")
    bench.gossip.act(Activity.STEPPING)
    assert await bench.called() == set(), "it goes on calling after it has been told to step again"


async def test_a_passive_node_that_is_the_last_to_settle_calls_at_once(node: Make) -> None:
    bench = node("b")
    bench.present("a", "b", "c", "d", phase=Phase.SETTLING)
    assert await bench.called() == set()
    bench.gossip.act(Activity.SETTLING)
    assert bench.final.far_neighbors() == ["a", "c"]
    assert await bench.called()


async def test_while_there_are_no_two_sides_everyone_calls_and_the_node_says_why_once(
    node: Make, caplog: pytest.LogCaptureFixture
) -> None:
    bench = node("b")
    bench.present("a", "b", "c")
    bench.present("a", "b", "c")
    assert await bench.called() == {"a", "c"}
    assert "ring topology" in bench.gossip.problem
    assert "a cycle of odd length" in bench.gossip.problem
    assert all(name in bench.gossip.problem for name in ("a", "b", "c"))
    assert caplog.text.count("a cycle of odd length") == 1

    bench.present("a", "b", "c", "d")
    assert await bench.called() == set()
    assert bench.gossip.problem == ""


async def test_at_the_end_of_the_run_nobody_complains_that_there_are_no_two_sides(
    node: Make, caplog: pytest.LogCaptureFixture
) -> None:
    bench = node("b")
    bench.present("a", "b", "c", "d", phase=Phase.FINISHED)
    bench.present("a", "b", "c", phase=Phase.FINISHED)
    assert (bench.gossip.problem, caplog.text) == ("", "")


async def test_outbound_only_neighbors_call_each_other_if_a_node_can_relay(node: Make) -> None:
    """In this ring a and b are outbound-only, and c is not."""
    for own, whom in (("a", {"b", "c"}), ("b", {"a", "c"}), ("c", set())):
        bench = node(own, PairingName.ANY)
        bench.present(*"abc", outbound_only="ab")
        assert await bench.called() == whom


async def test_outbound_only_nodes_say_that_none_can_relay_until_the_run_is_over(node: Make) -> None:
    bench = node("a", PairingName.ANY)
    for phase, problem in ((Phase.TRAINING, "a and b never average"), (Phase.FINISHED, "")):
        bench.present(*"ab", phase=phase, outbound_only="ab")
        assert bench.gossip.problem.startswith(problem)
        assert bool(bench.gossip.problem) is bool(problem)


async def test_the_driver_needs_to_hear_of_steps_only_when_an_exchange_is_due() -> None:
    bench = Bench("a", PairingName.ANY, TopologyName.COMPLETE, exchanges_per_step=0.1)
    bench.gossip.act(Activity.STEPPING)
    assert bench.gossip.steps_until_exchange is None
    bench.present("a", "b")
    for count in (1, 2, 3):
        assert bench.gossip.steps_until_exchange == 10
        bench.gossip.stepped(10, 0)
        await let_run()
        assert len(bench.engine.called) == count
    bench.gossip.close()


async def test_a_node_without_the_model_calls_nobody(node: Make) -> None:
    bench = node("a")
    bench.present("a", "b", "c", "d", phase=Phase.INITIALIZING)
    assert await bench.called() == set()
    assert bench.gossip.problem == ""


async def test_a_round_does_not_wait_for_a_neighbor_that_keeps_away_and_each_round_asks_it_again() -> None:
    bench = Bench("a", PairingName.ANY, TopologyName.COMPLETE, in_rounds=True)
    others = [name for name in ("b", "c", "d", "e", "f") if opens("a", name)][:2]
    bench.engine.refusing = {others[0]}
    bench.present("a", *others)
    bench.gossip.act(Activity.STEPPING)
    for step in (1, 2, 3):
        bench.gossip.stepped(1, step)
        await let_run()
        assert bench.mixed == list(range(1, step + 1))
        assert bench.engine.called.count(others[0]) == step
    bench.gossip.close()


async def test_who_broke_off_what_it_had_opened_is_asked_by_this_end_from_then_on() -> None:
    bench = Bench("a", PairingName.ANY, TopologyName.COMPLETE, in_rounds=True)
    (opener,) = [name for name in ("b", "c", "d", "e", "f") if not opens("a", name)][:1]
    bench.present("a", opener)
    bench.gossip.act(Activity.STEPPING)
    bench.engine.refusing = {opener}
    bench.gossip.note(ExchangeReport(role=Role.RESPONDER, peer=NodeId(opener, 1), outcome=Outcome.PARTIAL))
    bench.gossip.stepped(1, 1)
    await let_run()
    assert (bench.engine.called, bench.mixed) == ([opener], [1])
    bench.gossip.close()


def averaged(peer: str, seconds: float, distance: float = 1e-9) -> ExchangeReport:
    report = ExchangeReport(role=Role.RESPONDER, peer=NodeId(peer, 1), outcome=Outcome.COMPLETE, moved=True)
    return replace(report, seconds=seconds, distance=distance)


async def test_an_exchange_that_began_before_all_had_stopped_says_nothing_of_how_close_the_models_are(
    node: Make,
) -> None:
    """It may have averaged most chunks before the last steps: on a slow link it lasts for minutes."""
    bench = node("a")
    bench.settle("a", "b")
    bench.gossip.note(averaged("b", seconds=60.0))
    assert bench.final.far_neighbors() == ["b"]
    bench.gossip.note(averaged("b", seconds=0.0))
    assert bench.final.far_neighbors() == []
    bench.present("a", "b", phase=Phase.TRAINING)
    assert bench.final.far_neighbors() == ["b"], "it steps again"


async def test_rounded_values_do_not_prove_that_two_models_are_close(node: Make) -> None:
    """Such an exchange finds no distance in chunks whose codes do not fit, nor in values that round alike."""
    bench = node("a")
    bench.settle("a", "b")
    bench.gossip.note(replace(averaged("b", seconds=0.0), exact=False))
    assert bench.final.far_neighbors() == ["b"]


async def test_outer_steps_end_with_the_scripts_steps(node: Make) -> None:
    bench = node("a")
    bench.gossip.act(Activity.STEPPING)
    bench.gossip.set_outer_rule(OuterRule(0.5, 0.5))
    bench.gossip.act(Activity.IDLE)  # a script that restarts keeps its buffer
    assert bench.engine.momentum == 0.5
    bench.gossip.act(Activity.SETTLING)
    assert bench.engine.momentum == 0
    bench.gossip.set_outer_rule(OuterRule(0.5, 0.5))
    assert bench.engine.momentum == 0


async def test_exchanges_that_find_two_models_apart_are_counted(node: Make) -> None:
    bench = node("a")
    bench.settle("a", "b")
    for distance in (0.1, 1e-7, math.inf):
        bench.gossip.note(averaged("b", seconds=0.0, distance=distance))
    assert bench.final.late_differences == 2


async def test_comparisons_count_that_tell_something_new_of_a_neighbor(node: Make) -> None:
    bench = node("a")
    bench.settle("a", "b", "c")
    now = asyncio.get_running_loop().time()
    for peer, distance in (("b", math.nan), ("b", 0.1), ("b", 0.1), ("c", 0.0)):
        bench.final.compared(peer, distance, now)
    assert bench.final.measured == 2
    bench.final.compared("b", 0.05, now)
    assert bench.final.measured == 3, "b averages with another node, for which this one waits"


async def settled_bench(distances: dict[str, float | None], compared: asyncio.Event | None = None) -> Bench:
    """Return a node that compares its model with those of others: at once, or when `compared` is set."""

    async def compare(peer: NodeId, address: Address) -> Finding | None:
        if compared:
            await compared.wait()
        if (distance := distances[peer.name]) is None:
            return None
        bench.final.compared(peer.name, distance, asyncio.get_running_loop().time())
        bench.final.far_neighbors()
        return Finding(distance)

    bench = Bench("a", PairingName.ANY, TopologyName.COMPLETE, compare=compare)
    bench.gossip.act(Activity.SETTLING)
    bench.present("a", *distances, phase=Phase.SETTLING)
    bench.final.far_neighbors()
    await let_run()
    return bench


@pytest.mark.parametrize(
    ("distances", "called"),
    [({"b": 1e-6, "c": 1e-6, "d": 1e-1}, "d"), ({"b": 1e-6, "c": 0.0}, ""), ({"b": math.nan, "c": 1e-6}, "b")],
    ids=["one differs", "all are close", "one does not tell"],
)
async def test_after_training_only_models_that_differ_are_exchanged(distances: dict, called: str) -> None:
    bench = await settled_bench(distances)
    assert set(bench.engine.called) == set(called)
    assert called or re.search(rb'exchanges_total{outcome="close",role="initiator"} [1-9]', bench.metrics.render())
    bench.gossip.close()


async def test_a_mostly_idle_model_is_exchanged_after_training_although_it_seems_close(monkeypatch) -> None:
    monkeypatch.setattr(EngineOfRecord, "is_mostly_idle", True)
    bench = await settled_bench({"b": 1e-6})
    assert set(bench.engine.called) == {"b"}
    bench.gossip.close()


async def test_a_node_accounts_to_its_partners_and_to_all_that_it_has_met(node: Make) -> None:
    bench = node("a", PairingName.ANY, TopologyName.COMPLETE)
    bench.settle(*"abcdefgh")
    assert bench.final.far_neighbors() == ["b", "d", "h"]
    bench.gossip.note(averaged("e", seconds=0.0))
    bench.gossip.note(averaged("b", seconds=0.0, distance=0.1))
    assert bench.final.far_neighbors() == ["b", "d", "e", "h"], "e may rely on a distance that no longer holds"


async def test_a_node_whose_partner_is_in_quarantine_accounts_to_all_others(node: Make) -> None:
    bench = node("a", PairingName.ANY, TopologyName.COMPLETE)
    bench.engine.paused_with = lambda peer: peer.name == "b"
    bench.settle(*"abcde")
    assert bench.final.far_neighbors() == ["c", "d", "e"]


async def test_a_node_without_a_script_asks_no_more_nodes_if_the_first_trains() -> None:
    asked: list[str] = []

    async def compare(peer: NodeId, address: Address) -> Finding:
        asked.append(peer.name)
        return Finding(math.nan)

    bench = Bench("a", PairingName.ANY, TopologyName.COMPLETE, compare=compare)
    bench.gossip.act(Activity.IDLE)
    bench.present("a", "b", "c", "d", "e")
    await let_run()
    assert len(asked) == 1
    assert bench.engine.called == asked
    bench.gossip.close()


async def test_a_node_that_ends_while_it_compares_models_starts_no_exchange() -> None:
    compared = asyncio.Event()
    bench = await settled_bench({"b": 1e-1}, compared)
    bench.gossip.close()
    compared.set()
    await let_run()
    assert bench.engine.called == []


async def test_a_finished_node_averages_as_in_training_until_all_have_stopped() -> None:
    bench = Bench("a", PairingName.ANY, TopologyName.COMPLETE, codec=CodecChoice.INT8)
    bench.present("a", "b", "c")
    bench.members[0] = replace(bench.members[0], phase=Phase.SETTLING)
    bench.gossip.members_changed()
    bench.gossip.run_stepped(10)
    bench.gossip.act(Activity.SETTLING)
    await let_run()
    assert bench.engine.called == []
    for steps in (11, 12, 13, 14):
        bench.gossip.run_stepped(steps)
        await let_run()
    assert bench.engine.codings == [CODINGS[CodecChoice.INT8]] * 2, "each of the two others has made two steps"

    bench.present("a", "b", "c", phase=Phase.SETTLING)
    bench.final.far_neighbors()
    await let_run()
    assert set(bench.engine.codings[2:]) == {EXACT}
    bench.gossip.close()


async def test_a_neighbor_that_answers_too_late_is_asked_again_before_whole_models_are_sent() -> None:
    bench = await settled_bench({"b": None, "c": 1e-6})
    assert bench.engine.called == []
    async with asyncio.timeout(10.0):
        while not bench.engine.called:
            await asyncio.sleep(0.01)  # until it has asked again
    assert set(bench.engine.called) == {"b"}
    bench.gossip.close()


@in_virtual_time
async def test_whole_models_are_sent_if_all_partners_answer_too_late() -> None:
    bench = await settled_bench({"b": None, "c": None, "d": None})

    async def initiate(peer: NodeId, *_: object, **__: object) -> ExchangeReport:
        bench.engine.called.append(peer.name)
        await asyncio.sleep(1.0)  # the exchange
        return ExchangeReport(role=Role.INITIATOR, peer=peer, outcome=Outcome.COMPLETE)

    bench.engine.initiate = initiate
    await asyncio.sleep(60.0)  # the default of --finish-timeout
    bench.gossip.close()
    assert bench.engine.called


async def test_an_exchange_that_waits_for_another_does_not_start_once_the_node_stops() -> None:
    bench, others_over = Bench("a", PairingName.ANY, TopologyName.COMPLETE), asyncio.Event()
    bench.engine.wait_for_others = others_over.wait
    bench.present("a", "b")
    bench.gossip.act(Activity.IDLE)
    await let_run()
    bench.gossip.act(Activity.STOPPED)
    others_over.set()
    await let_run()
    assert bench.engine.called == []
    bench.gossip.close()

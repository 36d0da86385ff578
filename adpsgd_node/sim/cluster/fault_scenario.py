"""Simulate a training cluster under faults, end the faults, and check that every invariant holds.

The invariants are checked only after the exchanges have ended too (`verdict_of`).
"""

from __future__ import annotations

import random
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import combinations

from adpsgd_node.core.exchange.frame import Outcome
from adpsgd_node.core.exchange.rate import LONGEST_IDLE_S
from adpsgd_node.core.membership import membership_preset
from adpsgd_node.errors import ConfigError
from adpsgd_node.sim.cluster.exchange import ExchangeSimulation, Participant
from adpsgd_node.sim.cluster.fault import EXCHANGE_FAULTS, FaultSchedule
from adpsgd_node.sim.cluster.learning import LearningSimulation
from adpsgd_node.sim.cluster.network import Link
from adpsgd_node.sim.cluster.node import ExchangeNode
from adpsgd_node.sim.cluster.set_back import set_back
from adpsgd_node.sim.cluster.setup import ExchangeSetup
from adpsgd_node.sim.cluster.transport import LATEST_REPLAY_S, StreamFaults

SEEDS = 3
MAX_OUTBOUND_ONLY = 3
"""Most nodes of one simulation that are outbound-only: they call others, but accept no calls."""
JOIN_LIMIT_S = 120.0
"""All nodes must know each other within this time from the start, in simulated seconds."""
CONVERGE_LIMIT_S = 120.0
"""All nodes must agree on who is alive within this time after the last fault has ended."""
EXCHANGE_LIMIT_S = 60.0
"""Within this further time every node must complete an exchange."""
QUIET_LIMIT_S = LONGEST_IDLE_S + 10.0
"""Once no more exchanges are started, all must have ended and be resolved within this time. If a stream breaks without
a notice, only the deadline ends its exchange, and a peer that was slow before has a long deadline."""
POLL_INTERVAL_S = 0.5

_TOPOLOGIES = ("complete", "ring", "exponential", "hypercube")


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultRun:
    """Results of one seed; the same scenario always gives the same results."""

    seed: int
    wrong: tuple[str, ...]
    """Broken invariants, one line each; empty if all hold."""
    faults: tuple[str, ...]
    """The injected faults, one line each."""
    converge_s: float | None
    """Seconds from the end of the faults until all nodes agreed on who is alive; None: not within the limit."""
    exchanges: int
    """Completed exchanges."""
    broken: int
    settled: int
    """Broken exchanges that were resolved, by the peer's answer or because the peer's memory is gone."""
    mass_drift: int
    """How much exchanges have changed the sum of the survivors' parameters: only 0 is correct."""
    stuck: int
    survivors: int
    events: int
    """Simulated events."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultScenario:
    """Settings of a simulation with faults."""

    nodes: int = 16
    """Number of nodes; the others join through the first three."""
    seconds: float = 30.0
    """Simulated seconds with faults."""
    interval_s: float = 1.5
    """Mean seconds between two faults."""
    loss: float = 0.05
    """Probability that a message is lost, in each direction; streams send it again."""
    resets: float = 0.01
    """Probability that a message breaks its stream, while there are faults."""
    preset: str = "lan"
    """Timeouts of failure detection: local, lan or wan."""
    seed: int = 0
    """Random seed; the same one repeats a run."""
    further: bool = False
    """Also simulate partial exchanges, chunks that cannot be decoded, several exchanges at a time, exchanges that wait,
    quarantine, and models that are replaced."""
    set_backs: bool = False
    """The nodes learn a task, and before the random faults some sleep for long, all are stopped, and one has a bad
    learning rate. Loss and coverage are judged, too."""

    def __post_init__(self) -> None:
        if self.nodes < SEEDS + 1:
            raise ConfigError(f"nodes = {self.nodes}: expected at least {SEEDS + 1}, because some crash")
        if not self.seconds > 0:
            raise ConfigError(f"seconds = {self.seconds}: expected a time above 0")
        if not self.interval_s > 0:
            raise ConfigError(f"interval_s = {self.interval_s}: expected a time above 0")
        Link(loss=self.loss)
        if not 0 <= self.resets <= 1:
            raise ConfigError(f"resets = {self.resets}: expected a probability from 0 to 1")

    def run(
        self, *, node_type: type[ExchangeNode] = ExchangeNode, trace: Callable[[str], None] | None = None
    ) -> FaultRun:
        """Run the simulation.

        node_type: a class with a bug, to test that the checks find it; trace: called with each line of the transcript.
        """
        rng = random.Random(f"{self.seed} faults")
        setup = _extended(_drawn(rng), random.Random(f"{self.seed} further")) if self.further else _drawn(rng)
        given = self.seed, membership_preset(self.preset), Link(loss=self.loss)
        simulation = (
            LearningSimulation(*given, setup=setup, trace=trace)
            if self.set_backs
            else ExchangeSimulation(*given, setup=setup, node_type=node_type, trace=trace)
        )
        faults: list[str] = []
        try:
            seeds = self._form(simulation, rng)
            simulation.transport.faults = StreamFaults(reset=self.resets, replay=0.25)
            harm = set_back(simulation, rng, seeds, faults) if isinstance(simulation, LearningSimulation) else []
            faults += self._disturb(simulation, rng, seeds)
            wrong, converge_s = self._calm(simulation)
            wrong += harm
            verdict = verdict_of(simulation)
        except Exception as error:  # an exception is a finding of this seed: the other seeds must still run
            where = traceback.extract_tb(error.__traceback__)[-1]
            name = where.filename.rpartition("/")[2]
            wrong = [f"{type(error).__name__} at {simulation.clock.now:.3f} s, {name}:{where.lineno}: {error}"]
            converge_s, verdict = None, Verdict(0, (), ())
        return self._summed_up(simulation, tuple(faults), (*wrong, *verdict.wrong), verdict, converge_s)

    def _disturb(self, simulation: ExchangeSimulation, rng: random.Random, seeds: list[str]) -> list[str]:
        """Inject faults, then stop the faults. Returns one line per fault."""
        schedule = FaultSchedule(
            seconds=self.seconds,
            interval_s=self.interval_s,
            pause_max_s=20.0,
            loss=self.loss,
            kinds=EXCHANGE_FAULTS,
        )
        done = schedule.carry_out(simulation, rng, seeds)
        simulation.transport.faults = StreamFaults()
        simulation.note("all is mended")
        return done

    def _form(self, simulation: ExchangeSimulation, rng: random.Random) -> list[str]:
        """Start all nodes, and wait until they know each other. Returns the names of those through which they join."""
        width = len(str(self.nodes - 1))
        names = [f"n{index:0{width}d}" for index in range(self.nodes)]
        seeds = names[:SEEDS]
        outbound_only = self._outbound_only_nodes(simulation, names[SEEDS + 1 :], rng)
        for name in names:
            simulation.start(name, seeds, outbound_only=name in outbound_only)
        simulation.run_until_converged(JOIN_LIMIT_S)
        return seeds

    @staticmethod
    def _outbound_only_nodes(simulation: ExchangeSimulation, names: list[str], rng: random.Random) -> list[str]:
        """Choose outbound-only nodes, which call others but accept no calls, at random from `names`.

        Two of these cannot exchange with each other. So none is chosen unless the topology is complete: otherwise all
        neighbors of an outbound-only node could be outbound-only too.
        """
        if simulation.setup.topology != "complete" or len(names) < MAX_OUTBOUND_ONLY:
            return []
        return rng.sample(names, rng.randint(0, MAX_OUTBOUND_ONLY))

    def _calm(self, simulation: ExchangeSimulation) -> tuple[list[str], float | None]:
        """Wait until the cluster has recovered. Returns what did not, and when all agreed on who is alive."""
        wrong: list[str] = []
        mended = simulation.clock.now
        converge_s = simulation.run_until_converged(CONVERGE_LIMIT_S, POLL_INTERVAL_S)
        if converge_s is None:
            wrong.append(
                f"nodes disagree on who is alive {CONVERGE_LIMIT_S:g} s after the last fault: {simulation.describe()}"
            )
        # Until then, nodes may still call a crashed one, and messages of broken streams may still arrive.
        calm = simulation.tally.faults_over_since = max(simulation.clock.now, mended + LATEST_REPLAY_S)
        idle = _idle_after(simulation, calm)
        wrong += [f"{name} completed no exchange within {EXCHANGE_LIMIT_S:g} s after the last fault" for name in idle]
        _end(simulation)
        return wrong, converge_s

    def _summed_up(
        self,
        simulation: ExchangeSimulation,
        faults: tuple[str, ...],
        wrong: tuple[str, ...],
        verdict: Verdict,
        converge_s: float | None,
    ) -> FaultRun:
        """Return the results of this seed, from what was counted and what was found wrong."""
        tally = simulation.tally
        return FaultRun(
            seed=self.seed,
            wrong=wrong,
            faults=faults,
            converge_s=converge_s,
            exchanges=tally.outcomes[Outcome.COMPLETE],
            broken=tally.outcomes[Outcome.BROKEN],
            settled=sum(tally.reconciled.values()),
            mass_drift=verdict.drift,
            stuck=len(verdict.stuck),
            survivors=len(simulation.running()),
            events=simulation.clock.events,
        )


def _drawn(rng: random.Random) -> ExchangeSetup:
    """Draw the settings of exchanges at random, so that each seed tests others."""
    return ExchangeSetup(
        chunk_count=rng.randint(1, 8),
        window=rng.randint(1, 6),
        max_inbound=rng.randint(1, 2),
        topology=rng.choice(_TOPOLOGIES),
        step_interval_s=rng.choice((0.5, 1.0, 2.0)),
    )


def _extended(setup: ExchangeSetup, rng: random.Random) -> ExchangeSetup:
    """Draw the settings of further features, from a separate `rng`: transcripts without them stay the same."""
    return replace(
        setup,
        parts=rng.choice((0.0, 0.5)),
        waits=rng.choice((0.0, 0.2)),
        undecodable=rng.choice((0.0, 0.1)),
        replacements=rng.choice((0.0, 0.01)),
        quarantines=rng.random() < 0.5,
        at_once=rng.choice((1, 3)),
    )


def _idle_after(simulation: ExchangeSimulation, calm: float) -> list[str]:
    """Wait until every node has completed an exchange after `calm`. Returns the nodes that did not in time."""
    while True:
        idle = [
            str(p.life.id) for p in simulation.participants() if max(p.gossip.completed_at, p.node.served_at) <= calm
        ]
        if not idle or simulation.clock.now - calm >= EXCHANGE_LIMIT_S:
            return idle
        simulation.clock.run(POLL_INTERVAL_S)


def _end(simulation: ExchangeSimulation) -> None:
    """Start no more exchanges, and wait until all have ended and are resolved, up to `QUIET_LIMIT_S`."""
    for participant in simulation.participants():
        participant.gossip.stop()
    until = simulation.clock.now + QUIET_LIMIT_S
    while not quiet(simulation) and simulation.clock.now < until:
        simulation.clock.run(POLL_INTERVAL_S)


@dataclass(frozen=True, slots=True)
class Verdict:
    """Broken invariants; empty if all hold."""

    drift: int
    """Difference between what the two sides of all exchanges between survivors changed, summed over chunks: 0 is
    correct."""
    stuck: tuple[str, ...]
    """Exchanges that still run, and broken ones not resolved with a surviving peer, one line each."""
    wrong: tuple[str, ...]
    """All broken invariants, stuck exchanges included, one line each."""


def quiet(simulation: ExchangeSimulation) -> bool:
    """Return whether no exchange runs, and no broken one waits to be resolved with a survivor."""
    return not stuck(simulation.participants())


def stuck(participants: Sequence[Participant]) -> list[str]:
    """List the exchanges that run, and the broken ones that wait to be resolved with one of `participants`."""
    alive = {participant.life.id for participant in participants}
    lines = []
    for participant in participants:
        node = participant.node
        lines += [
            f"{node.id} has not ended exchange {one.exchange_id}, which it started with {peer}"
            for peer, one in node.outbound.items()
        ]
        lines += [
            f"{node.id} has not ended exchange {key.exchange_id}, which {key.initiator} started" for key in node.inbound
        ]
        lines += [
            f"{node.id} has not resolved a broken exchange with {peer}"
            for peer in sorted(node.engine.unreconciled.keys() & alive)
        ]
        lines += [
            f"{node.id} still waits for {initiator} to confirm the end of an exchange"
            for initiator in node.engine.journal.initiators()
            if initiator in alive and not any(key.initiator == initiator for key in node.inbound)
        ]
    return lines


def verdict_of(simulation: ExchangeSimulation) -> Verdict:
    """Check the parameters, streams and exchanges of the survivors."""
    participants = simulation.participants()
    drift, wrong = _drift(simulation, participants)
    waiting = stuck(participants)
    wrong += waiting
    for participant in participants:
        if not participant.node.replica.is_consistent():
            wrong.append(f"the parameters of {participant.life.id} are not the sum of its steps and exchanges")
        if participant.process.ends and not participant.node.busy:
            wrong.append(f"{participant.life.id} has {len(participant.process.ends)} open streams, but no exchange")
    if simulation.transport.dialed:
        wrong.append(f"outbound-only members, which accept no calls, were called {simulation.transport.dialed} times")
    tally = simulation.tally
    if tally.timed_out_without_fault:
        wrong.append(f"{tally.timed_out_without_fault} exchanges timed out although all faults had ended")
    open_ = tally.started - sum(tally.outcomes.values()) - tally.initiator_crashed
    running = sum(len(participant.node.outbound) for participant in participants)
    if open_ != running:
        wrong.append(f"{open_} exchanges have no recorded end, but {running} are running")
    return Verdict(drift, tuple(waiting), tuple(wrong))


def _drift(simulation: ExchangeSimulation, participants: Sequence[Participant]) -> tuple[int, list[str]]:
    """Check for each pair of nodes that what exchanges added on one side they took away on the other.

    Returns the sum of all differences, and one line for each pair that has one.
    """
    drift, wrong = 0, []
    leavers = simulation.left.values()
    pairs = [(leaver.participant, p) for leaver in leavers for p in participants if p.life.id in leaver.reconciled_with]
    for one, other in (*combinations(participants, 2), *pairs):
        pair = frozenset((one.life.id, other.life.id))
        given = one.node.replica.exchanged_with(other.life.id)
        taken = other.node.replica.exchanged_with(one.life.id)
        difference = sum(abs(a + b) for a, b in zip(given, taken, strict=True))
        if difference and pair not in simulation.tally.evicted:
            drift += difference
            names = f"{one.life.id} and {other.life.id}"
            wrong.append(f"the exchanges between {names} do not cancel out: their parameters are off by {difference}")
    return drift, wrong

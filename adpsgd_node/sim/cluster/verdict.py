"""Check the invariants of a simulation after its faults and exchanges have ended."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import combinations

from adpsgd_node.sim.cluster.exchange import ExchangeSimulation, Participant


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

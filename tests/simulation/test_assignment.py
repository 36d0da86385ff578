"""Nodes of unequal speed share out the samples of a run, in virtual time and with faults; a failure prints its seed."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from adpsgd_node.core.assignment import AssignmentProtocol, Ranges, Reservation
from adpsgd_node.core.assignment.asking import Asking
from adpsgd_node.core.assignment.assigner import Assigner, Lasting
from adpsgd_node.core.assignment.holdings import AnswerLog, Holdings
from adpsgd_node.core.assignment.reservations import Reservations
from adpsgd_node.ids import NodeId
from adpsgd_node.sim import Link
from adpsgd_node.sim.cluster.assignment import AssignmentSimulation, Worker
from support.seeds import slices

pytestmark = pytest.mark.extended

BreakRule = Callable[[pytest.MonkeyPatch], None]

PATIENCE_S = 60.0
"""Time after the last sample could have been trained in which all nodes must know that all are."""
REACTION_S = 10.0
"""Longest time for which a node may stand still while another has more than the first could finish first: reservations
may be late, asks and answers lost, and the first node that it asks may be dead."""

LONGEST_STEP_S = 100.0
"""Longest time that the slowest node takes for a batch."""
MUTANT_SEEDS = 16
"""A broken rule must show in one of so many trials."""
MUTANT_S = 600.0
"""Longest of these trials: some would not end. Each of them ends sooner while no rule is broken."""


@dataclass
class Trial:
    """One run drawn from a seed, and what was wrong with it."""

    seed: int
    kills: int
    drains: int
    simulation: AssignmentSimulation
    finished: bool

    @property
    def wrong(self) -> list[str]:
        simulation = self.simulation
        complaints = []
        if not self.finished:
            complaints.append("the run does not end")
        if simulation.unseen:
            complaints.append(f"{simulation.unseen} of {simulation.limit} samples unseen")
        if simulation.repeated > simulation.killed:
            complaints.append(
                f"{simulation.repeated} of {simulation.limit} samples trained again, {simulation.killed} for kills"
            )
        again = sum(worker.protocol.reassigned for worker in simulation.workers)
        if again and not self.kills and not self.drains:
            complaints.append(f"{again} samples reassigned, though no node was gone")
        if simulation.longest_needless_idle_s > REACTION_S:
            complaints.append(
                f"a node stood still for {simulation.longest_needless_idle_s} s, while another had too much"
            )
        return complaints

    def __str__(self) -> str:
        return f"seed {self.seed}: {'; '.join(self.wrong) or 'all is well'}"


def trial(seed: int, *, most_s: float = math.inf) -> Trial:
    """Draw a cluster and its fate, and train all passes, or as much as fits into `most_s`."""
    rng = random.Random(seed)
    nodes = rng.randint(2, 16)
    steps = int(10 ** rng.uniform(0.0, 2.0))
    size = max(nodes, int(10 ** rng.uniform(1.0, 7.0)))
    batch = max(1, size // (nodes * steps))
    passes = rng.randint(1, 5)
    speeds = [rng.uniform(1.0, 20.0) for _ in range(nodes)]
    seconds = 10 ** rng.uniform(0.5, 2.0)
    unit = max(size / (sum(speeds) * seconds), batch / (LONGEST_STEP_S * min(speeds)))
    link = Link(loss=rng.choice([0.0, 0.02, 0.1]), delay_max_s=10 ** rng.uniform(-2.0, 0.0))
    simulation = AssignmentSimulation(size, passes * size, seed=seed, link=link)

    def start(index: int, boot: int = 1) -> Worker:
        own = max(1, min(size // nodes, int(batch * rng.uniform(0.5, 1.5))))
        ahead = rng.choice([0, 0, 1, 3]) if steps > 8 else 0
        return simulation.start(f"n{index:02d}", unit * speeds[index], own, ahead=ahead, boot=boot)

    def alive() -> list[Worker]:
        return [worker for worker in simulation.workers if worker.training]

    def end(*, kill: bool) -> None:
        if len(alive()) > 1:
            (simulation.kill if kill else simulation.drain)(rng.choice(alive()))

    def restart() -> None:
        """Kill a node, and start it again under its name."""
        if len(alive()) > 1:
            worker = rng.choice(alive())
            simulation.kill(worker)
            simulation.clock.after(rng.uniform(0.5, 10.0), start, int(worker.id.name[1:]), worker.id.boot + 1)

    def differ() -> None:
        """Remove one node from the list of another one for a while. The other way round would cut the network."""
        observer, worker = sorted(rng.choices(simulation.workers, k=2), key=lambda worker: worker.id)
        if observer is not worker:
            simulation.learn_of(observer, worker, 0.0, live=False)
            simulation.learn_of(observer, worker, 10 ** rng.uniform(0.0, 2.0))

    def restart_loader() -> None:
        """Make a loader begin again: no step uses what its workers had drawn ahead."""
        worker = rng.choice(simulation.workers)
        while worker.drawn and len(worker.drawn) > worker.busy:  # a running step keeps its batch, which is the first
            worker.protocol.returned(worker.drawn.pop())

    whole = passes * seconds
    late = rng.randint(0, nodes - 1)
    for index in range(nodes):
        if index < nodes - late:
            start(index)
        else:
            simulation.clock.at(rng.uniform(0.0, whole), start, index)
    drains = rng.randint(0, 3)
    for _ in range(drains):
        simulation.clock.at(rng.uniform(0.0, whole), lambda: end(kill=False))
    for _ in range(rng.randint(0, 2 * nodes)):
        simulation.clock.at(rng.uniform(0.0, whole), differ)
    for _ in range(rng.randint(0, 5)):
        simulation.clock.at(rng.uniform(0.0, whole), restart_loader)
    deaths = rng.randint(0, 3) if rng.random() < 0.5 else 0
    for _ in range(deaths):
        simulation.clock.at(rng.uniform(0.0, whole), rng.choice([restart, lambda: end(kill=True)]))
    slowest = unit * min(speeds)
    finished = simulation.run_until_finished(min(most_s, passes * size / slowest + PATIENCE_S))
    return Trial(seed, deaths, drains, simulation, finished)


@pytest.mark.parametrize("first_seed", slices(300, at_once=10, always=10))
def test_every_sample_is_trained_once_by_unequal_nodes_under_faults(first_seed: int) -> None:
    trials = [trial(seed) for seed in range(first_seed, first_seed + 10)]

    assert not [str(trial) for trial in trials if trial.wrong]


def formed(seed: int) -> AssignmentSimulation:
    """Train six unequal nodes for a minute, in a run of two passes that takes them four."""
    simulation = AssignmentSimulation(200_000, 400_000, seed=seed, link=Link(loss=0.02, delay_max_s=0.1))
    for index, speed in enumerate((100.0, 200.0, 300.0, 400.0, 500.0, 100.0)):
        simulation.start(f"n{index}", speed, 32)
    simulation.clock.run(60.0)
    return simulation


def assigners(simulation: AssignmentSimulation) -> set[str]:
    return {worker.protocol.assignment.assigner.name for worker in simulation.workers}


@pytest.mark.parametrize("seed", slices(3, at_once=1, always=2))
def test_an_assigner_that_was_frozen_costs_a_few_steps_and_assigns_no_more(seed: int) -> None:
    simulation = formed(seed)

    simulation.pause(simulation.workers[0], 40.0)

    assert simulation.run_until_finished(300.0), seed
    assert (simulation.unseen, assigners(simulation)) == (0, {"n1"})
    assert simulation.repeated <= 0.002 * simulation.limit
    assert simulation.longest_needless_idle_s <= REACTION_S


@pytest.mark.parametrize("smaller", [[0, 1], [3, 4]])
def test_a_network_cut_in_two_repeats_no_more_than_the_smaller_part_trained_and_ends_with_one_assigner(
    smaller: list[int],
) -> None:
    simulation = formed(1)
    side = [simulation.workers[index] for index in smaller]

    simulation.cut(side, 60.0)

    assert simulation.run_until_finished(300.0)
    assert simulation.unseen == 0
    assert len(assigners(simulation)) == 1
    assert simulation.repeated <= sum(worker.speed for worker in side) * (60.0 + 2 * REACTION_S)
    assert simulation.longest_needless_idle_s <= REACTION_S


def keeps_what_it_gives(patch: pytest.MonkeyPatch) -> None:
    """An owner trains the samples that it gave away."""
    give = AssignmentProtocol._give

    def twice(protocol: AssignmentProtocol, asker: Reservation, now: float) -> Ranges:
        given = give(protocol, asker, now)
        protocol._holdings.held |= given
        return given

    patch.setattr(AssignmentProtocol, "_give", twice)


def forgets_what_it_answered(patch: pytest.MonkeyPatch) -> None:
    """An ask that is repeated gets further samples, and the first ones are lost with their answer."""
    patch.setattr(AnswerLog, "earlier", lambda *_: None)


def takes_an_answer_twice(patch: pytest.MonkeyPatch) -> None:
    def always(asking: Asking, owner: Reservation, number: int, *, given: bool) -> bool:
        asking.asked = None
        return True

    patch.setattr(Asking, "answered", always)


def reassigns_nothing(patch: pytest.MonkeyPatch) -> None:
    """What a dead node held is lost."""
    patch.setattr(Assigner, "_mend", lambda *_: None)


def believes_its_list_of_members(patch: pytest.MonkeyPatch) -> None:
    """Whoever is not in the list owns nothing, even if its reservations still come."""
    patch.setattr(Reservations, "there", lambda reservations, node, _: node in reservations.live)


def does_not_wait_for_late_reservations(patch: pytest.MonkeyPatch) -> None:
    """Positions are reassigned as soon as no reservation mentions them."""
    patch.setattr(Lasting, "observe", lambda _, positions, now: positions)


def has_no_successor(patch: pytest.MonkeyPatch) -> None:
    """Nobody takes over from a dead assigner."""
    patch.setattr(Assigner, "succeed", lambda *_: None)


def loses_what_a_loader_dropped(patch: pytest.MonkeyPatch) -> None:
    """Samples that workers had drawn count as trained, although no step used them."""
    patch.setattr(Holdings, "take_back", lambda *_: None)


def asks_nobody(patch: pytest.MonkeyPatch) -> None:
    """A node that has nothing left waits for the next pass."""

    def only_the_assigner(
        _: Asking, me: Reservation, reservations: Reservations, assigner: NodeId | None, now: float
    ) -> NodeId | None:
        return assigner if assigner in reservations.live - {me.node} else None

    patch.setattr(Asking, "choose", only_the_assigner)


BROKEN_RULES: tuple[BreakRule, ...] = (
    keeps_what_it_gives,
    forgets_what_it_answered,
    takes_an_answer_twice,
    reassigns_nothing,
    believes_its_list_of_members,
    does_not_wait_for_late_reservations,
    has_no_successor,
    loses_what_a_loader_dropped,
    asks_nobody,
)


@pytest.mark.slow
@pytest.mark.parametrize("break_rule", BROKEN_RULES, ids=lambda rule: rule.__name__)
def test_a_broken_rule_of_assignment_is_noticed(break_rule: BreakRule, monkeypatch: pytest.MonkeyPatch) -> None:
    break_rule(monkeypatch)

    assert any(trial(seed, most_s=MUTANT_S).wrong for seed in range(MUTANT_SEEDS)), "no trial noticed it"

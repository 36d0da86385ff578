"""Agreements keep the sum of all models and the limit on waiting, and give one model, whoever fails at any point."""

from __future__ import annotations

import random
from collections import Counter, defaultdict

import pytest

from adpsgd_node.core.agreement.budget import FREE_S, SHARE
from adpsgd_node.sim.cluster.agreement import AgreementSimulation
from adpsgd_node.sim.cluster.network import Link

STEP_S, PASS_STEPS = 0.1, 60


def cluster(nodes: int, seed: int = 0, transfer_s: float = 0.01, link: Link | None = None) -> AgreementSimulation:
    simulation = AgreementSimulation(PASS_STEPS * nodes, transfer_s, seed=seed, link=link)
    for number in range(nodes):
        simulation.start(f"n{number}", STEP_S, validation_s=1.0)
    return simulation


def nodes_by_epoch(simulation: AgreementSimulation) -> Counter[int]:
    return Counter(agreement.epoch for agreement in simulation.agreements)


def check(simulation: AgreementSimulation) -> None:
    assert sum(worker.model + worker.pending for worker in simulation.workers) == simulation.total
    for worker in simulation.workers:
        assert worker.waited_s <= FREE_S + SHARE * worker.trained_s, worker.id
        assert worker.most_sent <= 3
    trees = defaultdict(list)
    for agreement in simulation.agreements:
        trees[agreement.place.key].append(agreement)
    for agreements in trees.values():
        assert len({(one.epoch, one.model, one.place.nodes) for one in agreements}) == 1, agreements
        assert len(agreements) <= agreements[0].place.nodes
    assert max(Counter((one.node, one.epoch) for one in simulation.agreements).values(), default=1) == 1


def hurt(simulation: AgreementSimulation, rng: random.Random, faults: int) -> None:
    """Half of the faults come at a moment at which a round is under way."""
    for _ in range(faults):
        simulation.clock.run(rng.uniform(0, 8))
        for _ in range(1000 * rng.randrange(2)):
            if any(worker.participant.deadline() for worker in simulation.running()):
                simulation.clock.run(rng.uniform(0, 0.2))
                break
            simulation.clock.run(0.01)
        running = simulation.running()
        victim = rng.choice([running[0], rng.choice(running)])  # the first node coordinates
        match rng.choice(["kill", "freeze", "partition", "heal"]):
            case "kill":
                simulation.kill(victim)
                simulation.start(victim.id.name, STEP_S * rng.choice([1, 1, 3]), validation_s=1.0)
            case "freeze":
                simulation.freeze(victim, rng.uniform(0.2, 20))
            case "partition":
                addresses = [worker.address for worker in rng.sample(running, len(running))]
                cut = rng.randrange(1, len(addresses))
                simulation.network.partition(addresses[:cut], addresses[cut:])
            case "heal":
                simulation.network.heal()


SEEDS = [pytest.param(seed, marks=[pytest.mark.slow] * (seed >= 31)) for seed in range(310)]


@pytest.mark.parametrize("seed", SEEDS)
def test_faults_at_any_point_do_no_harm_and_all_nodes_agree_again_afterwards(seed: int) -> None:
    rng, nodes = random.Random(seed), 2 + seed % 31
    simulation = cluster(nodes, seed, link=Link(loss=rng.choice([0, 0.02]), delay_max_s=0.005))
    hurt(simulation, rng, 8)
    simulation.network.heal()
    simulation.network.link = Link(delay_max_s=0.005)
    simulation.clock.run(120)
    check(simulation)
    last = max(nodes_by_epoch(simulation))
    assert last >= simulation.steps // (PASS_STEPS * nodes) - 2
    assert nodes_by_epoch(simulation)[last - 1] >= sum(worker.step_s == STEP_S for worker in simulation.running())


@pytest.mark.parametrize("nodes", [2, 3, 4, 7, 32])
def test_without_faults_all_nodes_have_one_model_in_each_epoch(nodes: int) -> None:
    simulation = cluster(nodes)
    simulation.clock.run(80)
    check(simulation)
    assert [nodes_by_epoch(simulation)[epoch] for epoch in range(10)] == [nodes] * 10
    assert len({(one.epoch, one.model) for one in simulation.agreements}) == len(nodes_by_epoch(simulation))


@pytest.mark.parametrize("frozen", [0, 2])
def test_a_frozen_node_costs_the_others_one_wait_and_no_agreement(frozen: int) -> None:
    simulation = cluster(4)
    simulation.clock.run(20)
    simulation.freeze(simulation.workers[frozen], 1000)
    simulation.clock.run(100)
    check(simulation)
    assert min(nodes_by_epoch(simulation)[epoch] for epoch in range(12)) == 3
    assert max(worker.waited_s - worker.longest_wait_s for worker in simulation.workers) < 2.5


def test_a_node_with_a_tenth_of_the_speed_keeps_no_other_from_agreeing() -> None:
    simulation = cluster(3)
    simulation.start("slow", 10 * STEP_S, validation_s=10.0)
    simulation.clock.run(800)
    check(simulation)
    assert min(nodes_by_epoch(simulation)[epoch] for epoch in range(100)) >= 3


def test_nodes_do_not_try_if_the_link_is_too_slow_for_their_epochs() -> None:
    simulation = cluster(4, transfer_s=1.0)
    simulation.clock.run(800)
    assert not simulation.agreements
    assert not any(worker.waited_s for worker in simulation.workers)

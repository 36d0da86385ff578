"""Nodes train a linear model in virtual time, with the real membership: no return sets the others back, and a node that
is only slow is neither stale nor an outlier. Exchanges and copies take no time here.
"""

from __future__ import annotations

import random

import numpy as np
import pytest

from adpsgd_node.core import age
from adpsgd_node.core.age import Ages
from adpsgd_node.core.membership import MemberState, Phase
from adpsgd_node.core.membership.event import Advanced, MemberChanged, PhaseChanged
from adpsgd_node.core.outlier import LossWatch
from adpsgd_node.sim import Link
from adpsgd_node.sim.cluster.membership import MembershipSimulation
from support.seeds import slices

pytestmark = pytest.mark.extended

RUN_S, STEP_S, WEIGHTS, BATCH, RATE, NOISE = 120.0, 0.1, 64, 8, 0.01, 0.5


class Trainer:
    def __init__(self, run, life, step_s: float, rate: float) -> None:
        self.run, self.life, self.step_s, self.rate = run, life, step_s, rate
        self.ages, self.losses = Ages(life.id, life.swim.progress), LossWatch()
        self.ages.took_model()
        self.error = np.full(WEIGHTS, 5.0)
        """Of its weights."""
        self.steps = self.copies = 0
        self.loss, self.looked_at, self.named = 0.0, 0.0, False

    @property
    def held_out(self) -> float:
        return float(self.error @ self.error) + NOISE**2

    def step(self) -> None:
        run = self.run
        run.clock.after(self.step_s * run.rng.uniform(0.5, 1.5), self.step)
        if self.life.paused:
            return
        inputs = run.values.standard_normal((BATCH, WEIGHTS))
        wrong = inputs @ self.error + NOISE * run.values.standard_normal(BATCH)
        self.error, self.loss = self.error - self.rate * inputs.T @ wrong / BATCH, float(wrong @ wrong) / BATCH
        self.steps += 1
        run.tell(self.life, Advanced(self.steps, self.steps * BATCH))
        peers = [run.trainers[one.id] for one in self.life.swim.live() if one.id != self.life.id]
        if run.clock.now >= self.looked_at + 1:
            self.looked_at = run.clock.now
            self.losses.note(self.loss, [peer.loss for peer in peers if peer.steps])
            self.named = self.named or self.losses.high is not None
        if peers and not (peer := run.rng.choice(peers)).life.paused and run.sides.get(self) == run.sides.get(peer):
            self.exchange(peer)

    def finds_stale(self, peer: Trainer) -> bool:
        staleness = self.ages.of(peer.life.id, self.run.clock.now)
        return staleness.holds(peer.ages.copied, peer.steps * BATCH)

    def exchange(self, peer: Trainer) -> None:
        for one, other in ((self, peer), (peer, self)):
            one.life.swim.progress.hear(other.life.swim.progress.entries())
        for judge, other in ((peer, self), (self, peer)):
            if judge.finds_stale(other):
                other.error, other.copies = judge.error, other.copies + 1
                other.ages.inherit(judge.ages.stale_peers(self.run.clock.now))
                other.ages.took_model()
                other.ages.note_members(other.life.swim.live(), self.run.clock.now)
                return
        self.error = peer.error = (self.error + peer.error) / 2
        self.ages.exchanged()
        peer.ages.exchanged()


class Run(MembershipSimulation):
    """slowest: how many times slower the last node is."""

    def __init__(self, seed: int, *, slowest: float = 1, last_rate: float = RATE, loss: float = 0.0) -> None:
        super().__init__(seed, link=Link(loss=loss), counts_progress=True)
        self.rng, self.values, self.trainers, self.sides = random.Random(seed), np.random.default_rng(seed), {}, {}
        lives = [self.start(f"n{number}", ["n0"]) for number in range(self.rng.randint(3, 6))]
        self.run_until_converged(60)
        for life in lives:
            last = life is lives[-1]
            step_s = STEP_S * (slowest if last else self.rng.uniform(1, 2))
            self.trainers[life.id] = Trainer(self, life, step_s, last_rate if last else RATE)
        for life in lives:
            self.tell(life, PhaseChanged(Phase.TRAINING))
            self.trainers[life.id].step()
        self.all = list(self.trainers.values())

    def on_effect(self, life, effect) -> None:
        if isinstance(effect, MemberChanged) and life.id in self.trainers:
            self.trainers[life.id].ages.member_changed(effect.member, life.swim.live(), self.clock.now)


def rise_at_return(seed: int) -> float:
    """Pause one or two nodes for long; return by what factor the others' loss rises at most afterwards."""
    run = Run(seed)
    run.clock.run(run.rng.uniform(1, 10))
    sleepers = run.all[-run.rng.randint(1, 2) :]
    others = run.all[: -len(sleepers)]
    for one in sleepers:
        run.pause(one.life)
    run.clock.run(run.rng.uniform(20, RUN_S))
    before = []
    for _ in range(50):
        run.clock.run(STEP_S)
        before.append(max(one.held_out for one in others))
    for one in sleepers:
        run.resume(one.life)
    worst = 0.0
    for _ in range(100):
        run.clock.run(STEP_S)
        worst = max(worst, *(one.held_out for one in others))
    assert not any(one.copies for one in others)
    return worst / max(before)


@pytest.mark.parametrize("seed", slices(20, at_once=1, always=8))
def test_no_return_raises_the_others_loss_by_a_tenth(seed: int) -> None:
    assert rise_at_return(seed) < 1.1


def test_without_ages_a_return_does(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(age, "MIN_MISSED_FRACTION", 2.0)
    assert rise_at_return(0) > 2


@pytest.mark.slow
@pytest.mark.parametrize("seed", slices(100, at_once=1, always=4))
def test_no_node_that_is_only_slow_is_named_or_loses_a_step(seed: int) -> None:
    run = Run(seed, slowest=(1, 10, 100, 100)[seed % 4], loss=0.05 * (seed % 3 == 0))
    run.clock.run(RUN_S * (3 if seed % 4 == 3 else 1))
    assert not [one.life.id for one in run.all if one.copies or one.named]


@pytest.mark.parametrize("seed", slices(5, at_once=1, always=2))
def test_two_parts_that_have_both_trained_average(seed: int) -> None:
    run = Run(seed)
    run.clock.run(5)
    run.sides = {one: one is run.all[0] for one in run.all}
    run.partition([run.all[0].life], [one.life for one in run.all[1:]])
    run.clock.run(60)
    assert all(one.state is MemberState.DEAD for one in run.all[0].life.swim.members() if one.name != "n0")
    run.sides = {}
    run.network.heal()
    assert run.run_until_converged(120) is not None
    run.clock.run(5)
    assert not any(one.copies for one in run.all)

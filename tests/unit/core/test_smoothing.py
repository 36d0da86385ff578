"""Smoothing raises the gain of long runs on many nodes, and leaves all other runs as they are."""

from dataclasses import replace

import numpy as np
import pytest

from adpsgd_node.core.gain.controller import Controller
from adpsgd_node.core.gain.instability import Stride
from adpsgd_node.core.gain.rule import Gain, RuledOut
from adpsgd_node.core.gain.smoothing import Lengths, smoothed
from adpsgd_node.core.run.progress import ProgressCounter, ProgressEntry
from adpsgd_node.ids import NodeId

PLAIN = Gain(10, 32, 32)
LONG = Lengths(run=3000, so_far=1000, span=10, interval=1)


def controller_after(steps, *, nodes=32, steps_alone=100_000, gradients=0.005, turn=0.9, interval=1):
    ids, progress = [NodeId(f"n{number}", 1) for number in range(nodes)], ProgressCounter()
    controller = Controller(ids[0], progress)
    controller.target_samples, controller.estimates.like_adam = steps_alone, False
    for step in range(interval, steps + 1, interval):
        progress.merge(ProgressEntry(node, step, step, 0, step) for node in ids)
        controller.count(step, ids, 1, divides=False)
        controller.estimates.stepped(Stride(steps=interval, length=1.0, turn=turn, reach=1e-4))
        controller.estimates.compared(0.06, interval, gradients=gradients)
        controller.estimates.interval.measure(interval)
        controller.gain()
    return controller


def test_a_long_run_on_many_nodes_gets_the_gain_of_its_gradients_with_no_higher_learning_rate():
    gain, short = controller_after(1000).gain(), controller_after(1000, steps_alone=5000).gain()
    assert gain.factor == pytest.approx(32 / (1 + 31 * 0.005), rel=0.01)
    assert gain.factor > 2.5 * short.factor
    assert gain.rate_factor(0.5) <= short.rate_factor(0.5)
    assert gain.rate_factor(0.5) / (1 - gain.outer_rule(0.5).momentum) == pytest.approx(gain.factor)


@pytest.mark.parametrize(
    "run",
    [
        {"steps_alone": 8000},
        {"steps_alone": 0},
        {"nodes": 2},
        {"gradients": None},
        {"gradients": 0.1, "nodes": 8},
        {"turn": 0.99},
        {"interval": 25, "turn": 0.1},
    ],
    ids=str,
)
def test_other_runs_are_not_smoothed(run):
    gain = controller_after(500, **run).gain()
    assert (gain.smoothing, gain.renewal, gain.arriving) == (1, 1, 1)


@pytest.mark.parametrize("ruled_out", [RuledOut.RATE, RuledOut.OUTER_MOMENTUM, RuledOut.BOTH])
def test_an_optimizer_that_rules_out_a_part_of_the_gain_is_not_smoothed(ruled_out):
    controller = controller_after(500)
    assert controller.gain().smoothing > 1
    controller.ruled_out = ruled_out
    assert controller.gain().smoothing == 1


def test_one_exchange_without_gradients_does_not_end_the_smoothing():
    controller = controller_after(500)
    controller.estimates.compared(0.06, 1)
    assert controller.gain().smoothing > 2


@pytest.mark.parametrize("run", [1500, 3000, 30_000])
@pytest.mark.parametrize("so_far", [100, 10_000])
def test_the_memory_is_a_small_part_of_the_run_and_of_the_steps_so_far(run, so_far):
    gain = smoothed(PLAIN, 32, replace(LONG, run=run, so_far=so_far), has_begun=False)
    memory = 1 / (1 - gain.outer_rule(0).decay)
    assert 20 < memory <= min(0.0401 * run * PLAIN.factor / gain.factor, 0.351 * so_far)


def test_the_buffer_empties_in_the_cool_down_and_the_learning_rate_never_falls_below_the_scripts():
    gain = smoothed(PLAIN, 32, LONG, has_begun=False)
    momenta = [gain.outer_rule(done).momentum for done in np.linspace(0.9, 1, 11)]
    assert momenta == sorted(momenta, reverse=True)
    assert (momenta[0] > 0.5, momenta[-1]) == (True, 0)
    assert min(map(gain.rate_factor, np.linspace(0, 1, 101))) >= 1


def test_a_little_smoothing_is_kept_but_not_begun():
    few = Gain(5, 8, 8)
    assert smoothed(few, 6, LONG, has_begun=False) is few
    assert smoothed(few, 6, LONG, has_begun=True).factor == 6


def test_a_high_gain_in_a_very_long_run_is_smoothed_even_if_it_cannot_grow():
    gain = smoothed(PLAIN, 5, replace(LONG, run=3240), has_begun=False)
    assert (gain.factor, gain.smoothing) == (PLAIN.factor, pytest.approx(4))


@pytest.mark.parametrize("beta", [0.0, 0.9, 0.95])
@pytest.mark.parametrize("curvature", [1e-3, 0.03, 1.0])
def test_the_two_momenta_together_damp_a_swing(beta, curvature):
    gain = smoothed(PLAIN, 32, replace(LONG, run=30_000, span=1 / (1 - beta)), has_begun=False)
    momentum, decay = gain.outer_rule(0)
    weight, inner, outer = 1.0, 0.0, 0.0
    for _ in range(10_000):
        inner += (1 - beta) * (curvature * weight - inner)
        outer = decay * outer - (1 - momentum) * inner
        weight += (1 - decay) * momentum / (1 - momentum) * outer - (1 - momentum) * inner
    assert momentum > 0.7
    assert abs(weight) < 1e-3

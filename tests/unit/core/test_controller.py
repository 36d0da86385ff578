"""The controller takes its gain from the gradients where they are known and the models stay close."""

from dataclasses import replace

import numpy as np
import pytest

from adpsgd_node.core.gain.controller import Controller
from adpsgd_node.core.gain.instability import Stride
from adpsgd_node.core.gain.repeats import Loan
from adpsgd_node.core.gain.vectors import encoded
from adpsgd_node.core.run.progress import ProgressCounter, ProgressEntry
from adpsgd_node.ids import NodeId

OF_GRADIENTS, OF_CHANGES = 0.05, 0.6
BY_GRADIENTS, BY_CHANGES = 2 / (1 + OF_GRADIENTS), 2 / (1 + OF_CHANGES)


def trained(
    steps=200,
    *,
    reach=1e-3,
    interval=1,
    like_adam=True,
    sampled=lambda _, gradient: gradient,
    heard=lambda signal: signal,
    loss=lambda _: 1.0,
):
    """Return the controller of one of two nodes."""
    nodes, progress, draws = [NodeId(name, 1) for name in "ab"], ProgressCounter(), np.random.default_rng(0)
    controllers = [Controller(node, progress) for node in nodes]

    def vector(similarity):
        return similarity**0.5 + (1 - similarity) ** 0.5 * draws.normal(size=4096)

    for step in range(interval, steps + 1, interval):
        progress.merge(ProgressEntry(node, step, 8 * step, 0, step) for node in nodes)
        signals = []
        for controller in controllers:
            controller.count(step, nodes, 8, divides=False)
            controller.sampled(sampled(step, vector(OF_GRADIENTS)), adaptive=True, like_adam=like_adam)
            stride = Stride(steps=interval, length=1.0, turn=0.9, reach=reach)
            signals.append(controller.signal(encoded(vector(OF_CHANGES)), stride, loss(step)))
        for own, controller in enumerate(controllers):
            received = heard(signals[1 - own])
            controller.exchanged(nodes[1 - own], signals[own], received, steps_during=0, interval_steps=interval)
    return controllers[0]


def test_a_few_exchanges_give_the_similarity_and_a_short_warm_up_gives_its_gain():
    assert trained(4).estimates.gradient_similarity.value == pytest.approx(OF_GRADIENTS, abs=0.02)
    assert trained(4).gain().factor < 1.2
    assert trained(25).gain().factor == pytest.approx(BY_GRADIENTS, abs=0.03)


@pytest.mark.parametrize("interval", [1, 10])
def test_the_gain_holds_for_four_intervals_and_two_seconds_after_an_exchange(interval):
    controller = trained(interval=interval)  # its steps take a second each
    assert controller.steps_with_gain(200) == 0, "it has averaged nothing"
    controller.activity(chunks=1)
    assert controller.steps_with_gain(200) == 4 * interval + 2


def test_the_similarity_that_peers_read_is_that_of_the_changes():
    assert trained().signal(b"", None, 1.0).similarity == pytest.approx(OF_CHANGES, abs=0.01)


def test_a_few_large_gradients_do_not_decide_for_an_adaptive_optimizer():
    controller = trained(sampled=lambda _, gradient: np.append(gradient[1:], 1e4))
    assert controller.gain().factor == pytest.approx(BY_GRADIENTS, abs=0.03)


WITHOUT_GRADIENTS = {
    "peer without a sample": {"heard": lambda signal: replace(signal, gradient=b"", gradient_similarity=None)},
    "other length": {"heard": lambda signal: replace(signal, gradient=b"ab")},
    "no sample": {"sampled": lambda _, gradient: gradient[:0]},
    "old sample": {"sampled": lambda step, gradient: gradient * (np.inf if step > 5 else 1)},
    "long steps": {"reach": 0.1},
}


@pytest.mark.parametrize("name", WITHOUT_GRADIENTS)
def test_the_changes_decide_otherwise(name):
    assert trained(**WITHOUT_GRADIENTS[name]).gain().factor == pytest.approx(BY_CHANGES, abs=0.02)


def test_rare_exchanges_get_no_gain_from_the_gradients():
    controller = trained(2000, interval=50)
    assert 1 < controller.gain().factor < BY_CHANGES


def weight_with(rows, target, **options):
    controller = trained(**options)
    controller.epoch_samples, controller.target_samples = rows, target
    return controller.gain().weight


def test_long_noisy_steps_on_a_small_data_set_get_few_extra_samples():
    assert weight_with(320, 3200, reach=0.1) == pytest.approx(BY_GRADIENTS / 2, abs=0.02)


@pytest.mark.parametrize(
    ("rows", "target", "options"),
    [(320, 320, {}), (3200, 32000, {}), (320, 3200, {"reach": 0.009}), (320, 3200, {"like_adam": False})],
    ids=["one pass", "a large data set", "short steps", "SGD"],
)
def test_other_runs_keep_their_extra_samples(rows, target, options):
    options = {"reach": 0.1, **options}
    assert weight_with(rows, target, **options) == weight_with(0, target, **options)


def test_a_node_makes_up_for_peers_that_average_without_a_step():
    nodes, progress = [NodeId(name, 1) for name in "abcd"], ProgressCounter()
    controller = Controller(nodes[0], progress)
    for step in range(1, 60):
        progress.merge(ProgressEntry(node, step * (node is nodes[0]), 0, 0, step) for node in nodes)
        controller.count(step, nodes, 0, divides=False)
        signal = controller.signal(b"", None, 1.0)
        controller.exchanged(nodes[1], signal, signal, steps_during=0, interval_steps=1)
    assert controller.gain().factor == pytest.approx(4, abs=0.1)


def test_a_slow_node_lowers_its_learning_rate_within_its_first_steps():
    (slow, fast), progress = (NodeId(name, 1) for name in "ab"), ProgressCounter()
    controller = Controller(slow, progress)
    for step in range(1, 4):
        progress.merge(
            [ProgressEntry(slow, step, 8 * step, 0, step), ProgressEntry(fast, 4 * step, 32 * step, 0, step)]
        )
        controller.count(step, [slow, fast], 8, divides=False)
    assert controller.gain().staleness == pytest.approx(4 - 1)


def test_the_gradients_of_sgd_and_muon_give_the_noise_but_not_the_gain():
    controller = trained(like_adam=False)
    assert controller.gain().factor == pytest.approx(BY_CHANGES, abs=0.02)
    assert controller.estimates.noise == pytest.approx(1 - OF_GRADIENTS, abs=0.02)


LOSSES = {
    "it stays": (lambda step: 1 + step % 2 / 10, True),
    "it is not logged": (lambda _: np.nan, True),
    "it is negative": (lambda step: -1.0 - step, True),
    "it falls": (lambda step: 0.99**step, False),
    "it falls, and is logged rarely": (lambda step: 0.99 ** (step // 50 * 50), False),
}


@pytest.mark.parametrize(("loss", "has_credit"), LOSSES.values(), ids=LOSSES)
def test_a_small_data_set_is_spared_extra_samples_unless_its_loss_falls_by_much(loss, has_credit):
    controller = trained(reach=0.1, loss=loss)
    controller.epoch_samples = 40 * 8
    gain = controller.gain()
    assert gain.factor < 1.5
    assert gain.weight == pytest.approx((BY_GRADIENTS if has_credit else gain.factor) / 2, abs=0.02)


def test_spared_samples_are_trained_once_the_loss_has_fallen():
    loan = Loan()
    spared = [loan.credit(step, 0.25, 0.25, 1.0) for step in range(1, 11)]
    later = [loan.credit(step, 0.0, 0.25, 0.3) for step in range(11, 100)]
    assert (sum(spared), sum(later)) == (2.5, -2.5)
    assert min(later) == -0.125, "the run stays faster than one machine"

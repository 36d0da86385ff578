"""A script finds its gradients in a dry iteration, and none of these reaches a real step."""

from __future__ import annotations

import copy
import weakref

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from adpsgd_node.trainer.dry import kept
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.hooks.hook import StepHooks
from support.dry_script import PATTERN, batch_of, dry_patches, network, run, run_beside_plain


def loss_of(script, inputs, labels) -> torch.Tensor:
    return F.cross_entropy(script.model(inputs), labels)


def standing_still(parameters) -> torch.optim.Optimizer:
    """With it, what a dry iteration computes is what the real one has computed."""
    return torch.optim.SGD(parameters, 0)


def norm_of(model: nn.Module) -> torch.Tensor:
    return torch.stack([parameter.grad.norm() for parameter in model.parameters()]).norm()


class Scaled:
    def __init__(self, scale: float, *, unscales: bool) -> None:
        self.scaler = torch.amp.GradScaler("cpu", init_scale=scale, growth_interval=2)
        self.unscales = unscales

    def __call__(self, script, *batch):
        self.scaler.scale(loss := loss_of(script, *batch)).backward()
        if self.unscales:
            self.scaler.unscale_(script.optimizer)
            nn.utils.clip_grad_norm_(script.model.parameters(), 0.1)
        self.scaler.step(script.optimizer)
        self.scaler.update()
        script.optimizer.zero_grad()
        return loss.detach(), self.scaler.get_scale()


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("unscales", [False, True])
def test_a_scaler_keeps_its_scale(fused: bool, unscales: bool) -> None:
    scaled = Scaled(8.0, unscales=unscales)
    run_beside_plain(scaled, optimizer=lambda parameters: torch.optim.AdamW(parameters, fused=fused)).assert_repeats()


@pytest.mark.parametrize("fused", [False, True])
def test_a_dry_step_after_an_overflow_stays_dry(fused: bool) -> None:
    def batches(number: int):
        inputs, labels = batch_of(number)
        return inputs.index_fill(0, torch.tensor(0), torch.inf) if number == 3 else inputs, labels.clone()

    class WithoutLoss(Scaled):
        def __call__(self, *given):
            return super().__call__(*given)[1]

    options = {"batches": batches, "optimizer": lambda parameters: torch.optim.AdamW(parameters, fused=fused)}
    run_beside_plain(WithoutLoss(8.0, unscales=True), **options).assert_repeats()


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("overflowing", [0, 1])
def test_an_overflow_in_one_of_two_optimizers_keeps_each_round_within_its_iteration(
    fused: bool, overflowing: int
) -> None:
    model, scaler, rounds = nn.ModuleList([network(), network()]), torch.amp.GradScaler("cpu"), []
    optimizers = [torch.optim.AdamW(part.parameters(), fused=fused) for part in model]
    with dry_patches():
        ITERATIONS.start(model, optimizers)
        StepHooks(optimizers, lambda: None, lambda: rounds.append(number), begin=lambda: ITERATIONS.step_is_dry)
        for number, kind in enumerate(PATTERN):
            ITERATIONS.begin(float(kind == "R"))
            for at, optimizer in enumerate(optimizers):
                factor = torch.inf if (number, at) == (4, overflowing) else 1.0
                scaler.scale(factor * model[at](batch_of(0)[0]).mean()).backward()
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()
    assert rounds == list(range(len(PATTERN)))
    steps = [int(next(iter(optimizer.state.values()))["step"]) for optimizer in optimizers]
    assert steps == [PATTERN.count("R") - (at == overflowing) for at in range(2)]


def test_accelerate_takes_no_dry_step_for_an_overflow() -> None:
    accelerate = pytest.importorskip("accelerate")
    state = accelerate.state.AcceleratorState
    scaler, wrappers = torch.amp.GradScaler("cpu"), []

    def iteration(script, *batch):
        if not wrappers:
            wrappers.append(accelerate.optimizer.AcceleratedOptimizer(script.optimizer, scaler=scaler))
        scaler.scale(loss_of(script, *batch)).backward()
        scaler.unscale_(script.optimizer)
        wrappers[0].step()
        wrappers[0].zero_grad()
        return wrappers[0].step_was_skipped

    try:
        accelerate.Accelerator(cpu=True)
        assert not any(run(iteration).values)
    finally:
        state._reset_state(reset_partial_state=True)
        accelerate.state.GradientState._reset_state()


def test_clipping_returns_the_last_real_norm() -> None:
    def iteration(script, *batch):
        loss_of(script, *batch).backward()
        norms = [nn.utils.clip_grad_norm_(script.model[at].parameters(), 0.01) for at in (0, -1)]
        nn.utils.clip_grad_value_(script.model.parameters(), 0.001)
        script.optimizer.step()
        script.optimizer.zero_grad()
        return norms

    run_beside_plain(iteration).assert_repeats()


@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize("zeroes_first", [True, False])
def test_the_script_reads_the_last_real_gradients(set_to_none: bool, zeroes_first: bool) -> None:
    def iteration(script, *batch):
        if zeroes_first:
            script.optimizer.zero_grad(set_to_none)
        loss_of(script, *batch).backward()
        norm = norm_of(script.model)
        script.optimizer.step()
        if not zeroes_first:
            script.optimizer.zero_grad(set_to_none)
        return norm

    run_beside_plain(iteration).assert_repeats()


def test_what_the_script_does_to_the_stand_ins_neither_adds_up_nor_trains() -> None:
    def iteration(script, *batch):
        loss_of(script, *batch).backward()
        for parameter in script.model.parameters():
            parameter.grad.mul_(2)
        script.optimizer.step()
        norm = norm_of(script.model)
        script.optimizer.zero_grad()
        return norm

    values = run_beside_plain(iteration).values
    assert values[5] == values[6] == values[7]


def gradient_penalty(script, inputs, labels):
    mixed = (torch.rand(()) * inputs).requires_grad_()
    (slopes,) = torch.autograd.grad(script.model(mixed).sum(), mixed, create_graph=True)
    return script.update(loss_of(script, inputs, labels) + (slopes.norm(dim=1) - 1).square().mean())


def second_derivative(script, inputs, _):
    outputs = script.model(inputs.requires_grad_())
    (first,) = torch.autograd.grad(outputs, inputs, torch.ones_like(outputs), create_graph=True)
    (second,) = torch.autograd.grad(first, inputs, torch.ones_like(first), create_graph=True)
    return script.update(second.square().mean())


def inner_step(script, inputs, labels):
    named = dict(script.model.named_parameters())
    fast = {name: weight * 1 for name, weight in named.items()}
    slopes = torch.autograd.grad(
        F.cross_entropy(torch.func.functional_call(script.model, fast, inputs), labels), [*fast.values()]
    )
    fast = {name: weight - slope for (name, weight), slope in zip(named.items(), slopes, strict=True)}
    return script.update(F.cross_entropy(torch.func.functional_call(script.model, fast, inputs), labels))


def jacobian(script, inputs, labels):
    slopes = torch.func.vmap(torch.func.jacrev(script.model))(inputs)
    return script.update(loss_of(script, inputs, labels) + slopes.square().mean())


def adversarial(script, inputs, labels):
    loss_of(script, inputs.requires_grad_(), labels).backward()
    slopes = inputs.grad.data
    return slopes.clone(), script.update(loss_of(script, inputs.detach() + 0.1 * slopes.sign(), labels))


def late_adversarial(script, inputs, labels):
    change = torch.zeros_like(inputs, requires_grad=script.number > 7)
    script.update(loss_of(script, inputs + change, labels))
    return change.grad.clone() if change.requires_grad else None


def retained(script, inputs, labels):
    features = script.model[0](inputs)
    scaled = 2 * features
    features.retain_grad()
    scaled.retain_grad()
    script.update(F.cross_entropy(script.model[-1](scaled), labels))
    return features.grad, scaled.grad


@pytest.mark.parametrize("iteration", [gradient_penalty, second_derivative])
def test_gradients_by_inputs_are_repeated(iteration) -> None:
    run_beside_plain(iteration).assert_repeats()


@pytest.mark.parametrize(
    "iteration", [gradient_penalty, second_derivative, inner_step, jacobian, adversarial, late_adversarial, retained]
)
@pytest.mark.parametrize("repeats_calls", [True, False])
def test_the_gradients_of_inputs_and_features_are_true(iteration, repeats_calls: bool) -> None:
    def seeded(*given):
        if not repeats_calls:  # a dry iteration then has random numbers of its own
            torch.manual_seed(0)
        return iteration(*given)

    values = run(seeded, optimizer=standing_still, repeats_calls=repeats_calls).values
    for at in (at for at, kind in enumerate(PATTERN) if kind == "d"):
        torch.testing.assert_close(values[at], values[at - 1])


@pytest.mark.parametrize("iteration", [inner_step, jacobian, adversarial, retained])
def test_these_gradients_do_not_reach_a_real_step(iteration) -> None:
    run_beside_plain(iteration)


def test_a_graph_that_the_script_retains_can_be_used_again() -> None:
    def iteration(script, inputs, labels):
        outputs = script.model(inputs)
        F.cross_entropy(outputs, labels).backward(retain_graph=True)
        slopes = torch.autograd.grad(outputs.square().sum(), script.model[0].weight)
        script.optimizer.step()
        script.optimizer.zero_grad()
        return slopes

    values = run(iteration, optimizer=standing_still, repeats_calls=False).values
    torch.testing.assert_close(values[-1], values[-3])


def test_a_penalty_whose_gradients_were_too_large_to_keep_is_computed(monkeypatch) -> None:
    monkeypatch.setattr(kept, "peak_of", lambda _: 0)
    outcome = run(
        gradient_penalty, pattern="RRRddddRd", batches=lambda at: batch_of(at, 70_000), optimizer=standing_still
    )
    torch.testing.assert_close(outcome.values[-1], outcome.values[-2])
    torch.testing.assert_close(outcome.values[3], outcome.values[2])


def test_a_left_out_backward_pass_frees_the_activations_of_a_computed_call() -> None:
    activations = []

    class Saving(nn.Module):
        def forward(self, inputs):
            doubled = 2 * inputs
            activations.append(weakref.ref(doubled.untyped_storage()))
            return doubled.sin()

    def iteration(script, *batch):
        loss = loss_of(script, *batch)
        assert activations[-1]() is not None
        script.update(loss)
        assert activations[-1]() is None

    run(iteration, lambda: network(Saving()), repeats_calls=False)


@pytest.mark.parametrize("kind", [torch.optim.LBFGS, torch.optim.Adam])
def test_a_closure_gives_its_loss(kind) -> None:
    def iteration(script, *batch):
        def closure() -> torch.Tensor:
            script.optimizer.zero_grad()
            (loss := loss_of(script, *batch)).backward()
            return loss

        return script.optimizer.step(closure).detach()

    run_beside_plain(iteration, optimizer=lambda parameters: kind(parameters, lr=0.01)).assert_repeats()


def test_sharpness_aware_steps_put_the_weights_back() -> None:
    def iteration(script, *batch):
        loss_of(script, *batch).backward()
        before = copy.deepcopy(script.model.state_dict())
        for parameter in script.model.parameters():
            parameter.data.add_(parameter.grad / norm_of(script.model), alpha=0.05)
        script.optimizer.zero_grad()
        (loss := loss_of(script, *batch)).backward()
        script.model.load_state_dict(before)
        script.optimizer.step()
        script.optimizer.zero_grad()
        return loss.detach()

    run_beside_plain(iteration).assert_repeats()


@pytest.mark.parametrize("comes_first", [True, False])
def test_a_probe_outside_the_run_trains_in_each_iteration(comes_first: bool) -> None:
    probe = nn.Linear(3, 3)
    optimizer = torch.optim.SGD(probe.parameters(), 0.1)

    def train_probe(features, labels) -> None:
        expected = torch.autograd.grad(F.cross_entropy(F.linear(features, *probe.parameters()), labels), probe.bias)
        optimizer.zero_grad()
        F.cross_entropy(probe(features), labels).backward()
        torch.testing.assert_close(probe.bias.grad, expected[0])
        optimizer.step()
        if ITERATIONS.is_on:
            ITERATIONS.other_model_trains()

    def iteration(script, inputs, labels):
        outputs = script.model(inputs)
        if comes_first:
            train_probe(outputs.detach() + script.number, labels)
        loss = script.update(F.cross_entropy(outputs, labels))
        if not comes_first:
            train_probe(outputs.detach() + script.number, labels)
        return loss

    run_beside_plain(iteration).assert_repeats()


def test_a_backward_pass_in_a_validation_does_not_make_the_next_step_real() -> None:
    def iteration(script, *batch):
        loss_of(script, *batch).backward()
        norm = norm_of(script.model)
        script.optimizer.step()
        if ITERATIONS.is_on:
            ITERATIONS.pause()
        script.model(batch_of(99)[0]).sum().backward()
        script.optimizer.zero_grad(set_to_none=True)
        return norm.isfinite()

    run_beside_plain(iteration)

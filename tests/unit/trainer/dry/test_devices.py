"""Dry iterations keep to what a GPU needs. Stand-ins show that on the CPU; `make gpu` runs the real thing."""

from __future__ import annotations

import weakref
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils import dlpack

from adpsgd_node.errors import ConfigError
from adpsgd_node.trainer.dry import comparisons, cuda_graphs, deferred, generators, kept
from adpsgd_node.trainer.dry.comparisons import STEADY_AFTER, Comparisons
from adpsgd_node.trainer.dry.iterations import ITERATIONS, MAX_STEPS_WITHOUT_BACKWARD
from support.dry_script import batch_of, network, run, run_beside_plain

LONG = "RRRRRRdddRdRddRd"
CLASSES = 60_000
"""With so many, the output of a batch has more than 1 MiB."""


def wide() -> nn.Module:
    return network(width=CLASSES)


def loss_of(script, inputs, labels) -> torch.Tensor:
    return F.cross_entropy(script.model(inputs), labels)


def gradients_of(model: nn.Module) -> list[torch.Tensor]:
    return [parameter.grad.clone() for parameter in model.parameters()]


def standing_still(parameters) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, 0)


@pytest.fixture(params=[0, 1 << 40], ids=["lost", "kept"])
def peak(request, monkeypatch) -> None:
    monkeypatch.setattr(kept, "peak_of", lambda _: request.param)


# Gradients


@pytest.mark.parametrize("zeroes_first", [True, False])
def test_gradients_stay_in_the_scripts_own_buffer(zeroes_first: bool) -> None:
    def iteration(script, *batch):
        parameters = list(script.model.parameters())
        if not script.number:
            script.buffer = torch.zeros(sum(one.numel() for one in parameters))
            for one, part in zip(parameters, script.buffer.split([one.numel() for one in parameters]), strict=True):
                one.grad = part.view_as(one)
        if zeroes_first:
            script.buffer.zero_()
        loss_of(script, *batch).backward()
        assert all(one.grad.untyped_storage() is script.buffer.untyped_storage() for one in parameters)
        script.buffer.clamp_(-0.01, 0.01)
        seen = script.buffer.clone()
        script.optimizer.step()
        if not zeroes_first:
            script.buffer.zero_()
        return seen

    run_beside_plain(iteration).assert_repeats()


def test_a_dry_step_shows_the_gradients_that_the_optimizer_has_got_and_not_those_that_it_has_left() -> None:
    def iteration(script, *batch):
        loss_of(script, *batch).backward()
        gradients = gradients_of(script.model)
        script.optimizer.step()
        script.optimizer.zero_grad()
        return gradients

    def nesterov(parameters) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, 0.1, momentum=0.9, nesterov=True, foreach=True)

    run_beside_plain(iteration, optimizer=nesterov).assert_repeats()


def test_a_validation_gets_the_memory_of_gradients_and_outputs_that_the_script_has_freed(monkeypatch) -> None:
    monkeypatch.setattr(kept, "peak_of", lambda _: 0)

    def iteration(script, inputs, labels):
        outputs = script.model(inputs)
        F.cross_entropy(outputs, labels).backward()
        gradients = gradients_of(script.model)
        script.optimizer.step()
        if script.number == 5:
            storages = [weakref.ref(one.untyped_storage()) for one in (outputs, script.model[0].weight.grad)]
            script.optimizer.zero_grad()
            del outputs
            with torch.no_grad():
                script.model(inputs[:1])
            assert [storage() for storage in storages] == [None, None]
        script.optimizer.zero_grad()
        return gradients

    values = run_beside_plain(iteration, wide, pattern=LONG).values
    torch.testing.assert_close(values[6], values[5], rtol=0, atol=0)


# Native code


class FusedLoss(torch.autograd.Function):
    """Reads its logits by their address, and overwrites them with their gradient, unseen by their version."""

    @staticmethod
    def forward(context, logits, labels):
        memory = dlpack.from_dlpack(dlpack.to_dlpack(logits))
        loss = -memory.log_softmax(1).gather(1, labels[:, None]).mean()
        memory.copy_((memory.softmax(1) - F.one_hot(labels, CLASSES)) / len(labels))
        context.gradient = memory
        return loss

    @staticmethod
    def backward(context, outer):
        return context.gradient * outer, None


fused_loss = FusedLoss.apply


@pytest.mark.usefixtures("peak")
@pytest.mark.filterwarnings("error")
def test_a_fused_loss_gets_true_logits_although_it_overwrites_them() -> None:
    def iteration(script, inputs, labels):
        logits = script.model(inputs)
        return script.update(fused_loss(logits, labels))

    outcome = run(iteration, wide, pattern=LONG, optimizer=standing_still)
    for at in (at for at, kind in enumerate(LONG) if kind == "d"):
        torch.testing.assert_close(outcome.values[at], outcome.values[at - 1])


@pytest.mark.usefixtures("peak")
def test_native_code_finds_the_values_of_a_large_output_at_its_address() -> None:
    def iteration(script, inputs, labels):
        outputs = script.model(inputs)
        native = dlpack.from_dlpack(dlpack.to_dlpack(outputs.detach().view(-1)[:8]))
        script.update(F.cross_entropy(outputs, labels))
        return native.clone()

    values = run(iteration, wide, pattern=LONG, optimizer=standing_still).values
    for at in (at for at, kind in enumerate(LONG) if kind == "d"):
        torch.testing.assert_close(values[at], values[at - 1])


def test_native_code_that_asks_for_an_output_without_memory_gets_an_error(monkeypatch) -> None:
    monkeypatch.setattr(kept, "peak_of", lambda _: 0)

    def loss(script, inputs, labels):
        outputs = script.model(inputs)
        assert dlpack.from_dlpack(dlpack.to_dlpack(outputs.detach())).data_ptr()
        return F.cross_entropy(outputs, labels)

    with pytest.raises(RuntimeError) as raised:
        run(lambda script, *batch: script.update(loss(script, *batch)), wide, pattern=LONG)
    deferred.explain_missing_memory(raised.value)
    raised.match("native code.*--compute-calls")


# CUDA graphs


@pytest.fixture
def graphs(monkeypatch) -> SimpleNamespace:
    """Stand for the manager of torch.compile's CUDA graphs."""
    manager = SimpleNamespace(running_forwards_with_pending_backwards=False)
    monkeypatch.setattr(cuda_graphs, "_manager_of", lambda _: manager)
    return manager


@pytest.mark.usefixtures("graphs")
def test_gradients_in_the_memory_of_a_graph_are_copied() -> None:
    def iteration(script, *batch):
        loss_of(script, *batch).backward()
        gradients = gradients_of(script.model)
        script.optimizer.step()
        for parameter in script.model.parameters():
            parameter.grad.data.fill_(torch.nan)  # as the next replay does
        script.optimizer.zero_grad()
        return gradients

    run_beside_plain(iteration).assert_repeats()


@pytest.mark.usefixtures("graphs")
def test_a_large_input_dies_where_it_has_died_in_the_recording() -> None:
    def iteration(script, inputs, labels):
        features = 2 * inputs
        storage = weakref.ref(features.untyped_storage())
        loss = F.cross_entropy(script.model(features), labels)
        del features
        script.update(loss)
        assert ITERATIONS.is_dry or storage() is None
        return loss.detach()

    run(iteration, batches=lambda number: batch_of(number, 70_000)).assert_repeats()


def test_torch_expects_no_backward_pass_that_was_left_out(graphs) -> None:
    def iteration(script, *batch):
        loss = loss_of(script, *batch)
        graphs.running_forwards_with_pending_backwards = ITERATIONS.is_dry
        script.update(loss)
        return graphs.running_forwards_with_pending_backwards

    assert not any(run(iteration, repeats_calls=False).values)


def test_a_captured_call_is_computed_and_a_captured_backward_pass_is_refused(monkeypatch) -> None:
    forwards = []

    def iteration(script, *batch):
        if script.number == 3:
            monkeypatch.setattr(ITERATIONS, "_is_on_cuda", True)
            monkeypatch.setattr(cuda_graphs, "is_capturing", lambda: True)
        loss = loss_of(script, *batch)
        forwards.append(type(loss.grad_fn.next_functions[0][0].next_functions[0][0]))
        script.update(loss)

    with pytest.raises(ConfigError, match="captures its backward pass"):
        run(iteration, pattern="RRRd")
    assert forwards[3] is forwards[2]


@pytest.mark.parametrize("has_gradients", [True, False])
def test_steps_on_gradients_from_no_backward_pass_are_refused(has_gradients: bool) -> None:
    class Listener:
        def __getattr__(self, _):
            return lambda *_: None

    def iteration(script, *batch):
        ITERATIONS.listener = Listener()
        if not script.number:
            loss_of(script, *batch).backward()
        script.optimizer.step()
        script.optimizer.zero_grad(set_to_none=not has_gradients)

    pattern = "R" * (MAX_STEPS_WITHOUT_BACKWARD + 2)
    if has_gradients:
        with pytest.raises(ConfigError, match="10 optimizer steps in a row without a call of backward"):
            run(iteration, pattern=pattern)
    else:
        assert len(run(iteration, pattern=pattern).values) == len(pattern)


# Waits


@pytest.fixture
def waits(monkeypatch) -> list[None]:
    """Treat the CPU as a device with a queue, and return a list with an entry for each wait."""
    found: list[None] = []

    def equal(*pair):
        found.append(None)
        return torch.equal(*pair)

    monkeypatch.setattr(comparisons, "has_streams", lambda _: True)
    monkeypatch.setattr(comparisons, "torch", SimpleNamespace(equal=equal))
    return found


@pytest.mark.parametrize("has_own_batches", [False, True])
def test_usual_dry_iterations_do_not_wait_for_the_device(waits, has_own_batches: bool) -> None:
    def iteration(script, *batch):
        return script.update(loss_of(script, *(batch_of(script.number) if has_own_batches else batch)))

    outcome = run(iteration, pattern="RRR" + "Rd" * 3 * STEADY_AFTER)
    assert len(waits) == STEADY_AFTER
    assert set(outcome.dry_forwards) == {has_own_batches}


def test_a_comparison_that_has_misled_once_waits_from_then_on(waits) -> None:
    compared, one, other = Comparisons(torch.device("cpu")), torch.zeros(2), torch.ones(2)
    assert all(compared.are_equal("key", [(one, one)]) for _ in range(2 * STEADY_AFTER))
    assert compared.are_equal("key", [(one, other)])
    assert all(compared.are_equal("key", [(one, one)]) for _ in range(2 * STEADY_AFTER))
    assert not compared.are_equal("key", [(one, other)])
    assert len(waits) == 3 * STEADY_AFTER + 1


@pytest.mark.usefixtures("waits")
def test_a_difference_that_the_node_expects_is_found_at_once() -> None:
    compared, one, other = Comparisons(torch.device("cpu")), torch.zeros(2), torch.ones(2)
    assert all(compared.are_equal("key", [(one, one)]) for _ in range(2 * STEADY_AFTER))
    compared.expect_differences()
    assert not compared.are_equal("key", [(one, other)])


@pytest.mark.parametrize("script_draws", [False, True])
def test_a_devices_generator_is_set_only_for_a_script_that_draws_from_it(monkeypatch, script_draws: bool) -> None:
    generator, changes = torch.Generator(), []
    of_device = SimpleNamespace(
        get_state=generator.get_state,
        initial_seed=generator.initial_seed,
        set_state=lambda state: changes.append(generator.set_state(state)),
    )
    monkeypatch.setattr(generators, "_default_generator", lambda _: of_device)

    class Noise(nn.Module):
        def forward(self, inputs):
            return inputs + torch.randn(inputs.shape, generator=generator)

    def iteration(script, inputs, labels):
        if not script.number:
            generator.manual_seed(0)
        outputs = script.model(inputs)
        noise = torch.randn(outputs.shape, generator=generator) if script_draws else 0
        return script.update(F.cross_entropy(outputs + noise, labels))

    run_beside_plain(iteration, lambda: network(Noise())).assert_repeats()
    assert bool(changes) == script_draws

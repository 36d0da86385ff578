"""A dry iteration repeats a call for the same inputs, computes every other one, and leaves no trace in the training."""

from __future__ import annotations

import copy
import inspect
import pickle
import random
import threading

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from adpsgd_node.trainer.dry import cuda_graphs, kept
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from support.dry_script import FORWARDS, PATTERN, batch_of, dry_patches, network, run, run_beside_plain


def usual(script, inputs, labels):
    return script.update(F.cross_entropy(script.model(inputs), labels))


def truth(model: nn.Module, inputs: torch.Tensor) -> torch.Tensor:
    with ITERATIONS.passing(), torch.no_grad():
        return copy.deepcopy(model)(inputs)


def divided_in_place(script, inputs, labels):
    outputs = script.model(inputs)
    outputs /= 2
    loss = nn.CrossEntropyLoss()(outputs, labels)
    loss /= 4
    return script.update(loss)


def changed_batch(script, inputs, labels):
    return usual(script, inputs.div_(255), labels.sub_(1).abs_())


def called_twice(script, inputs, _):
    first, second = (script.model(view) for view in (inputs, inputs.flip(0)))
    return script.update(F.mse_loss(first, second))


def with_penalty(script, inputs, labels):
    loss = F.cross_entropy(script.model(inputs), labels)
    script.update(loss + sum(weight.square().sum() for weight in script.model.parameters()))
    return loss.detach()


def in_autocast(script, inputs, labels):
    with torch.autocast("cpu", torch.bfloat16):
        loss = F.cross_entropy(script.model(inputs), labels)
    return script.update(loss)


def by_parts(script, inputs, labels):
    return script.update(F.cross_entropy(script.model.forward(inputs), labels))


def checkpointed(script, inputs, labels):
    return script.update(F.cross_entropy(checkpoint(script.model, inputs, use_reentrant=False), labels))


@pytest.mark.parametrize(
    "iteration",
    [usual, divided_in_place, changed_batch, called_twice, with_penalty, in_autocast, by_parts, checkpointed],
)
def test_a_dry_iteration_repeats_the_last_real_one(iteration) -> None:
    run_beside_plain(iteration, lambda: network(nn.BatchNorm1d(8), nn.Dropout())).assert_repeats()


def test_a_reentrant_checkpoint_around_the_model_is_computed() -> None:
    def iteration(script, inputs, labels):
        outputs = checkpoint(script.model, inputs.requires_grad_(), use_reentrant=True)
        return script.update(F.cross_entropy(outputs, labels))

    assert set(run_beside_plain(iteration, lambda: network(nn.BatchNorm1d(8))).dry_forwards) == {1}


@pytest.mark.parametrize("draw", [lambda: torch.rand(()).item(), np.random.rand, random.random])
def test_mixup_draws_the_same_numbers_again(draw) -> None:
    def iteration(script, inputs, labels):
        part, order = draw(), torch.randperm(len(inputs))
        outputs = script.model(part * inputs + (1 - part) * inputs[order])
        noise = draw()  # after the dropout
        loss = part * F.cross_entropy(outputs, labels) + (1 - part) * F.cross_entropy(outputs, labels[order])
        return script.update(loss + noise)

    run_beside_plain(iteration, lambda: network(nn.Dropout())).assert_repeats()


@pytest.mark.parametrize(
    ("seed", "draw"),
    [
        (torch.manual_seed, lambda: torch.rand(()).item()),
        (np.random.seed, np.random.rand),
        (random.seed, random.random),
    ],
)
def test_a_seed_that_is_set_in_a_dry_iteration_stays(seed, draw) -> None:
    def iteration(script, *batch):
        number = draw()
        usual(script, *batch)
        if script.number == 6:
            seed(1234)
        return number

    values = run(iteration, lambda: network(nn.Dropout())).values
    seed(1234)
    assert values[8] == draw()


def test_a_seed_that_is_set_at_the_end_of_a_real_iteration_outlasts_the_dry_ones() -> None:
    def iteration(script, *batch):
        number = torch.rand(1).item()
        usual(script, *batch)
        if script.number == 4:
            torch.manual_seed(1234)
        return number

    run(iteration, network)
    assert torch.initial_seed() == 1234


def test_other_inputs_are_computed_and_change_no_buffer() -> None:
    class Bank(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.register_buffer("queue", torch.zeros(6, 8))
            self.register_buffer("pointer", torch.zeros(1, dtype=torch.long))

        def forward(self, features):
            self.queue = features.detach()
            self.pointer += 1
            return features

    def iteration(script, inputs, labels):
        if ITERATIONS.is_dry:
            inputs = inputs + script.number
        expected, outputs = truth(script.model, inputs), script.model(inputs)
        assert torch.equal(outputs, expected)
        return script.update(F.cross_entropy(outputs, labels))

    run_beside_plain(iteration, lambda: network(nn.BatchNorm1d(8), Bank()))


@pytest.mark.parametrize("rows", [6, 70_000])
@pytest.mark.parametrize("through", ["numpy", "data"])
def test_a_batch_that_is_refilled_in_the_same_memory_is_another_input(rows: int, through: str) -> None:
    memory = torch.zeros(rows, 4)

    def iteration(script):
        values, labels = batch_of(script.number, rows)
        inputs = torch.from_numpy(memory.numpy()) if through == "numpy" else memory
        memory.data.copy_(values)
        outputs = script.model(inputs)
        assert torch.equal(outputs.detach(), truth(script.model, values))
        script.update(F.cross_entropy(outputs, labels))

    run(iteration, batches=lambda _: (), pattern="RRRdRd")


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_a_validation_in_each_iteration_is_computed(mode) -> None:
    def iteration(script, *batch):
        usual(script, *batch)
        inputs = batch_of(99)[0]
        with mode():
            assert torch.equal(script.model(inputs), truth(script.model, inputs))

    run(iteration)


def test_a_frozen_teacher_is_repeated() -> None:
    teacher = network().requires_grad_(False)

    def iteration(script, inputs, _):
        with torch.no_grad():
            targets = teacher(inputs)
        return script.update(F.mse_loss(script.model(inputs), targets))

    run_beside_plain(iteration).assert_repeats()


def test_a_module_that_is_made_in_each_iteration_is_not_taken_for_an_earlier_one() -> None:
    def iteration(script, inputs, labels):
        outputs = script.model(inputs)
        cut = nn.Hardtanh(-9, script.number / 100)(outputs)
        assert torch.equal(cut, outputs.clamp(-9, script.number / 100))
        script.update(F.cross_entropy(cut, labels))

    run(iteration)


def test_hooked_features_arrive_in_each_iteration() -> None:
    features = []

    def hooked() -> nn.Module:
        model = network(nn.BatchNorm1d(8))
        model[0].register_forward_hook(lambda _, __, outputs: features.append(outputs))
        return model

    def iteration(script, inputs, labels):
        return script.update(F.cross_entropy(script.model(inputs), labels) + features.pop().square().mean())

    assert set(run_beside_plain(iteration, hooked).dry_forwards) == {1}


class WithAuxiliaryLoss(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body, self.auxiliary, self.collected = network(), None, []

    def forward(self, inputs):
        outputs = self.body(inputs)
        self.auxiliary = outputs.square().mean()
        return outputs


def test_a_stored_auxiliary_loss_is_that_of_the_repeated_call() -> None:
    def iteration(script, inputs, labels):
        return script.update(F.cross_entropy(script.model(inputs), labels) + script.model.auxiliary)

    run_beside_plain(iteration, WithAuxiliaryLoss).assert_repeats()


def test_an_auxiliary_loss_that_the_script_takes_away_is_computed() -> None:
    def iteration(script, inputs, labels):
        loss = F.cross_entropy(script.model(inputs), labels) + script.model.auxiliary
        script.model.auxiliary = None
        return script.update(loss)

    run_beside_plain(iteration, WithAuxiliaryLoss)


def test_with_compute_calls_a_model_that_counts_its_calls_counts_all_iterations() -> None:
    class Annealed(nn.Sequential):
        calls = 0

        def forward(self, inputs):
            self.calls += 1
            return super().forward(inputs)

    assert run(usual, lambda: Annealed(network()), repeats_calls=False).model.calls == len(PATTERN)


def test_with_compute_calls_each_call_is_computed() -> None:
    assert set(run_beside_plain(usual, lambda: network(nn.BatchNorm1d(8)), repeats_calls=False).dry_forwards) == {1}


def test_a_metric_gets_each_iteration() -> None:
    metric = pytest.importorskip("torchmetrics").MeanMetric()

    def iteration(script, *batch):
        loss = usual(script, *batch)
        metric(loss)
        return loss

    outcome = run(iteration)
    assert metric.weight == len(PATTERN)
    assert metric.compute() == pytest.approx(float(sum(outcome.values)) / len(PATTERN))


def test_a_moving_average_that_is_a_module_gets_each_update() -> None:
    class Average(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.kept = nn.Parameter(torch.zeros(()), requires_grad=False)

        def forward(self, _) -> None:
            self.kept += 1

    average = Average()
    run(lambda script, *batch: (usual(script, *batch), average(script.model)))
    assert average.kept == len(PATTERN)


class WithOwnLoss(nn.Module):
    def __init__(self, width: int = 3) -> None:
        super().__init__()
        self.body = network(width=width)

    def forward(self, inputs, labels):
        logits = self.body(inputs)
        return logits, F.cross_entropy(logits, labels)


def test_a_models_own_loss_answers_for_other_inputs() -> None:
    def iteration(script):
        _, loss = script.model(*batch_of(script.number))
        return script.update(loss / 2)

    run(iteration, WithOwnLoss, batches=lambda _: ()).assert_repeats()


def test_the_other_outputs_for_other_inputs_are_computed_if_the_script_uses_them() -> None:
    def iteration(script):
        inputs, labels = batch_of(script.number)
        logits, loss = script.model(inputs, labels)
        assert (logits.shape, len(FORWARDS)) == ((6, 3), not ITERATIONS.is_dry)
        assert torch.equal(logits.detach(), truth(script.model.body, inputs))
        script.update(loss)

    run(iteration, WithOwnLoss, batches=lambda _: ())


def test_a_prediction_for_one_sample_is_no_loss() -> None:
    def iteration(script):
        inputs, _ = batch_of(script.number, rows=1)
        prediction = script.model(inputs)
        assert torch.equal(prediction, truth(script.model, inputs))
        script.update((prediction - 1).square().sum())

    run(iteration, lambda: network(width=1), batches=lambda _: ())


@pytest.fixture(params=[0, 1 << 40], ids=["lost", "kept"])
def peak(request, monkeypatch) -> None:
    """Make large outputs fit the budget, or not."""
    monkeypatch.setattr(kept, "peak_of", lambda _: request.param)


def wide() -> nn.Module:
    return network(width=60_000)


LONG = "RRRRRRdddRdRddRd"
"""The first three dry iterations compare a large output by its values."""


@pytest.mark.usefixtures("peak")
def test_the_loss_of_a_large_output_is_repeated_without_that_output() -> None:
    def iteration(script, inputs, labels):
        return script.update(F.cross_entropy(script.model(inputs)[:-1].float().view(-1, 60_000), labels[1:]))

    outcome = run_beside_plain(iteration, wide, pattern=LONG)
    assert outcome.dry_forwards[3:] == [0, 0, 0, 0]
    assert outcome.values[-1] == outcome.values[-2]


@pytest.mark.usefixtures("peak")
def test_a_script_that_takes_turns_among_the_parts_of_a_large_output_gets_their_losses() -> None:
    def iteration(script, inputs, labels):
        part = script.model(inputs).view(2, 6, 50_000)[script.number % 2]
        loss = F.cross_entropy(part, labels)
        assert loss.item() == pytest.approx(-part.log_softmax(1)[range(6), labels].mean().item())
        script.update(loss)

    run(iteration, lambda: network(width=100_000), pattern=LONG)


@pytest.mark.usefixtures("peak")
def test_a_large_output_may_be_changed_in_place_and_read_without_gradients_first() -> None:
    def iteration(script, inputs, _):
        outputs = script.model(inputs)
        with torch.no_grad():
            before = outputs.sum()
        outputs /= 2
        assert outputs.requires_grad
        assert outputs.sum().item() == pytest.approx(before.item() / 2)
        assert before.item() == pytest.approx(truth(script.model, inputs).sum().item(), rel=1e-6)
        script.update(outputs.square().mean())

    run(iteration, wide, pattern=LONG, optimizer=lambda parameters: torch.optim.SGD(parameters, 0))


@pytest.mark.usefixtures("peak")
def test_an_output_that_a_cuda_graph_overwrites_is_not_kept_by_reference(monkeypatch) -> None:
    monkeypatch.setattr(cuda_graphs, "has_cuda_graphs", lambda _: True)
    held = []

    def iteration(script, inputs, _):
        for outputs in held:
            outputs.data.fill_(torch.nan)
        held[:] = [script.model(inputs)]
        assert held[0].isfinite().all()
        script.update(held[0].mean())

    run(iteration, wide, pattern=LONG)


@pytest.mark.parametrize("recomputes", [False, True], ids=["cache", "checkpointing"])
def test_the_outputs_of_transformers_are_repeated(recomputes: bool) -> None:
    transformers = pytest.importorskip("transformers")

    def model() -> nn.Module:
        config = transformers.GPT2Config(vocab_size=16, n_embd=8, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
        gpt = transformers.GPT2LMHeadModel(config)
        if recomputes:
            gpt.gradient_checkpointing_enable()
        return gpt

    def iteration(script, batch):
        labels = batch.pop("labels")
        outputs = script.model(**batch, labels=labels, output_hidden_states=True)
        keys = [] if recomputes else [outputs.past_key_values.layers[0].keys.detach()]
        assert outputs["logits"] is outputs.logits is outputs[1]
        return script.update(outputs.loss), outputs.logits.detach(), outputs.hidden_states[-1].detach(), keys

    def batches(number: int):
        tokens = torch.randint(16, (2, 5), generator=torch.Generator().manual_seed(number))
        return ({"input_ids": tokens, "labels": tokens.clone()},)

    run_beside_plain(iteration, model, batches=batches).assert_repeats()


def test_nothing_of_the_node_gets_into_a_pickle_or_a_deep_copy() -> None:
    def iteration(script, inputs, labels):
        outputs = script.model(inputs)
        script.optimizer.zero_grad()
        F.cross_entropy(outputs, labels).backward()
        everything = script.model, script.optimizer.state_dict(), outputs.detach()
        stored = pickle.dumps(everything).replace(b"support.dry_script", b"")
        assert b"adpsgd" not in stored
        assert type(copy.deepcopy(everything)[2]) is torch.Tensor
        script.optimizer.step()

    run(iteration, wide, pattern="RRRdd")


def test_a_loaders_thread_does_not_end_the_repeating() -> None:
    def iteration(script, *batch):
        has_entered, may_leave = threading.Event(), threading.Event()

        def load() -> None:
            with ITERATIONS.passing():
                has_entered.set()
                may_leave.wait()

        (thread := threading.Thread(target=load)).start()
        has_entered.wait()
        loss = usual(script, *batch)
        may_leave.set()
        thread.join()
        return loss

    run(iteration).assert_repeats()


def test_the_patch_of_modules_has_the_lines_of_torchs_own_function() -> None:
    with dry_patches():
        patch = inspect.getsource(nn.Module.__call__.__code__)
    own = inspect.getsource(nn.Module._wrapped_call_impl)
    lines = [line.partition("#")[0].strip() for line in own.splitlines()[1:]]
    assert all(line in patch for line in lines if line != "else:")

"""The loss of an unchanged loop is that of its steps, and training without an optimizer of torch is noticed."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from adpsgd_node.auto import plain_loop
from adpsgd_node.auto.plain_loop import CHANGES, BackwardLoss, ForeignUpdates
from adpsgd_node.errors import ConfigError


@pytest.fixture
def loss(monkeypatch: pytest.MonkeyPatch) -> BackwardLoss:
    for name in ("scale", "update"):  # so that they are restored
        monkeypatch.setattr(torch.amp.GradScaler, name, getattr(torch.amp.GradScaler, name))
    monkeypatch.setattr(plain_loop, "READ_EVERY_S", 1000.0)
    made = BackwardLoss()
    made.install(lambda function: function)
    return made


def step(loss: BackwardLoss, *parts: float, counts: bool = True) -> float | torch.Tensor | None:
    for part in parts:
        loss.backward(torch.tensor(part), None)
    return loss.step(counts=counts)


def test_accumulated_parts_add_up_and_later_steps_are_read_together(loss: BackwardLoss) -> None:
    assert step(loss, 1.0, 2.0) == 3.0
    assert (step(loss, 1.0), step(loss, 2.0)) == (None, None)
    assert (loss.read(), loss.read()) == (1.5, None)


def test_a_no_op_step_and_what_is_no_scalar_loss_are_left_out(loss: BackwardLoss) -> None:
    assert step(loss, 100.0, counts=False) is None
    loss.backward(torch.ones(3), None)
    loss.backward(torch.ones(()), torch.ones(()))
    loss.backward([torch.full([1], 2.0, dtype=torch.bfloat16)], None)
    assert step(loss, 1.0) == 3.0


def test_a_loss_that_the_next_call_of_a_compiled_model_overwrites_is_not_kept(loss: BackwardLoss) -> None:
    output = torch.zeros(())
    for value in (1.0, 2.0):
        loss.backward(output.fill_(value), None)
    output.fill_(100.0)
    assert loss.step(counts=True) == 3.0


def test_the_factor_of_a_grad_scaler_and_the_steps_that_it_skips_are_left_out(loss: BackwardLoss) -> None:
    weight = torch.nn.Parameter(torch.tensor(2.0))
    scaler, optimizer, found = torch.amp.GradScaler("cpu"), torch.optim.SGD([weight], lr=0.0), []
    optimizer.register_step_post_hook(lambda *_: found.append(loss.step(counts=True)))
    for factor in (1e36, 3.0):  # the first one overflows
        (scaled := scaler.scale(factor * weight)).backward()
        loss.backward(scaled, None)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    assert found == [6.0]


def backward(watch: ForeignUpdates, model: nn.Module, inputs: torch.Tensor) -> None:
    (loss := model(inputs).square().sum()).backward()
    watch.after_backward(loss)


@pytest.mark.parametrize("accumulation", [1, 4])
def test_updates_of_the_parameters_are_refused_within_the_first_steps(accumulation: int) -> None:
    watch, model = ForeignUpdates(), nn.Linear(2, 1)
    for _ in range(CHANGES):
        for _ in range(accumulation):
            backward(watch, model, torch.ones(2))
        model.weight.data -= 0.01 * model.weight.grad  # autograd does not see this change
    with pytest.raises(ConfigError, match=r"no optimizer of torch\.optim makes a step"):
        backward(watch, model, torch.ones(2))


def test_gradients_for_saliency_or_an_attack_are_no_training() -> None:
    watch, model, inputs = ForeignUpdates(), nn.Linear(2, 1), torch.ones(2, requires_grad=True)
    for _ in range(4 * CHANGES):
        backward(watch, model, inputs)
        inputs.data += 0.01 * inputs.grad
    assert not inputs.equal(torch.ones(2))

"""The loss of an unchanged loop is that of its steps."""

from __future__ import annotations

import pytest
import torch

from adpsgd_node.auto.losses import backward_loss
from adpsgd_node.auto.losses.backward_loss import BackwardLoss


@pytest.fixture
def loss(monkeypatch: pytest.MonkeyPatch) -> BackwardLoss:
    for name in ("scale", "update"):  # so that they are restored
        monkeypatch.setattr(torch.amp.GradScaler, name, getattr(torch.amp.GradScaler, name))
    monkeypatch.setattr(backward_loss, "READ_EVERY_S", 1000.0)
    made = BackwardLoss()
    made.install()
    return made


def step(loss: BackwardLoss, *parts: float, counts: bool = True) -> float | torch.Tensor | None:
    for part in parts:
        loss.backward(torch.tensor(part), None)
    return loss.step(counts=counts)


def test_accumulated_parts_add_up_and_later_steps_are_read_together(loss: BackwardLoss) -> None:
    assert step(loss, 1.0, 2.0) == 3.0
    assert (step(loss, 1.0), step(loss, 2.0)) == (None, None)
    assert (loss.read(), loss.read()) == (1.5, None)


def test_a_loss_of_a_subclass_is_read_without_its_scale_and_without_the_subclass(loss: BackwardLoss) -> None:
    calls = []

    class WithMetadata(torch.Tensor):
        @classmethod
        def __torch_function__(cls, function, *given):
            calls.append(function)
            return super().__torch_function__(function, *given)

    value = torch.tensor(2.0).as_subclass(WithMetadata)
    scaled = torch.amp.GradScaler("cpu").scale(value)
    calls.clear()
    loss.backward([value, scaled], None)
    assert (step(loss), calls) == (4.0, [])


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

"""Training without an optimizer of torch is noticed."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from adpsgd_node.auto.foreign_updates import CHANGES, ForeignUpdates
from adpsgd_node.errors import ConfigError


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
    with pytest.raises(ConfigError, match=r"no optimizer of torch\.optim makes a step.*subclass of torch"):
        backward(watch, model, torch.ones(2))


def test_gradients_for_saliency_or_an_attack_are_no_training() -> None:
    watch, model, inputs = ForeignUpdates(), nn.Linear(2, 1), torch.ones(2, requires_grad=True)
    for _ in range(4 * CHANGES):
        backward(watch, model, inputs)
        inputs.data += 0.01 * inputs.grad
    assert not inputs.equal(torch.ones(2))

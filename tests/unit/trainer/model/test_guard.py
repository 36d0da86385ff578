"""What a script trains, and `join` has not seen, is named at the step where it happens."""

from __future__ import annotations

import copy
from operator import setitem

import pytest
import torch
from torch import nn

from adpsgd_node.errors import ConfigError, ModelError
from adpsgd_node.trainer.model.guard import ModelGuard
from adpsgd_node.trainer.tensors.inventory import take_inventory


def sgd(*parts: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD([parameter for part in parts for parameter in part.parameters()], lr=0.1)


@pytest.fixture
def model() -> nn.Module:
    network = nn.Sequential(nn.Linear(4, 3), nn.ReLU(), nn.Linear(3, 2))
    network[0].requires_grad_(False)
    return network


@pytest.fixture
def optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return sgd(model)  # the frozen layer included, as most scripts have it


@pytest.fixture
def guard(model: nn.Module, optimizer: torch.optim.Optimizer):
    made = ModelGuard(take_inventory(model), [optimizer])
    made.start()
    yield made
    made.stop()


def test_a_model_that_stays_as_it_was_is_left_alone(guard, model, optimizer) -> None:
    guard.check(optimizer)
    model[2].requires_grad_(False)  # as a GAN does for the other half's step
    guard.check(optimizer)
    optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    guard.check(optimizer)
    guard.check(sgd(copy.deepcopy(model)))  # another model's, or an average's
    guard.compare_model()


CHANGES = {
    r"0\.weight was frozen.*thaw=True": lambda model, _: model[0].requires_grad_(True),
    r"3\.weight was added": lambda model, _: model.append(nn.Linear(2, 2)),
    r"2\.weight was replaced": lambda model, _: model.add_module("2", nn.Linear(3, 5)),
    r"SGD .* shape \(7,\)": lambda _, one: one.add_param_group({"params": [nn.Parameter(torch.ones(7))]}),
    r"shape \(2,\)": lambda _, one: setitem(one.param_groups[0]["params"], -1, nn.Parameter(torch.ones(2))),
}


@pytest.mark.parametrize("message", CHANGES)
def test_a_change_of_the_model_or_of_its_optimizer_is_named(guard, model, optimizer, message: str) -> None:
    guard.check(optimizer)
    CHANGES[message](model, optimizer)
    with pytest.raises(ModelError, match=message):
        guard.check(optimizer)


def test_a_layer_without_parameters_may_come_and_what_comes_into_it_is_seen(guard, model, optimizer) -> None:
    model.append(nn.Sequential())
    guard.check(optimizer)
    model[3].append(nn.Linear(2, 2))
    with pytest.raises(ModelError, match=r"3\.0\.weight was added"):
        guard.check(optimizer)


def test_an_optimizer_made_after_join_is_named_with_what_it_steps(guard, model) -> None:
    with pytest.raises(ModelError, match=r"Adam .* not passed to join.* 2\.weight"):
        guard.check(torch.optim.Adam(model[2].parameters()))


def test_an_optimizer_with_a_parameter_beside_the_model_is_refused_at_join(model) -> None:
    optimizer = torch.optim.SGD([*model.parameters(), nn.Parameter(torch.ones(1))], lr=0.1)
    with pytest.raises(ConfigError, match=r"SGD .* not part of the model \(group ., index ., shape \(1,\)\)"):
        ModelGuard(take_inventory(model), [optimizer])


def test_an_optimizer_of_another_model_is_refused_at_join(model, optimizer) -> None:
    with pytest.raises(ConfigError, match="SGD optimizer has no parameter of the model"):
        ModelGuard(take_inventory(copy.deepcopy(model)), [optimizer])


def test_the_optimizer_inside_a_joined_wrapper_is_joined_too(model, optimizer) -> None:
    wrapper = sgd(model)
    wrapper.optimizer = optimizer  # type: ignore[attr-defined]
    ModelGuard(take_inventory(model), [wrapper]).check(optimizer)

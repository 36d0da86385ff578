"""`--auto` finds the model that a script's optimizers train."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

from adpsgd_node.auto.choice import choose, choose_as_released, described, note_created, stepping
from adpsgd_node.errors import ConfigError
from adpsgd_node.trainer.tensors.inventory import take_inventory


def sgd(*modules):
    optimizer = torch.optim.SGD([one for module in modules for one in module.parameters()], lr=0.1)
    note_created(optimizer)
    return optimizer


def model_of(optimizers):
    return choose(optimizers).model


def exchanged(choice):
    return [spec.name for spec in take_inventory(choice.model, averaged=choice.averaged).specs]


class Holder(nn.Module):
    def __init__(self, **parts):
        super().__init__()
        for name, part in parts.items():
            self.add_module(name, part)


def test_it_is_the_whole_model_even_if_only_its_head_is_trained() -> None:
    net = Holder(body=nn.Linear(3, 3), head=nn.Linear(3, 1))
    assert model_of([sgd(net.head)]) is net
    assert described(net) == "net (Holder)"


def test_a_copy_and_a_teacher_are_left_out() -> None:
    net = Holder(body=nn.Linear(3, 3), head=nn.Linear(3, 1))
    others = [nn.Linear(5, 5), Holder(model=net, ema=copy.deepcopy(net))]
    assert model_of([sgd(net)]) is net
    assert len(others) == 2


def test_an_average_that_counts_its_updates_is_left_out_unless_a_released_run_has_it() -> None:
    net = Holder(body=nn.Linear(3, 3), head=nn.Linear(3, 1))
    ema, optimizer = Holder(online_model=net, ema_model=copy.deepcopy(net)), sgd(net)
    ema.register_buffer("step", torch.tensor(0))
    assert model_of([optimizer]) is net
    assert choose_as_released([optimizer]).model is ema
    ema.register_buffer("queue", torch.zeros(8))
    assert model_of([optimizer]) is ema


def test_a_wrapper_is_left_out() -> None:
    net = nn.Sequential(nn.Linear(3, 3))
    wrapper = nn.DataParallel(net)
    assert model_of([sgd(wrapper)]) is net


def test_several_models_and_loose_parameters_get_their_names_in_the_script() -> None:
    critic, generator, temperature = nn.Linear(2, 1), nn.Linear(1, 2), nn.Parameter(torch.ones(()))
    model = model_of([sgd(critic), sgd(generator), torch.optim.SGD([temperature], lr=0.1)])
    assert [name for name, _ in model.named_children()] == ["critic", "generator", "other_parameters"]


def test_a_plain_tensor_is_refused_with_the_lines_to_write() -> None:
    with pytest.raises(ConfigError, match=r"tensor of shape \(3,\).*adpsgd_node.join"):
        model_of([torch.optim.SGD([torch.ones(3, requires_grad=True)], lr=0.1)])


def test_of_an_optimizer_and_its_wrapper_one_counts() -> None:
    inner, outer = sgd(nn.Linear(1, 1)), sgd(nn.Linear(1, 1))
    outer.optimizer, outer.param_groups = inner, inner.param_groups
    assert stepping([inner, outer]) == [inner]


def test_a_parameter_that_was_frozen_after_its_optimizer_was_created_is_exchanged() -> None:
    generator, critic = nn.Linear(1, 2, bias=False), nn.Linear(2, 1, bias=False)
    optimizers = [sgd(generator), sgd(critic)]
    critic.requires_grad_(False)
    assert exchanged(choose(optimizers)) == ["generator.weight", "critic.weight"]
    assert exchanged(choose_as_released(optimizers)) == ["generator.weight"]


def test_a_base_that_was_frozen_before_its_optimizer_was_created_is_not_exchanged() -> None:
    net = Holder(base=nn.Linear(3, 3).requires_grad_(False), adapter=nn.Linear(3, 1, bias=False))
    assert exchanged(choose([sgd(net)])) == ["adapter.weight"]


def test_networks_that_are_frozen_except_in_their_own_steps_are_all_exchanged() -> None:
    generator, critic = (nn.Linear(2, 2, bias=False).requires_grad_(False) for _ in range(2))
    optimizers = [sgd(generator), sgd(critic)]
    generator.requires_grad_(True)
    assert exchanged(choose(optimizers)) == ["generator.weight", "critic.weight"]


def test_a_trainers_model_is_kept_if_nothing_else_is_trained() -> None:
    net = Holder(body=nn.Linear(3, 3))
    assert choose([sgd(net)], net).model is net


def test_the_parameters_of_a_loss_are_exchanged_beside_a_trainers_model() -> None:
    net = nn.Linear(3, 3, bias=False)
    loss = Holder(encoder=net, classifier=nn.Linear(3, 2, bias=False))
    loss.scale = nn.Parameter(torch.ones(()))
    assert exchanged(choose([sgd(loss)], net)) == ["model.weight", "Linear.weight", "other_parameters.0"]


@pytest.mark.parametrize("in_function", [False, True])
@pytest.mark.parametrize("loop", ["for m in (generator, critic)", "for i, (m, _) in enumerate([(critic, 0)])"])
def test_a_loop_variable_names_no_model(loop: str, in_function: bool) -> None:
    lines = ["generator, critic = nn.Linear(1, 2), nn.Linear(2, 1)", f"{loop}: m.train()", "look(generator, critic)"]
    script = "\n    ".join(["def main():", *lines]) + "\nmain()" if in_function else "\n".join(lines)
    names = []

    def look(*parts):
        optimizers = [sgd(*parts)]
        choices = [choose(optimizers), choose_as_released(optimizers)]
        names.extend(list(choice.model) for choice in choices)

    exec(script, {"nn": nn, "look": look})
    assert names == [["generator", "critic"], ["generator", "m"]]

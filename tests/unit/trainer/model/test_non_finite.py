"""A script whose model has NaN trains on from a peer's model, with optimizer and moving average restarted."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable

import pytest
import torch
from torch import nn, optim

from adpsgd_node.trainer.model.non_finite import reset_non_finite_state
from support.assigning_daemon import Script

OPTIMIZERS: dict[str, Callable[..., optim.Optimizer]] = {
    "momentum": lambda weights: optim.SGD(weights, lr=0.1, momentum=0.9),
    "adamw": lambda weights: optim.AdamW(weights, lr=0.1, amsgrad=True),
    "fused": lambda weights: optim.Adam(weights, lr=0.1, fused=True),
    "adagrad": lambda weights: optim.Adagrad(weights, lr=0.1),
    "rmsprop": lambda weights: optim.RMSprop(weights, lr=0.1, momentum=0.5, centered=True),
    "lbfgs": lambda weights: optim.LBFGS(weights, lr=0.1, max_iter=3),
}


def step(optimizer: optim.Optimizer, weight: torch.Tensor, factor: float = 1.0) -> None:
    def closure() -> torch.Tensor:
        optimizer.zero_grad()
        (loss := weight.square().sum() * factor).backward()
        return loss

    optimizer.step(closure)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_after_a_reset_an_optimizer_steps_like_a_new_one(name: str) -> None:
    ruined, fresh = (nn.Parameter(torch.tensor([[1.0, -2.0], [3.0, 0.5]])) for _ in range(2))
    optimizer, new = OPTIMIZERS[name]([ruined]), OPTIMIZERS[name]([fresh])
    for factor in (1.0, 1.0, math.nan, 1.0):
        step(optimizer, ruined, factor)
    ruined.data.copy_(fresh)
    reset_non_finite_state(optimizer)
    for _ in range(3):
        step(optimizer, ruined)
        step(new, fresh)
    torch.testing.assert_close(ruined, fresh)


def test_an_infinite_second_moment_takes_the_first_with_it_and_other_parameters_keep_their_state() -> None:
    weights = [nn.Parameter(torch.ones(2)) for _ in range(2)]
    optimizer = optim.Adam(weights)
    weights[0].grad, weights[1].grad = torch.full((2,), 1e30), torch.ones(2)
    optimizer.step()
    sound = copy.deepcopy(optimizer.state[weights[1]])
    reset_non_finite_state(optimizer)
    assert not any(value.any() for value in optimizer.state[weights[0]].values())
    torch.testing.assert_close(optimizer.state[weights[1]], sound)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64], ids=["shared", "staged"])
def test_a_script_trains_on_from_the_model_that_the_daemon_provides(script: Script, dtype: torch.dtype) -> None:
    model = script.model = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8)).to(dtype)
    optimizer = script.optimizer = optim.AdamW(model.parameters(), lr=0.01)
    average = optim.swa_utils.AveragedModel(model, multi_avg_fn=optim.swa_utils.get_ema_multi_avg_fn(0.9))
    node = script.join()

    def train(*factors: float) -> None:
        for factor in factors:
            optimizer.zero_grad()
            (loss := (model(factor * torch.randn(16, 8, dtype=dtype)) - 1).square().mean()).backward()
            optimizer.step()
            average.update_parameters(model)
            node.log(loss=loss)

    train(*[1.0] * 8, math.nan, 1.0)
    assert all(one.isnan().all() for one in (*average.parameters(), model[1].running_mean))
    script.daemon.model_buffer.replacement[:] = 0.5
    script.header.replace = 1
    train(1.0)
    assert (script.header.replaced, script.header.loaded_step) == (1, script.header.step)
    assert all((one == 0.5).all() for one in (*model.parameters(), model[1].running_var))
    train(1.0, 1.0)
    assert all(one.isfinite().all() for one in (*model.state_dict().values(), *average.state_dict().values()))
    assert (model[1].bias != 0.5).all(), "a request is carried out only once"

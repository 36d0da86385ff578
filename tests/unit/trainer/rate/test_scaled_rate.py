"""The learning rate grows with the nodes for each step alone."""

from __future__ import annotations

import itertools
from collections.abc import Callable

import pytest
import torch
from torch import nn

from adpsgd_node.core.gain import RAMP_PART, RAMP_STEPS
from adpsgd_node.trainer.rate.scaled_rate import GrowingFactor, ScaledRate, first_scalable, is_adaptive


def step(optimizer: torch.optim.Optimizer, parameter: nn.Parameter) -> float:
    """Make a step with a gradient of one; return how far it went."""
    before = parameter.item()
    parameter.grad = torch.ones_like(parameter)
    optimizer.step()
    return before - parameter.item()


def grown(optimizer: torch.optim.Optimizer, goal: Callable[[], float]) -> ScaledRate:
    """Return a scaled rate whose run advances by a whole ramp at each step: all but the first have the full factor."""
    fractions = itertools.count(0.0, RAMP_PART)
    return ScaledRate([optimizer], GrowingFactor(lambda _: goal(), lambda: next(fractions)))


@pytest.mark.parametrize("rate", [0.5, torch.tensor(0.5)], ids=["number", "tensor"])
def test_a_step_has_the_scaled_rate_and_schedulers_see_the_scripts(rate: float | torch.Tensor) -> None:
    parameter, nodes = nn.Parameter(torch.zeros(())), [3]
    optimizer = torch.optim.SGD([parameter], lr=rate)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=1, gamma=0.5)
    scaled = grown(optimizer, lambda: nodes[0])
    scaled.enable()
    optimizer.step()
    assert step(optimizer, parameter) == 1.5
    scheduler.step()
    assert float(optimizer.param_groups[0]["lr"]) == 0.25
    nodes[0] = 2
    assert step(optimizer, parameter) == 0.5
    scaled.remove()
    assert step(optimizer, parameter) == 0.25


def test_a_step_that_fails_leaves_no_scaled_rate_behind() -> None:
    parameter = nn.Parameter(torch.zeros(()))
    optimizer = torch.optim.SGD([parameter], lr=0.5)
    grown(optimizer, lambda: 2).enable()

    def fail() -> float:
        raise ValueError("no loss")

    with pytest.raises(ValueError, match="no loss"):
        optimizer.step(fail)
    assert step(optimizer, parameter) == 1.0
    assert optimizer.param_groups[0]["lr"] == 0.5


def test_which_optimizers_it_concerns() -> None:
    parameters = [nn.Parameter(torch.zeros(2, 2))]
    sgd, adam, lbfgs = torch.optim.SGD(parameters), torch.optim.AdamW(parameters), torch.optim.LBFGS(parameters)
    assert [is_adaptive(one) for one in (sgd, adam, torch.optim.RMSprop(parameters))] == [False, True, True]
    assert first_scalable([lbfgs, adam, sgd]) is adam
    assert first_scalable([lbfgs]) is None


def test_other_hooks_see_the_rate_of_the_script() -> None:
    parameter, seen = nn.Parameter(torch.zeros(())), []
    optimizer = torch.optim.SGD([parameter], lr=0.5)
    scaled = grown(optimizer, lambda: 2)
    optimizer.register_step_pre_hook(lambda *_: seen.append(optimizer.param_groups[0]["lr"]))
    optimizer.register_step_post_hook(lambda *_: seen.append(optimizer.param_groups[0]["lr"]))
    scaled.enable()
    optimizer.step()
    assert step(optimizer, parameter) == 1.0
    assert seen == [0.5] * 4


@pytest.mark.parametrize(("run_steps", "ramp_steps"), [(100, 20), (10**6, RAMP_STEPS), (None, RAMP_STEPS)])
@pytest.mark.parametrize("alone", [0, 50], ids=["from the start", "when nodes join"])
def test_the_factor_grows_evenly(run_steps: int | None, ramp_steps: int, alone: int) -> None:
    parameter, rates = nn.Parameter(torch.zeros((), dtype=torch.float64)), []
    optimizer = torch.optim.SGD([parameter], lr=1.0)
    factor = GrowingFactor(
        lambda _: 5 if len(rates) > alone else 1, lambda: len(rates) / run_steps if run_steps else 0.0
    )
    ScaledRate([optimizer], factor).enable()
    while len(rates) < alone + ramp_steps + 10:
        rates.append(step(optimizer, parameter))
    ramp = [1 + 4 * index / ramp_steps for index in range(ramp_steps)]
    assert rates == pytest.approx([1] * alone + ramp + [5] * 10)


def test_a_node_that_comes_late_begins_with_the_rate_of_its_script() -> None:
    parameter = nn.Parameter(torch.zeros(()))
    optimizer = torch.optim.SGD([parameter], lr=1.0)
    ScaledRate([optimizer], GrowingFactor(lambda _: 2, lambda: 0.9)).enable()
    assert step(optimizer, parameter) == pytest.approx(1 + 1 / RAMP_STEPS)


class OtherAdamW(torch.optim.AdamW):
    """As that of another library, or of torch before 2.6, it has no option that names its kind of decay."""

    def step(self, closure=None):
        (group,) = self.param_groups
        for parameter in group["params"]:
            parameter.data *= 1 - group["lr"] * group["weight_decay"]

    def add_param_group(self, param_group):
        self.defaults.pop("decoupled_weight_decay", None)
        super().add_param_group(param_group)


class Lion(torch.optim.Optimizer):
    """An optimizer of another library, with decoupled decay and a name that does not say so."""

    def __init__(self, parameters, **options):
        super().__init__(parameters, {"betas": (0.9, 0.99), **options})

    def step(self, closure=None):
        (group,) = self.param_groups
        for parameter in group["params"]:
            parameter.data *= 1 - (0.1 if group.get("fixed_decay") else group["lr"]) * group["weight_decay"]


NEWER = [getattr(torch.optim, name) for name in ("Muon", "Adafactor") if hasattr(torch.optim, name)]


@pytest.mark.parametrize(
    ("kind", "options", "shrinks_by"),
    [
        (torch.optim.AdamW, {}, 0.01),
        (OtherAdamW, {}, 0.01),
        *((kind, {}, 0.01) for kind in NEWER),
        (Lion, {}, 0.01),
        (Lion, {"fixed_decay": True}, 0.01),
        (Lion, {"weight_decouple": False}, 0.04),
        (torch.optim.RAdam, {"decoupled_weight_decay": True}, 0.01),
        (torch.optim.SGD, {}, 0.04),  # its decay is a part of the gradient
    ],
)
def test_decoupled_weight_decay_stays_that_of_the_script(kind: type, options: dict, shrinks_by: float) -> None:
    parameter = nn.Parameter(torch.ones((1, 1), dtype=torch.float64))
    optimizer = kind([parameter], lr=0.1, weight_decay=0.1, **options)
    grown(optimizer, lambda: 4).enable()
    parameter.grad = torch.zeros_like(parameter)
    optimizer.step()
    before = parameter.item()
    optimizer.step()
    assert 1 - parameter.item() / before == pytest.approx(shrinks_by)
    assert optimizer.param_groups[0]["weight_decay"] == 0.1


def test_an_optimizer_that_computes_its_own_rate_is_left_alone() -> None:
    parameter = nn.Parameter(torch.ones(()))
    optimizer = Lion([parameter], lr=None, weight_decay=0.1, fixed_decay=True)
    grown(optimizer, lambda: 4).enable()
    assert step(optimizer, parameter) == pytest.approx(0.01)

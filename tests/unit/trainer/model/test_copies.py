"""Copies of the weights follow a model that is replaced or averaged; a reference model stays."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn
from torch.testing import assert_close

from adpsgd_node.trainer.model.copies import WeightCopies, known_copies
from adpsgd_node.trainer.progress import Progress


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 8), nn.BatchNorm1d(8))


def flat(model) -> torch.Tensor:
    return torch.cat([one.detach().float().flatten() for one in getattr(model, "parameters", lambda: model)()])


def replace(model: nn.Module) -> None:
    with torch.no_grad():
        for one in model.parameters():
            one.add_(torch.randn_like(one))


class Master(torch.optim.Optimizer):
    """Keeps fp32 weights in a list, and writes the model from them."""

    def __init__(self, weights) -> None:
        super().__init__(weights, {"lr": 0.01})
        self.masters = [one.detach().float().clone() for one in self.param_groups[0]["params"]]

    @torch.no_grad()
    def step(self) -> None:
        for master, weight in zip(self.masters, self.param_groups[0]["params"], strict=True):
            weight.copy_(master.sub_(1e-4))


class Shadow:
    """An EMA whose state is a copy, and has no buffers."""

    def __init__(self, model) -> None:
        self.load_state_dict({"decay": 0.9, "shadow": list(model.parameters())})

    def parameters(self):
        return self.shadow

    def state_dict(self):
        return {"decay": 0.9, "shadow": copy.deepcopy(self.shadow)}

    def load_state_dict(self, state) -> None:
        self.shadow = [one.detach().clone() for one in state["shadow"]]


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_a_step_from_master_weights_keeps_what_an_exchange_has_added(dtype) -> None:
    model = network().to(dtype)
    optimizer = Master(model.parameters())
    copies = WeightCopies(model, [optimizer], [])
    for _ in range(10):
        copies.before_step(0)
        optimizer.step()
        copies.after_step()
        if _ % 3 == 0:
            replace(model)
            averaged = flat(model)
    copies.before_step(0)
    optimizer.step()
    assert_close(flat(model), averaged, atol=0.05, rtol=0)


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.RMSprop, torch.optim.Adagrad])
def test_the_state_of_usual_optimizers_is_no_copy(kind) -> None:
    model = network()
    optimizer = kind(model.parameters())
    copies = WeightCopies(model, [optimizer], [])
    for _ in range(9):
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        copies.after_step()
    assert known_copies(optimizer) == []


@pytest.mark.parametrize("given", [True, False], ids=["in state", "found"])
def test_an_average_starts_from_a_model_that_was_taken_and_a_reference_stays(given: bool) -> None:
    model = network()
    average, reference = Shadow(model) if given else copy.deepcopy(model), copy.deepcopy(model)
    first = flat(model)
    copies = WeightCopies(model, [], [average, reference] * given)
    replace(model)
    copies.took_model()
    for _ in range(2):
        with torch.no_grad():
            torch._foreach_lerp_(list(average.parameters()), list(model.parameters()), 0.001)
        copies.averages.before_step()
    assert_close(flat(average), flat(model))
    assert torch.equal(flat(reference), first)


def test_an_average_of_the_nodes_own_model_stays() -> None:
    model = network()
    average = copy.deepcopy(model)
    copies = WeightCopies(model, [], [average])
    replace(average)
    before = flat(average)
    copies.averages.before_step()
    copies.before_step(0)
    copies.after_step()
    assert torch.equal(flat(average), before)


@pytest.mark.parametrize(("took", "own", "then"), [(True, 10, 500), (True, 900, 900), (False, 10, 10)])
def test_a_schedule_free_optimizer_weighs_a_model_that_was_taken_by_the_steps_of_a_node(took, own, then) -> None:
    model = network()
    optimizer = torch.optim.SGD([{"params": model.parameters(), "weight_sum": own * 0.1**2}], lr=0.1)
    copies = WeightCopies(model, [optimizer], [])
    if took:
        copies.took_model()
    copies.before_step(0, lambda: Progress(steps=1000, samples=0, target_samples=0, epoch=None, fraction=0, nodes=2))
    assert optimizer.param_groups[0]["weight_sum"] == pytest.approx(then * 0.1**2)

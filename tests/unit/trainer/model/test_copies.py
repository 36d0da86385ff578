"""Copies of the weights follow a model that is replaced or averaged; a reference model stays."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn
from torch.testing import assert_close

from adpsgd_node.trainer.model.copies import WeightCopies, known_copies
from adpsgd_node.trainer.progress import Progress
from support.schedule_free import ScheduleFree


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


class Lookahead(torch.optim.Optimizer):
    """Keeps a copy of each weight in a state of its own, as wrappers do that leave out `Optimizer.__init__`."""

    def __init__(self, inner: torch.optim.Optimizer, name: str) -> None:
        self.optimizer, self.param_groups = inner, inner.param_groups
        self.state = {one: {name: one.detach().clone()} for one in self.param_groups[0]["params"]}


def train(model: nn.Module, optimizer: torch.optim.Optimizer, copies: WeightCopies, steps: int = 1) -> None:
    for _ in range(steps):
        copies.before_step(0)
        for one in model.parameters():
            one.grad = torch.randn_like(one)
        optimizer.step()
        copies.after_step()


def add_delta(copies: WeightCopies, weight: torch.Tensor, delta: torch.Tensor) -> None:
    """Add a delta to a weight, as a replica does."""
    if copies.on_delta is not None:
        copies.on_delta(weight, 0, delta.flatten())
    weight.data += delta


@pytest.mark.parametrize(
    ("name", "gets_deltas", "restarts"), [("slow", True, True), ("ema_weights", False, True), ("p0", False, False)]
)
def test_which_copies_in_a_wrapper_follow_exchanges_and_a_model_that_was_taken(name, gets_deltas, restarts) -> None:
    model = nn.Linear(8, 8, bias=False)
    inner = torch.optim.SGD(model.parameters(), lr=1e-3)
    wrapper = Lookahead(inner, name)
    copies, kept = WeightCopies(model, [inner], []), wrapper.state[model.weight][name]
    first = kept.clone()
    train(model, inner, copies, 2)
    add_delta(copies, model.weight, torch.ones(8, 8))
    assert_close(kept, first + gets_deltas)
    copies.took_model()
    assert_close(kept, model.weight if restarts else first)


def test_usual_optimizers_ask_for_no_deltas() -> None:
    model = network()
    optimizer = torch.optim.AdamW(model.parameters())
    train(model, optimizer, copies := WeightCopies(model, [optimizer], []), 4)
    assert copies.on_delta is None


@pytest.mark.parametrize("interval", [1, 8])
@pytest.mark.parametrize("momentum", [0.9, 0.98])
def test_averaging_the_models_averages_what_schedule_free_optimizers_evaluate(interval: int, momentum: float) -> None:
    torch.manual_seed(0)
    models = [first := nn.Linear(16, 16, bias=False), copy.deepcopy(first)]
    optimizers = [ScheduleFree(one.parameters(), 0.01, momentum, warmup_steps=50) for one in models]
    copies = [WeightCopies(model, [optimizer], []) for model, optimizer in zip(models, optimizers, strict=True)]
    for _ in range(400 // interval):
        for node in zip(models, optimizers, copies, strict=True):
            train(*node, interval)
        delta = (models[1].weight - models[0].weight).detach() / 2
        add_delta(copies[0], models[0].weight, delta)
        add_delta(copies[1], models[1].weight, -delta)
    one, other = (optimizer.state[model.weight]["z"] for model, optimizer in zip(models, optimizers, strict=True))
    # Without deltas, they would differ by about 0.01 * sqrt(2 * 400) = 0.28.
    assert (one - other).std() < 0.04


def test_a_delta_after_eval_moves_the_average_and_z_alike() -> None:
    model = nn.Linear(8, 8, bias=False)
    optimizer = ScheduleFree(model.parameters(), 0.01)
    train(model, optimizer, copies := WeightCopies(model, [optimizer], []), 50)
    add_delta(copies, model.weight, torch.zeros(8, 8))
    optimizer.eval()
    before = optimizer.state[model.weight]["z"].clone()
    add_delta(copies, model.weight, torch.ones(8, 8))
    assert_close(optimizer.state[model.weight]["z"], before + 1)

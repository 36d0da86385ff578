"""The learning rate grows with the nodes for each step alone."""

from __future__ import annotations

import itertools
from collections.abc import Callable

import pytest
import torch
from torch import nn

from adpsgd_node.core.gain.rule import RuledOut
from adpsgd_node.core.rate_scale import RAMP_PART, RAMP_STEPS
from adpsgd_node.trainer.hooks.hook import StepHooks
from adpsgd_node.trainer.rate.scaled_rate import GrowingFactor, ScaledRate, first_scalable, is_adaptive
from support.schedule_free import ScheduleFree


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


def by(factor: float, *optimizers: torch.optim.Optimizer, run_step: int = 0) -> ScaledRate:
    """Scale the rates of these optimizers by a constant factor."""
    scaled = ScaledRate(optimizers, lambda _: factor, run_step=lambda: run_step)
    scaled.enable()
    return scaled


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


def test_the_work_of_the_node_sees_the_rate_of_the_script() -> None:
    parameter, seen = nn.Parameter(torch.zeros(())), []
    optimizer = torch.optim.SGD([parameter], lr=0.5)

    def look() -> None:
        seen.append(optimizer.param_groups[0]["lr"])

    StepHooks([optimizer], look, look, scalers=grown(optimizer, lambda: 2).scalers)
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


def test_decoupled_weight_decay_can_have_a_factor_of_its_own() -> None:
    parameter = nn.Parameter(torch.ones(()))
    optimizer = Lion([parameter], lr=0.1, weight_decay=0.1)
    ScaledRate([optimizer], lambda _: 4, scales_decay=True, decay=lambda _: 0.5).enable()
    assert step(optimizer, parameter) == pytest.approx(0.02, rel=1e-4)


def test_an_optimizer_without_a_rate_is_left_alone_and_rules_out_the_rate() -> None:
    parameter = nn.Parameter(torch.ones(()))
    optimizer = Lion([parameter], lr=None, weight_decay=0.1, fixed_decay=True)
    scaled = by(4, optimizer)
    assert step(optimizer, parameter) == pytest.approx(0.01)
    assert scaled.ruled_out is RuledOut.RATE


@pytest.mark.parametrize("optimizers", [1, 2], ids=["groups", "optimizers"])
def test_a_tensor_that_is_the_rate_of_several_groups_is_scaled_once(optimizers: int) -> None:
    rate, parameters = torch.tensor(0.5), [nn.Parameter(torch.zeros(())) for _ in range(2)]
    groups = [{"params": [one]} for one in parameters]
    made = [torch.optim.SGD(own, lr=rate) for own in ([groups] if optimizers == 1 else [groups[:1], groups[1:]])]
    by(3, *made)
    for _ in range(2):
        for parameter in parameters:
            parameter.grad = torch.ones(())
        for optimizer in made:
            optimizer.step()
    assert [one.item() for one in parameters] == [-3, -3]
    assert all(group["lr"] is rate for group in groups)
    assert rate.item() == 0.5


class Wrapper(torch.optim.Optimizer):
    """Shares its groups with an inner optimizer, as Lookahead does, or copies their options, as ZeRO does."""

    def __init__(self, inner: torch.optim.Optimizer, *, shares: bool) -> None:
        super().__init__([group if shares else dict(group) for group in inner.param_groups], inner.defaults)
        self.inner = inner

    def step(self, closure=None):
        self.inner.param_groups[0].update(self.param_groups[0])
        self.inner.step(closure)
        self.param_groups[0].update(self.inner.param_groups[0])


@pytest.mark.parametrize("shares", [True, False])
@pytest.mark.parametrize("rate", [0.5, torch.tensor(0.5)], ids=["number", "tensor"])
@pytest.mark.parametrize("closure", [None, lambda: 0.0], ids=["plain", "closure"])
def test_a_wrapper_and_its_inner_optimizer_scale_the_rate_once(shares: bool, rate, closure) -> None:
    parameter = nn.Parameter(torch.zeros(()))
    outer = Wrapper(torch.optim.SGD([parameter], lr=rate), shares=shares)
    scaled = by(3, outer, outer.inner)
    parameter.grad = torch.ones(())
    for _ in range(2):
        outer.step(closure)
    assert (parameter.item(), outer.param_groups[0]["lr"], scaled.ruled_out) == (-3, 0.5, RuledOut.NOTHING)


@pytest.mark.parametrize("no_op", [False, True], ids=["step", "no-op step"])
@pytest.mark.parametrize("named", [False, True], ids=["positional", "keyword"])
@pytest.mark.parametrize("kind", [float, torch.tensor])
def test_a_closure_sees_the_scripts_rate_and_a_rate_that_it_sets_stands(no_op: bool, named: bool, kind) -> None:
    parameter, seen = nn.Parameter(torch.zeros(())), []
    optimizer = torch.optim.SGD([parameter], lr=kind(0.5))
    scaled = ScaledRate([optimizer], lambda _: 3)
    StepHooks([optimizer], lambda: None, lambda: None, begin=lambda: no_op, scalers=scaled.scalers)

    def closure() -> float:
        seen.append(float(optimizer.param_groups[0]["lr"]))
        optimizer.param_groups[0]["lr"] /= 2
        parameter.grad = torch.ones(())
        return 7.0

    for _ in range(2):
        assert (optimizer.step(closure=closure) if named else optimizer.step(closure)) == 7
    assert (seen, optimizer.param_groups[0]["lr"]) == ([0.5, 0.25], 0.125)
    assert parameter.item() == (0 if no_op else -3 * (0.25 + 0.125))
    assert scaled.ruled_out is RuledOut.NOTHING


def test_a_rate_that_the_script_sets_after_a_failed_step_stands() -> None:
    parameter = nn.Parameter(torch.zeros(()))
    optimizer = torch.optim.SGD([parameter], lr=0.5)
    by(2, optimizer)
    failing = optimizer.register_step_pre_hook(lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        optimizer.step()
    failing.remove()
    optimizer.param_groups[0]["lr"] = 0.125
    assert step(optimizer, parameter) == 0.25


class Plain(torch.optim.Optimizer):
    """SGD of another library. With `noam`, it sets its own rate in each step."""

    def __init__(self, parameters, **options) -> None:
        super().__init__(parameters, options)
        self.steps = 0

    @torch.no_grad()
    def step(self, closure=None):
        (group,) = self.param_groups
        if group.get("noam"):
            self.steps += 1
            group["lr"] = 1 / self.steps
        torch._foreach_add_(group["params"], [one.grad for one in group["params"]], alpha=-group["lr"])


def test_an_optimizer_that_overwrites_its_rate_keeps_it_and_rules_out_the_rate() -> None:
    parameter = nn.Parameter(torch.zeros(()))
    optimizer = Plain([parameter], lr=0.1, noam=True)
    scaled = by(3, optimizer)
    assert [step(optimizer, parameter) for _ in range(2)] == [1, 0.5]
    assert (optimizer.param_groups[0]["lr"], scaled.ruled_out) == (0.5, RuledOut.RATE)


@pytest.mark.parametrize(
    ("kind", "options", "ruled_out"),
    [
        (torch.optim.AdamW, {}, RuledOut.NOTHING),
        *((kind, {}, RuledOut.NOTHING) for kind in NEWER),
        (torch.optim.Rprop, {}, RuledOut.BOTH),
        (torch.optim.LBFGS, {}, RuledOut.BOTH),
        (Plain, {"lr": 1.0, "d": 1e-6}, RuledOut.BOTH),
        (Plain, {"lr": 1.0, "relative_step": True}, RuledOut.RATE),
        (Plain, {"lr": 1.0, "train_mode": True}, RuledOut.OUTER_MOMENTUM),
        (Plain, {"lr": 1.0, "train_mode": True, "relative_step": True}, RuledOut.BOTH),
    ],
)
def test_an_optimizer_rules_out_parts_of_the_gain_once_it_has_stepped(kind: type, options: dict, ruled_out) -> None:
    parameter = nn.Parameter(torch.zeros(1, 1))
    parameter.grad = torch.ones(1, 1)
    optimizer = kind([parameter], **options)
    scaled = by(2, torch.optim.SGD([parameter]), optimizer)
    assert scaled.ruled_out is RuledOut.NOTHING
    optimizer.step(lambda: 0.0)
    assert scaled.ruled_out is ruled_out


@pytest.mark.parametrize(("factor", "run_step", "ratio"), [(1, 0, 1), (2, 0, 2), (0.5, 0, 0.5), (2, 9, 20)])
def test_adafactors_own_rate_is_scaled_and_warms_up_with_the_run(factor: float, run_step: int, ratio: float) -> None:
    adafactor = pytest.importorskip("transformers.optimization").Adafactor
    own, plain = (nn.Parameter(torch.ones(1, dtype=torch.float64)) for _ in range(2))
    optimizer = adafactor([own], lr=None, warmup_init=True)
    scaled = by(factor, optimizer, run_step=run_step)
    assert step(optimizer, own) == pytest.approx(ratio * step(adafactor([plain], lr=None, warmup_init=True), plain))
    assert (optimizer.state[own]["step"], scaled.ruled_out) == (1, RuledOut.NOTHING)
    assert "_get_lr" not in vars(optimizer)


def test_a_factor_changes_the_steps_of_a_schedule_free_optimizer_but_not_its_average() -> None:
    parameter, factors = nn.Parameter(torch.zeros((), dtype=torch.float64)), [1, 4, 2, 1]
    optimizer = ScheduleFree([parameter], lr=0.5)
    ScaledRate([optimizer], lambda _: factors.pop(0)).enable()
    for _ in range(4):
        step(optimizer, parameter)
    optimizer.eval()
    assert parameter.item() == pytest.approx(-(0.5 + 2.5 + 3.5 + 4) / 4)
    assert optimizer.param_groups[0]["lr_max"] == 0.5


@pytest.mark.parametrize(("run_step", "rate"), [(0, 0.1), (4, 0.5), (50, 1.0)])
def test_a_schedule_free_optimizer_warms_up_with_the_run(run_step: int, rate: float) -> None:
    parameter = nn.Parameter(torch.zeros(()))
    optimizer = ScheduleFree([parameter], lr=1.0, warmup_steps=10)
    by(1, optimizer, run_step=run_step)
    assert step(optimizer, parameter) == pytest.approx(rate)
    assert optimizer.param_groups[0]["warmup_steps"] == 10


def compiled_steps(kind: type, options: dict, factors: list[float]) -> tuple[list[int], list[float], RuledOut]:
    """Return the compilations up to each step, the length of each step, and what is ruled out."""
    torch.compiler.reset()
    parameters, graphs, left = [nn.Parameter(torch.zeros(1)) for _ in range(2)], [], [*factors]
    optimizer = kind(parameters if kind is Plain else [{"params": [one]} for one in parameters], **options)
    scaled = ScaledRate([optimizer], lambda _: left.pop(0), scales_decay=True)
    scaled.enable()
    compiled = torch.compile(optimizer.step, backend=lambda graph, _: graphs.append(graph) or graph)
    compilations, lengths = [], []
    for _ in factors:
        before = parameters[1].item()
        for parameter in parameters:
            parameter.grad = torch.ones(1)
        compiled()
        lengths.append(before - parameters[1].item())
        compilations.append(len(graphs))
    return compilations, lengths, scaled.ruled_out


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (torch.optim.AdamW, {"lr": 0.5, "weight_decay": 0, "foreach": True}),
        (torch.optim.SGD, {"lr": torch.tensor(0.5)}),
    ],
    ids=["number", "tensor"],
)
def test_a_changing_factor_causes_no_compilation(kind: type, options: dict) -> None:
    factors = [1, 1, 1.25, 1.5, 0.75, 1]
    compilations, lengths, ruled_out = compiled_steps(kind, options, factors)
    assert lengths == pytest.approx([0.5 * factor for factor in factors], rel=1e-4)
    assert 1 <= compilations[1] == compilations[-1]
    assert ruled_out is RuledOut.NOTHING


def test_a_compiled_optimizer_of_another_library_gets_only_powers_of_two_and_rules_out_the_rate() -> None:
    outcome = compiled_steps(Plain, {"lr": 0.5}, [1, 1.1, 1.2, 1.9, 2])
    assert outcome[1:] == ([0.5, 0.5, 0.5, 1, 1], RuledOut.RATE)


def test_with_the_gain_the_momentum_of_sparse_rows_forgets_faster_by_its_square() -> None:
    table = torch.nn.Embedding(4, 1, sparse=True)
    optimizer = torch.optim.SparseAdam(table.parameters(), lr=0.1, betas=(0.9, 0.999))
    ScaledRate([optimizer], lambda _: 3.0, scales_decay=True).enable()
    table(torch.tensor([1])).sum().backward()
    optimizer.step()
    assert optimizer.state[table.weight]["exp_avg"].flatten().tolist() == pytest.approx([0, 1 - 0.9**9, 0, 0])
    assert optimizer.param_groups[0]["betas"] == (0.9, 0.999)


@pytest.mark.parametrize(
    ("group", "state", "adaptive"),
    [({"betas": (0.9, 0.95)}, {}, True), ({}, {"exp_avg_sq": 0}, True), ({"momentum": 0.9}, {"step": 1}, False)],
)
def test_groups_and_state_show_whether_an_optimizer_is_adaptive(group: dict, state: dict, adaptive: bool) -> None:
    first, second = torch.ones(1), torch.ones(1)
    optimizer = torch.optim.Optimizer([{"params": [first]}, {"params": [second], **group}], {})
    optimizer.state[first] = state
    assert is_adaptive(optimizer) is adaptive

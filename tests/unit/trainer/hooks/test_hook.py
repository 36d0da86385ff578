"""What counts as one step, and which optimizers are found in what a framework hands over."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace

import pytest
import torch

from adpsgd_node.errors import ConfigError
from adpsgd_node.trainer.hooks.hook import MAX_STEPS_WITHOUT_OTHERS, StepCounter, StepHooks, plain_optimizers


def count(steps: str, size: int, counted: int | None = None) -> int:
    """Count the rounds in a series of steps, each named by its optimizer's number."""
    one = StepCounter(size, counted)
    return sum(one.step(int(ordinal)) for ordinal in steps)


@pytest.mark.parametrize(
    ("steps", "size", "rounds"),
    [
        ("000", 1, 3),
        ("01" * 3, 2, 3),
        ("10" * 3, 2, 3),  # listed the other way round
        ("111110" * 3, 2, 3),  # five steps of a critic to one of its generator
        ("011111" * 3, 2, 3),
        ("000001" * 3, 2, 3),
        ("0211" * 3, 3, 3),
    ],
)
def test_a_round_of_several_optimizers_is_one_step_in_whatever_order(steps: str, size: int, rounds: int) -> None:
    assert count(steps, size) == rounds


def test_an_optimizer_that_no_longer_steps_is_waited_for_only_so_long() -> None:
    assert count("01" * 3 + "0" * MAX_STEPS_WITHOUT_OTHERS, 2) == 3
    assert count("01" * 3 + "0" * (MAX_STEPS_WITHOUT_OTHERS + 1), 2) == 4
    assert count("01" * 3 + "0" * (MAX_STEPS_WITHOUT_OTHERS + 5), 2) == 8
    assert count("01" * 3 + "0" * (MAX_STEPS_WITHOUT_OTHERS + 1) + "10" * 3, 2) == 7


@pytest.mark.parametrize(("steps", "rounds"), [("111", [1, 2, 3]), ("0101", [0, 1, 1, 2])])
def test_no_round_waits_for_an_unused_optimizer_whose_parameters_a_later_one_has(steps: str, rounds: list[int]) -> None:
    weight, ended, seen = torch.nn.Parameter(torch.ones(1)), [], []
    optimizers = [torch.optim.SGD([weight], lr=0.1) for _ in range(2)]
    StepHooks(optimizers, lambda: None, lambda: ended.append(True))
    for ordinal in steps:
        optimizers[int(ordinal)].step()
        seen.append(len(ended))
    assert seen == rounds


def test_exchanges_are_taken_in_ahead_of_a_round_and_not_within() -> None:
    recorded: list[str] = []
    first, second = (torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=0.1) for _ in range(2))
    hooks = StepHooks([first, second], lambda: recorded.append("before"), lambda: recorded.append("after"))
    for optimizer in (second, second, first, second, first):
        optimizer.step()
    assert recorded == ["before", "after"] * 2
    hooks.remove()
    first.step()
    assert len(recorded) == 4


@pytest.mark.parametrize("call", ["plain", "scheduled", "decorated"])
def test_a_no_op_step_runs_closure_and_hooks_but_not_the_body(call: str) -> None:
    events: list[str] = []

    class Own(torch.optim.Optimizer):
        def step(self, closure: object = None) -> None:
            events.append("body" if self is optimizer else "other body")

    optimizer, other = (Own([torch.ones(1)], {"lr": 0.1}) for _ in range(2))
    if call == "scheduled":
        torch.optim.lr_scheduler.StepLR(optimizer, 1)
    elif call == "decorated":
        hidden = Own.step
        Own.step = lambda *given: hidden(*given)
    step = optimizer.step
    StepHooks([optimizer], lambda: None, lambda: events.append("after"), begin=[False, True].pop)
    with optimizer.register_step_pre_hook(lambda *_: other.step()), torch.no_grad():
        assert step(lambda: 7 * torch.is_grad_enabled()) == 7
    step()
    assert events == ["other body", "after", "body", "after"]


@pytest.mark.parametrize("in_hook", [False, True], ids=["closure", "hook"])
def test_the_step_after_a_no_op_step_that_has_raised_trains(in_hook: bool) -> None:
    parameter = torch.nn.Parameter(torch.ones(1))
    optimizer, parameter.grad = torch.optim.SGD([parameter], lr=0.5), torch.ones(1)
    StepHooks([optimizer], lambda: None, lambda: None, begin=[False, True].pop)
    with optimizer.register_step_pre_hook(lambda *_: 1 / 0 if in_hook else None), pytest.raises(ZeroDivisionError):
        optimizer.step(lambda: 1 / 0)
    optimizer.step()
    assert parameter.item() == 0.5


def test_a_no_op_round_ends_although_a_wrapper_does_not_step_the_optimizer_inside_it() -> None:
    outer, inner = (torch.optim.SGD([torch.ones(1)], lr=0.1) for _ in range(2))
    outer.inner, rounds = inner, []
    StepHooks([outer, inner], lambda: None, lambda: rounds.append(1), begin=lambda: True)
    outer.step()
    assert rounds == [1]


def test_every_optimizer_is_looked_at_but_not_one_inside_anothers_step() -> None:
    class Lookahead(torch.optim.SGD):
        """Steps another optimizer in its own step, as wrappers of that name do."""

        def step(self, closure: Callable[[], float] | None = None) -> None:
            inner.step(closure)

    inner = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=0.1)
    outer = Lookahead([torch.nn.Parameter(torch.ones(1))], lr=0.1)
    looked: list[torch.optim.Optimizer] = []
    hooks = StepHooks([outer], lambda: None, lambda: None, check_optimizer=looked.append)
    outer.step()
    inner.step()
    hooks.remove()
    inner.step()
    assert looked == [outer, inner]


def test_an_optimizer_is_found_in_a_wrapper_that_is_one_by_inheritance_alone() -> None:
    class Wrapper(torch.optim.Optimizer):
        """As Accelerate's: it never calls its parent's constructor."""

        def __init__(self, optimizer: torch.optim.Optimizer) -> None:
            self.optimizer = optimizer

    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=0.1)
    assert plain_optimizers(Wrapper(Wrapper(optimizer))) == [optimizer]
    with pytest.raises(ConfigError, match="a Wrapper as optimizer"):
        plain_optimizers(Wrapper(None))  # type: ignore[arg-type]


@pytest.mark.parametrize("fused", [False, True])
def test_a_step_that_the_gradient_scaler_leaves_out_does_not_count(fused: bool) -> None:
    parameter, counted, open_steps = torch.nn.Parameter(torch.ones(3)), [], []
    optimizer = torch.optim.SGD([parameter], lr=0.1, fused=fused)

    def after() -> None:
        counted.append(parameter[0].item())
        open_steps.pop()

    StepHooks([optimizer], lambda: open_steps.append(1), after, after_other=open_steps.pop)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0)
    for factor in (1.0, float("inf"), 1.0):
        optimizer.zero_grad()
        scaler.scale((parameter * factor).sum()).backward()
        scaler.step(optimizer)
        scaler.update()
    assert counted == pytest.approx([0.9, 0.8])
    assert not open_steps, "SIGTERM would wait for the end of the skipped step"


def test_ranks_end_each_round_at_the_same_step_whatever_the_gradient_scaler_leaves_out() -> None:
    parameter, counted = torch.nn.Parameter(torch.ones(1)), []
    optimizers = [torch.optim.SGD([parameter], lr=0.1, fused=True) for _ in range(2)]
    StepHooks(optimizers, lambda: None, lambda: counted.append(1), count_skipped=True)
    parameter.grad = torch.ones(1)
    for skipped in (0.0, 1.0, 0.0):
        for optimizer in optimizers:
            optimizer.grad_scale, optimizer.found_inf = None, torch.tensor(skipped)  # type: ignore[attr-defined]
            optimizer.step()
    assert len(counted) == 3


def test_what_steps_any_optimizer_of_a_round_is_no_scheduler(monkeypatch: pytest.MonkeyPatch) -> None:
    (first, second), dropped = (torch.optim.SGD([torch.ones(1)], lr=0.1) for _ in range(2)), []
    StepHooks([first, second], lambda: None, lambda: None)
    first.step()
    monkeypatch.setattr("adpsgd_node.trainer.hooks.hook.CALLING", [SimpleNamespace(drop=lambda: dropped.append(1))])
    second.step()
    assert dropped == [1]


@pytest.mark.slow
def test_a_compiled_step_alternates_between_real_and_no_op_steps() -> None:
    parameter = torch.nn.Parameter(torch.ones(1))
    optimizer, parameter.grad = torch.optim.Adam([parameter], lr=0.01), torch.ones(1)
    StepHooks([optimizer], lambda: None, lambda: None, begin=([False, True] * 12).pop)
    step = torch.compile(optimizer.step, backend="eager")
    for number in range(24):
        with torch._dynamo.config.patch(error_on_recompile=number > 5):
            step()
    assert (optimizer.state[parameter]["step"], parameter.item()) == (12, pytest.approx(0.88))

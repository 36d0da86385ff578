"""A step inside another step is part of that one, and a step after one that has raised is not."""

import contextlib

import pytest
import torch

from adpsgd_node.trainer.hooks.hook import StepHooks
from adpsgd_node.trainer.rate.scaled_rate import ScaledRate

ROUND = ["begin", "before", "after"]
RATE, FACTOR = 0.5, 3


class Subclass(torch.optim.SGD):
    def step(self, closure=None):
        return super().step(closure)


class Wrapper(torch.optim.Optimizer):
    """Steps the optimizers that it has as attributes."""

    def __init__(self, *inner):
        super().__init__([group for optimizer in inner for group in optimizer.param_groups], {})
        vars(self).update({f"inner_{index}": optimizer for index, optimizer in enumerate(inner)})
        self.steps = [optimizer.step for optimizer in inner]

    def step(self, closure=None):
        for step in self.steps:
            with contextlib.suppress(OverflowError):
                step(closure)


def sgd(kind=torch.optim.SGD):
    parameter = torch.nn.Parameter(torch.zeros(()))
    parameter.grad = torch.ones(())
    torch.optim.SGD([parameter])  # torch gives a class its hooks with the first optimizer of that class
    return kind([parameter], lr=RATE)


def weights(optimizer):
    return [parameter.item() for group in optimizer.param_groups for parameter in group["params"]]


def watch(optimizers, *, no_ops=0, **options):
    """Return the list to which the callbacks add their names. The first `no_ops` rounds are no-ops."""
    events = []
    StepHooks(
        optimizers,
        lambda: events.append("before"),
        lambda: events.append("after"),
        begin=lambda: events.append("begin") or events.count("begin") <= no_ops,
        scalers=ScaledRate(optimizers, lambda _: FACTOR).scalers,
        **options,
    )
    return events


def arrangement(name):
    """Return the optimizer that the script steps, and those that it gives to the node."""
    inner = sgd(Subclass if "subclass" in name else torch.optim.SGD)
    if name in ("subclass", "named twice"):
        return inner, [inner] * (2 if name == "named twice" else 1)
    parts = [inner, sgd()] if name == "wrapper of two" else [inner]
    outer = Wrapper(*parts)
    return outer, [*parts, outer] if name == "wrapper named last" else [outer, *parts]


ARRANGEMENTS = ["subclass", "named twice", "wrapper", "wrapper named last", "wrapper of two", "wrapper of a subclass"]


@pytest.mark.parametrize("name", ARRANGEMENTS)
@pytest.mark.parametrize("counted_index", [None, 0, -1])
@pytest.mark.parametrize("no_ops", [0, 1])
def test_each_call_of_the_script_is_one_round_with_the_scaled_rate(name, counted_index, no_ops):
    stepped, given = arrangement(name)
    events = watch(given, no_ops=no_ops, counted_index=counted_index)
    for _ in range(3):
        stepped.step()
    assert events == ["begin", "after"] * no_ops + ROUND * (3 - no_ops)
    assert set(weights(stepped)) == {-(3 - no_ops) * RATE * FACTOR}
    assert {group["lr"] for group in stepped.param_groups} == {RATE}


@pytest.mark.parametrize("name", ARRANGEMENTS)
def test_the_step_after_one_that_has_raised_is_a_whole_round(name):
    stepped, given = arrangement(name)
    events = watch(given)
    with pytest.raises(ZeroDivisionError):
        stepped.step(lambda: 1 / 0)
    events.clear()
    stepped.step()
    stepped.step()
    assert events == ROUND * 2


def test_a_wrapper_that_catches_an_error_of_its_optimizer_ends_its_round():
    stepped, given = arrangement("wrapper")
    events = watch(given)
    stepped.step(lambda: 10.0**400)
    stepped.step()
    assert events == ROUND * 2


def test_a_wrapper_and_a_further_optimizer_make_one_round():
    (stepped, given), further = arrangement("wrapper"), sgd()
    events = watch([*given, further])
    for _ in range(3):
        stepped.step()
        further.step()
    assert events == ROUND * 3


def test_an_unknown_optimizer_is_checked_after_a_step_that_has_raised():
    known, unknown, checked = sgd(), sgd(), []
    hooks = StepHooks([known], lambda: None, lambda: None, check_optimizer=checked.append)
    with pytest.raises(ZeroDivisionError):
        known.step(lambda: 1 / 0)
    unknown.step()
    hooks.remove()
    assert checked == [known, unknown]


def test_a_compiled_step_of_a_subclass_is_one_round():
    optimizer = sgd(Subclass)
    events = watch([optimizer])
    step = torch.compile(optimizer.step, backend="eager")
    for _ in range(3):
        step()
    assert events == ROUND * 3
    assert weights(optimizer) == [-3 * RATE * 4]  # a compiled step of such a class gets a power of two

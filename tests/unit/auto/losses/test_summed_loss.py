"""A sum whose gradient the script divides is not shown as its loss, but a mean whose gradient it clips is."""

import math

import pytest
import torch
from torch.nn import functional, utils

from adpsgd_node.auto.losses.summed_loss import SummedLoss
from adpsgd_node.trainer.ranks.group import new_view
from adpsgd_node.trainer.reporting.script_log import ScriptLog

CLIP = "utils.clip_grad_norm_([weight], 0.001)"


@pytest.mark.parametrize("scales", [False, True])
@pytest.mark.parametrize(
    ("before_step", "is_sum"),
    [
        ("", False),
        (CLIP, False),
        ("utils.clip_grad.clip_grad_value_([weight], 0.001)", False),
        ("weight.grad /= 2", True),
        ("weight.grad.data.mul_(1 / 40)", True),
        (f"weight.grad = weight.grad / 40; {CLIP}", True),
    ],
)
def test_a_sum_shows_in_the_division_of_its_gradient(monkeypatch, before_step, is_sum, scales):
    for owner in (utils, utils.clip_grad, torch.amp.GradScaler):
        for name in [name for name in vars(owner) if name.startswith(("clip_grad", "unscale_"))]:
            monkeypatch.setattr(owner, name, getattr(owner, name))  # so that it is restored
    weight, scaler = torch.ones(4, requires_grad=True), torch.amp.GradScaler("cpu", enabled=scales)
    summed, optimizer = SummedLoss(), torch.optim.SGD([weight])
    summed.install()
    summed.watch(optimizer)
    (loss := scaler.scale(40 * weight.mean())).backward()
    summed.backward(loss)
    exec(before_step, {"utils": utils, "weight": weight})
    scaler.step(optimizer)
    summed.step()
    assert (summed.is_sum, summed.steps_left) == (is_sum, 0)


def test_what_a_compiled_step_does_to_the_gradient_is_not_taken_for_a_division(monkeypatch):
    for owner in (utils, utils.clip_grad, torch.amp.GradScaler):
        for name in [name for name in vars(owner) if name.startswith(("clip_grad", "unscale_"))]:
            monkeypatch.setattr(owner, name, getattr(owner, name))  # so that it is restored
    weight = torch.ones(4, requires_grad=True)
    summed, optimizer = SummedLoss(), torch.optim.SGD([weight])
    summed.install()
    summed.watch(optimizer)
    clip = torch.compile(lambda: utils.clip_grad_norm_([weight], 0.001), backend="eager")
    for _ in range(2):
        (loss := 40 * weight.mean()).backward()
        summed.backward(loss)
        clip()
        optimizer.step()
        summed.step()
    assert not summed.is_sum


@pytest.mark.parametrize("reduction", ["mean", "sum"])
def test_a_summed_cross_entropy_is_a_sum_without_any_division(reduction):
    summed = SummedLoss()
    loss = functional.cross_entropy(torch.ones(3, 3, requires_grad=True), torch.arange(3), reduction=reduction)
    loss.backward()
    summed.backward(loss)
    assert summed.is_sum == (reduction == "sum")


def test_a_sum_is_not_shown_but_still_reveals_a_training_that_diverges():
    header = new_view()
    header.loss_is_sum = True
    ScriptLog(header).note({"loss": math.inf})
    assert (header.non_finite, math.isnan(header.shown_loss), list(header.logged.entries())) == (1, True, [])

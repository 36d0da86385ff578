"""A scheduler that follows a run has the rates of one machine that makes all the run's steps."""

from __future__ import annotations

import copy
import inspect
import math
import warnings
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.optim.lr_scheduler import LRScheduler

from adpsgd_node.trainer.progress import Progress
from adpsgd_node.trainer.rate.schedule import RunSteps, catch_up, catch_up_at_steps, fit_length, follow, run_steps

LENGTH = 60

Make = Callable[[torch.optim.Optimizer], LRScheduler]

TORCH: dict[str, Make] = {
    "steps": lambda o: lr_scheduler.StepLR(o, 7, gamma=0.5),
    "milestones": lambda o: lr_scheduler.MultiStepLR(o, [5, 20, 21]),
    "cosine": lambda o: lr_scheduler.CosineAnnealingLR(o, T_max=LENGTH),
    "restarts": lambda o: lr_scheduler.CosineAnnealingWarmRestarts(o, T_0=10, T_mult=2),
    "one cycle": lambda o: lr_scheduler.OneCycleLR(o, max_lr=0.3, total_steps=LENGTH),
    "cyclic": lambda o: lr_scheduler.CyclicLR(o, 0.01, 0.1, step_size_up=5),
    "function": lambda o: lr_scheduler.LambdaLR(o, lambda step: 1 / (1 + step)),
    "warm-up, then cosine": lambda o: lr_scheduler.SequentialLR(
        o,
        [lr_scheduler.LinearLR(o, 0.1, total_iters=10), lr_scheduler.CosineAnnealingLR(o, T_max=LENGTH - 10)],
        milestones=[10],
    ),
    "warm-up, then one cycle": lambda o: lr_scheduler.SequentialLR(
        o,
        [lr_scheduler.ConstantLR(o, 0.1, total_iters=10), lr_scheduler.OneCycleLR(o, 0.3, total_steps=LENGTH - 10)],
        milestones=[10],
    ),
    "chained": lambda o: lr_scheduler.ChainedScheduler(
        [lr_scheduler.LinearLR(o, 0.1, total_iters=10), lr_scheduler.ExponentialLR(o, 0.95)]
    ),
}


@dataclass
class Run:
    """Where a run is; a test moves it."""

    done: int = 0
    length: int | None = LENGTH

    def where(self) -> RunSteps | None:
        return None if self.length is None else RunSteps(self.done, self.length)


def optimizer() -> torch.optim.Optimizer:
    return torch.optim.SGD([nn.Parameter(torch.zeros(1))], lr=0.1, momentum=0.9)


def rate(of: torch.optim.Optimizer) -> float:
    return float(of.param_groups[0]["lr"])


def on_one_machine(make: Make, steps: int = LENGTH) -> list[float]:
    alone = optimizer()
    scheduler, rates = make(alone), [rate(alone)]
    for _ in range(steps - 1):
        alone.step()
        scheduler.step()
        rates.append(rate(alone))
    return rates


def rates_at(make: Make, positions: Iterable[int], run: Run) -> dict[int, float]:
    """Return the learning rate after each step, for these positions of the run."""
    ours, rates = optimizer(), {}
    run.done = 0
    scheduler = follow(make(ours), run.where)
    for position in positions:
        ours.step()
        run.done = position
        scheduler.step()
        rates[position] = rate(ours)
    return rates


@pytest.mark.parametrize("make", TORCH.values(), ids=TORCH)
@pytest.mark.parametrize("positions", [range(1, LENGTH), range(3, LENGTH, 3), [1, 1, 2, 9, 10, 10, 30, 31, 59]])
def test_each_step_has_the_rate_of_one_machine(make: Make, positions: Iterable[int]) -> None:
    expected = on_one_machine(make)
    for position, seen in rates_at(make, positions, Run()).items():
        assert seen == pytest.approx(expected[position]), position


@pytest.mark.parametrize("make", TORCH.values(), ids=TORCH)
def test_a_late_joiner_begins_with_the_runs_rate_and_no_warning(make: Make) -> None:
    ours = optimizer()
    scheduler = make(ours)
    ours.param_groups[0]["lr"] = 1e-5  # a checkpoint has brought it back
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        follow(scheduler, Run(done=33).where)
    assert rate(ours) == pytest.approx(on_one_machine(make)[33])


@pytest.mark.parametrize("make", TORCH.values(), ids=TORCH)
def test_a_restored_scheduler_goes_on_from_where_the_run_is(make: Make) -> None:
    before, after = optimizer(), optimizer()
    saved, loaded = follow(make(before), Run(done=20).where), make(after)
    loaded.load_state_dict(copy.deepcopy(saved.state_dict()))
    follow(loaded, Run(done=40).where)
    assert rate(after) == pytest.approx(on_one_machine(make)[40])


@pytest.mark.parametrize("done", [0, 3, 33])
@pytest.mark.parametrize("make", TORCH.values(), ids=TORCH)
def test_a_scheduler_made_after_a_checkpoint_was_restored_has_the_runs_rate(make: Make, done: int) -> None:
    before, after = optimizer(), optimizer()
    follow(make(before), Run(done=done).where)
    after.load_state_dict(copy.deepcopy(before.state_dict()))
    scheduler = follow(make(after), Run(done=done).where)
    assert rate(after) == pytest.approx(on_one_machine(make)[done])
    assert scheduler.get_last_lr() == pytest.approx([rate(after)])


@pytest.mark.parametrize("made_first", [True, False], ids=["both made, then followed", "one after the other"])
@pytest.mark.parametrize("done", [0, 3, 33])
@pytest.mark.parametrize("names", [("warm-up", "decay"), ("decay", "warm-up")])
def test_several_schedulers_on_one_optimizer_multiply(names: tuple[str, str], done: int, made_first: bool) -> None:
    makes: dict[str, Make] = {
        "warm-up": lambda o: lr_scheduler.LinearLR(o, 0.1, total_iters=10),
        "decay": lambda o: lr_scheduler.ExponentialLR(o, 0.95),
    }
    run, before, ours = Run(done=done), optimizer(), optimizer()
    follow(TORCH["chained"](before), run.where)
    ours.load_state_dict(copy.deepcopy(before.state_dict()))  # the script starts again
    if made_first:
        schedulers = [makes[name](ours) for name in names]
        for scheduler in schedulers:
            follow(scheduler, run.where)
    else:
        schedulers = [follow(makes[name](ours), run.where) for name in names]
    expected = on_one_machine(TORCH["chained"])
    assert rate(ours) == pytest.approx(expected[done])
    run.done += 4
    ours.step()
    for scheduler in schedulers:
        scheduler.step()
    assert rate(ours) == pytest.approx(expected[done + 4])


def test_a_schedule_of_a_second_run_begins_with_its_own_first_rate() -> None:
    ours = optimizer()
    first = follow(TORCH["steps"](ours), Run(done=20).where)
    ours.step()
    first.step()
    second = follow(TORCH["steps"](ours), Run(done=8).where)  # as a notebook's cell that runs again
    assert rate(ours) == pytest.approx(0.05)
    assert first is not second


def test_a_schedule_of_epochs_has_the_rate_of_the_runs_epoch_at_each_step() -> None:
    run, ours, rates = Run(), optimizer(), []
    ours.register_step_pre_hook(lambda *_: rates.append(rate(ours)))
    scheduler = follow(lr_scheduler.MultiStepLR(ours, [1, 2]), run.where)
    catch_up_at_steps(scheduler)
    for done in (0, 1, 1, 2, 2):
        ours.step()
        scheduler.step()  # the node's own passes end a little before the run's
        run.done = done
    ours.step()
    assert rates == pytest.approx([0.1, 0.1, 0.1, 0.01, 0.01, 0.001])


def test_what_follows_nothing_is_not_brought_anywhere_at_steps() -> None:
    ours = optimizer()
    catch_up_at_steps(follow(lr_scheduler.ReduceLROnPlateau(ours), Run().where))
    ours.step()
    assert rate(ours) == 0.1


@pytest.mark.parametrize("make", TORCH.values(), ids=TORCH)
def test_a_schedule_that_has_gone_too_far_goes_back(make: Make) -> None:
    expected = on_one_machine(make)
    for position, seen in rates_at(make, [40, 12, 13, 59, 0, 5], Run()).items():
        assert seen == pytest.approx(expected[position]), position


def test_a_schedule_does_not_go_past_its_end() -> None:
    run, ours = Run(done=30), optimizer()
    scheduler = follow(TORCH["one cycle"](ours), run.where)
    for run.done in (LENGTH, 10 * LENGTH):  # torch raises there
        scheduler.step()
        assert rate(ours) == pytest.approx(on_one_machine(TORCH["one cycle"])[-1])


def test_without_a_target_a_schedule_counts_its_calls() -> None:
    run, ours = Run(length=None), optimizer()
    scheduler = follow(TORCH["steps"](ours), run.where)
    for _ in range(7):
        ours.step()
        scheduler.step()
        catch_up(scheduler)
    assert rate(ours) == pytest.approx(0.05)
    run.done, run.length = 21, LENGTH
    catch_up(scheduler)
    assert rate(ours) == pytest.approx(0.0125)


MADE_BY_TRANSFORMERS: dict[str, dict[str, Any]] = {
    "linear": {},
    "cosine": {},
    "cosine_with_restarts": {"num_cycles": 2},
    "polynomial": {"power": 2.0},
    "constant_with_warmup": {},
    "inverse_sqrt": {},
    "cosine_with_min_lr": {"min_lr": 0.01},
    "warmup_stable_decay": {"num_decay_steps": 10},
}


@pytest.mark.parametrize("kind", MADE_BY_TRANSFORMERS)
def test_schedules_of_transformers_are_made_for_the_runs_length(kind: str) -> None:
    transformers = pytest.importorskip("transformers")
    if "num_training_steps" not in inspect.signature(transformers.get_wsd_schedule).parameters and "stable" in kind:
        pytest.skip("this Transformers does not know the length of a stable phase")

    def made_for(steps: int) -> Make:
        return lambda o: transformers.get_scheduler(
            kind, o, 10, steps, scheduler_specific_kwargs=dict(MADE_BY_TRANSFORMERS[kind])
        )

    run = Run()
    for position, seen in rates_at(made_for(1_000_000), range(1, LENGTH), run).items():
        assert seen == pytest.approx(on_one_machine(made_for(LENGTH))[position]), position


def test_a_schedule_follows_a_target_that_changes() -> None:
    transformers = pytest.importorskip("transformers")
    run, ours = Run(done=30), optimizer()
    scheduler = follow(transformers.get_linear_schedule_with_warmup(ours, 0, 1_000_000), run.where)
    assert rate(ours) == pytest.approx(0.05)
    run.length = 300
    scheduler.step()
    assert rate(ours) == pytest.approx(0.09)
    run.length = 30
    scheduler.step()
    assert rate(ours) == 0


def test_a_warm_up_that_is_a_part_of_the_schedule_is_that_part_of_the_run() -> None:
    transformers = pytest.importorskip("transformers")
    run, ours = Run(done=3), optimizer()
    scheduler = transformers.get_linear_schedule_with_warmup(ours, 100_000, 1_000_000)
    follow(scheduler, run.where, lambda one, steps: fit_length(one, steps, math.ceil(0.1 * steps)))
    assert rate(ours) == pytest.approx(0.05)


def test_a_schedule_that_ends_long_before_the_run_is_named() -> None:
    with pytest.warns(RuntimeWarning, match="schedule ends after 60 of the 120 steps of this run"):
        follow(TORCH["one cycle"](optimizer()), Run(length=120).where)


def test_a_short_schedule_is_named_once_however_often_the_runs_length_changes() -> None:
    run = Run(length=120)
    with pytest.warns(RuntimeWarning, match="schedule ends after 60 of"):
        scheduler = follow(TORCH["one cycle"](optimizer()), run.where)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        run.length = 130
        catch_up(scheduler)


def test_what_reacts_to_a_metric_stays_as_it_is() -> None:
    scheduler = lr_scheduler.ReduceLROnPlateau(optimizer())
    assert follow(scheduler, Run().where) is scheduler
    assert type(scheduler) is lr_scheduler.ReduceLROnPlateau


def test_a_scheduler_can_follow_a_second_run() -> None:
    ours = optimizer()
    scheduler = TORCH["function"](ours)
    for done in (10, 20):
        assert follow(scheduler, Run(done=done).where) is scheduler
    scheduler.step()
    assert rate(ours) == pytest.approx(0.1 / 21)
    assert isinstance(scheduler, lr_scheduler.LambdaLR)


def test_steps_of_a_run_are_its_samples_by_the_batch() -> None:
    progress = Progress(steps=9, samples=130, target_samples=1000, epoch=None, fraction=0.13)
    assert run_steps(progress, 64) == RunSteps(2, 16)
    assert run_steps(progress, 1) == RunSteps(130, 1000)

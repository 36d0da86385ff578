"""On a node that makes a part of the run's steps, a moving average ends as on one machine; other copies stay."""

from __future__ import annotations

import copy
import io
import math
import weakref
from collections.abc import Callable

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from adpsgd_node.trainer.device.readback import Readback
from adpsgd_node.trainer.model import averages as averages_module
from adpsgd_node.trainer.model.averages import MovingAverages
from adpsgd_node.trainer.model.decay import Position

pytestmark = pytest.mark.extended

STEPS, SPEED, RATE = 600, 3, 0.005


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Linear(16, 16), nn.Linear(16, 4))


def flat(tensors) -> torch.Tensor:
    return parameters_to_vector(getattr(tensors, "parameters", lambda: tensors)()).detach().clone()


@pytest.fixture(autouse=True)
def said(monkeypatch):
    """The warnings so far. A test must take out those that it expects."""
    messages: list[str] = []
    monkeypatch.setattr(averages_module, "warn", messages.append)
    yield messages
    assert not messages


class Run:
    """A model that moves along a line with the run's step, so that an average shows how far it lags."""

    def __init__(self, speed: int = 1, model: Callable[[], nn.Module] = network) -> None:
        torch.manual_seed(0)
        self.model, self.speed, self.step, self.own = model(), speed, 0, 0
        self.averages: MovingAverages | None = None
        self._moving = [one for one in self.model.parameters() if one.requires_grad]
        self._moving += [one for one in self.model.buffers() if one.is_floating_point()]
        self._direction = [torch.rand_like(one) / STEPS for one in self._moving]

    def join(self) -> MovingAverages:
        self.averages = MovingAverages(self.model, [], [])
        return self.averages

    def advance(self, steps: int) -> None:
        self.step += steps
        with torch.no_grad():
            torch._foreach_add_(self._moving, self._direction, alpha=steps)

    def train(self, update: Callable[[Run], object], until: int = STEPS, epoch_steps: int = STEPS) -> None:
        while self.step < until:
            if self.averages is not None:
                self.averages.before_step(lambda: Position(self.own, self.step, self.step // epoch_steps))
            self.advance(self.speed)
            self.own += 1
            with torch.no_grad():
                update(self)


class Lerp:
    def __init__(self, model) -> None:
        self.kept = copy.deepcopy(model)

    def pairs(self, run):
        return zip(self.kept.parameters(), run.model.parameters(), strict=True)

    def __call__(self, run) -> None:
        for mean, now in self.pairs(run):
            mean.data.lerp_(now.data, RATE)

    def result(self) -> torch.Tensor:
        return flat(self.kept)


class NewData(Lerp):
    def __call__(self, run) -> None:
        for mean, now in self.pairs(run):
            mean.data = mean.data * (1 - RATE) + RATE * now.data


class Teacher(Lerp):
    """As in DINO, with a momentum from the run's step."""

    def __call__(self, run) -> None:
        rate = 2 * RATE * (1 - 0.5 * run.step / STEPS)
        torch._foreach_mul_(list(self.kept.parameters()), 1 - rate)
        torch._foreach_add_(list(self.kept.parameters()), list(run.model.parameters()), alpha=rate)


class RampEMA(Lerp):
    """As in YOLOv5."""

    updates = 0

    def __call__(self, run) -> None:
        self.updates += 1
        decay, state = (1 - RATE) * (1 - math.exp(-self.updates / 60)), run.model.state_dict()
        for name, mean in self.kept.state_dict().items():
            if mean.is_floating_point():
                mean.mul_(decay).add_((1 - decay) * state[name])

    def result(self) -> torch.Tensor:
        return torch.cat([flat(self.kept), self.kept[1].running_mean])


class EveryFifthEMA(Lerp):
    """As in ema_pytorch."""

    def __init__(self, model) -> None:
        super().__init__(model)
        self.step, self.update_every = torch.tensor(0), 5

    def __call__(self, run) -> None:
        self.step += 1
        for mean, now in self.pairs(run) if self.step % self.update_every == 0 else ():
            mean.lerp_(now, 1.0 if self.step < 30 else 5 * RATE)


class NewDict(Lerp):
    def __init__(self, model) -> None:
        self.kept = {name: one.detach().clone() for name, one in model.named_parameters()}

    def __call__(self, run) -> None:
        self.kept = {name: self.kept[name].lerp(one, RATE) for name, one in run.model.named_parameters()}

    def result(self) -> torch.Tensor:
        return flat(self.kept.values())


class LateList(Lerp):
    def __init__(self, _) -> None:
        self.kept = []

    def __call__(self, run) -> None:
        self.kept = self.kept or [one.double() for one in run.model.parameters()]
        torch._foreach_lerp_(self.kept, [one.double() for one in run.model.parameters()], RATE)


class Vector(Lerp):
    def __init__(self, model) -> None:
        self.kept = flat(model)

    def __call__(self, run) -> None:
        self.kept.lerp_(flat(run.model), RATE)

    def result(self) -> torch.Tensor:
        return self.kept


class Several(Lerp):
    def __init__(self, model) -> None:
        self.kept = {rate: copy.deepcopy(model) for rate in (RATE, 2 * RATE)}

    def __call__(self, run) -> None:
        for rate, mean in self.kept.items():
            torch._foreach_lerp_(list(mean.parameters()), list(run.model.parameters()), rate)

    def result(self) -> torch.Tensor:
        return flat(map(flat, self.kept.values()))


class Aliased(Lerp):
    def __init__(self, model) -> None:
        self.best = copy.deepcopy(model.state_dict())
        super().__init__(model)
        self.listed = list(self.kept.parameters())

    def __call__(self, run) -> None:
        super().__call__(run)
        if run.own == 10:
            self.best = self.kept.state_dict()


class OfTorch(Lerp):
    def __init__(self, model) -> None:
        self.kept = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(1 - RATE))

    def __call__(self, run) -> None:
        self.kept.update_parameters(run.model)


class PlainMean(OfTorch):
    def __init__(self, model) -> None:
        self.kept = AveragedModel(model)


class Polyak(Lerp):
    """The target of the second of two layers with equal shapes."""

    def __init__(self, model) -> None:
        self.kept = copy.deepcopy(model[1])

    def pairs(self, run):
        return zip(self.kept.parameters(), run.model[1].parameters(), strict=True)


AVERAGES = [NewData, Teacher, RampEMA, EveryFifthEMA, NewDict, LateList, Vector, Several, Aliased, OfTorch, PlainMean]


def result_of(kind, speed: int, *, joins: bool, model=network, **options) -> torch.Tensor:
    """Train with an average of this kind, and return its values."""
    run = Run(speed, model)
    average = kind(run.model)
    if joins:
        run.join()
    run.train(average, **options)
    return average.result()


def assert_as_on_one_machine(result: torch.Tensor, kind, **options) -> None:
    """The model moves by up to 1 in each coordinate. An average that is not corrected is 0.3 farther behind."""
    assert (result - result_of(kind, 1, joins=False, **options)).abs().max() < 0.04


@pytest.mark.parametrize("kind", AVERAGES)
def test_an_average_keeps_the_horizon_that_it_has_on_one_machine(kind) -> None:
    assert_as_on_one_machine(result_of(kind, SPEED, joins=True), kind)


@pytest.mark.parametrize("kind", [Lerp, RampEMA, EveryFifthEMA])
def test_on_a_node_that_trains_alone_an_average_is_not_touched(kind) -> None:
    assert torch.equal(result_of(kind, 1, joins=True, until=80), result_of(kind, 1, joins=False, until=80))


def test_an_average_of_a_part_follows_that_part() -> None:
    def critics() -> nn.Module:
        return nn.ModuleList([nn.Linear(8, 8), nn.Linear(8, 8)])

    assert_as_on_one_machine(result_of(Polyak, SPEED, joins=True, model=critics), Polyak, model=critics)


def test_a_teacher_inside_the_model_follows() -> None:
    def both() -> nn.Module:
        student = network()
        return nn.ModuleList([copy.deepcopy(student).requires_grad_(False), student])

    class Inside(Polyak):
        def __init__(self, model) -> None:
            self.kept = model[0]

    assert_as_on_one_machine(result_of(Inside, SPEED, joins=True, model=both), Inside, model=both)


def test_a_list_in_a_local_variable_follows_although_it_is_made_again() -> None:
    run = Run(SPEED)
    shadow = [one.detach().clone() for one in run.model.parameters()]
    run.join()
    for step in range(SPEED, STEPS + 1, SPEED):
        run.train(lambda _: None, step)
        shadow = [mean.lerp(now.detach(), RATE) for mean, now in zip(shadow, run.model.parameters(), strict=True)]
    assert_as_on_one_machine(flat(shadow), Lerp)


def test_no_step_waits_for_a_device_that_is_some_steps_behind(monkeypatch) -> None:
    run = Run(SPEED)

    class Late(Readback):
        def __init__(self, tensors) -> None:
            super().__init__(tensors)
            self._due = run.own + 3 if run.averages else 0

        @property
        def has_arrived(self) -> bool:
            return run.own >= self._due

        def values(self):
            assert self.has_arrived
            return super().values()

    monkeypatch.setattr(averages_module, "Readback", Late)
    average = Lerp(run.model)
    run.join()
    run.train(average)
    assert_as_on_one_machine(average.result(), Lerp)


class Reference(Lerp):
    def __call__(self, run) -> None:
        pass


class Target(Lerp):
    def __call__(self, run) -> None:
        if run.own % 7 == 0:
            self.kept.load_state_dict(run.model.state_dict())


class StepBefore(Lerp):
    latest = None

    def __call__(self, run) -> None:
        self.kept.load_state_dict(self.latest or run.model.state_dict())
        self.latest = copy.deepcopy(run.model.state_dict())


class Sum(Lerp):
    def __call__(self, run) -> None:
        torch._foreach_add_(list(self.kept.parameters()), list(run.model.parameters()))


class EachEpoch(Lerp):
    def __call__(self, run) -> None:
        for mean, now in self.pairs(run) if run.step % 60 == 0 else ():
            mean.lerp_(now, 0.2)


class ByTheRunsStep(Lerp):
    def __call__(self, run) -> None:
        for mean, now in self.pairs(run) if run.step % 50 < run.speed else ():
            mean.lerp_(now, 0.2)
        run.speed = 2 + run.step // 37 % 3


@pytest.mark.parametrize("kind", [Reference, Target, StepBefore, Sum, EachEpoch, ByTheRunsStep])
def test_a_copy_that_misses_no_update_is_not_touched(kind) -> None:
    options = {"epoch_steps": 60} if kind is EachEpoch else {}
    assert torch.equal(result_of(kind, SPEED, joins=True, **options), result_of(kind, SPEED, joins=False, **options))


def test_statistics_that_a_teacher_computes_itself_are_not_touched() -> None:
    run = Run(SPEED)
    teacher = Teacher(run.model)
    run.join()
    run.train(teacher)
    assert not teacher.kept[1].running_mean.any()


def restarted(kind, *, missed: int = 0) -> torch.Tensor:
    """Train half of the run, and the rest in a new script that has the checkpoint and the model of another node."""
    run = Run(SPEED)
    average = kind(run.model)
    run.join()
    run.train(average, STEPS // 2)
    torch.save(run.averages.capture(torch.clone), file := io.BytesIO())
    run = Run(SPEED)
    average = kind(run.model)
    averages = run.join()
    run.advance(STEPS // 2 + missed)
    averages.restore(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    averages.took_model()
    with torch.no_grad():
        average(run)  # in an epoch that the script skips
    run.train(average)
    return average.result()


@pytest.mark.parametrize("kind", [RampEMA, EveryFifthEMA, LateList, Several, OfTorch, PlainMean])
def test_an_average_survives_a_restart(kind) -> None:
    assert_as_on_one_machine(restarted(kind), kind)


def test_a_restored_average_makes_up_for_the_steps_that_its_node_has_missed() -> None:
    assert_as_on_one_machine(restarted(Lerp, missed=60), Lerp)


@pytest.mark.parametrize("kind", [Lerp, NewDict])
def test_the_average_of_a_late_node_begins_from_the_runs_model(kind) -> None:
    run = Run(SPEED)
    average = kind(run.model)
    averages = run.join()
    run.advance(STEPS - 3 * SPEED)
    averages.joined()
    run.train(average)
    assert (average.result() - flat(run.model)).abs().max() < 0.02


def test_a_warning_names_an_average_whose_decay_begins_again(said) -> None:
    class Ramp(Lerp):
        count = 0

        def __call__(self, run) -> None:
            self.count += 1
            for mean, now in self.pairs(run):
                mean.lerp_(now, max(RATE, 0.8**self.count))

    restarted(Ramp)
    assert "`average.kept` begins again" in said.pop()


def test_a_warning_names_an_average_that_begins_at_zero(said) -> None:
    class Debiased(Lerp):
        def __init__(self, model) -> None:
            super().__init__(model)
            torch._foreach_zero_([one.data for one in self.kept.parameters()])

    assert torch.equal(result_of(Debiased, SPEED, joins=True), result_of(Debiased, SPEED, joins=False))
    assert "begins at 0" in said.pop()


def test_a_warning_names_a_copy_that_follows_the_weights_in_another_way(said) -> None:
    class Noisy(Lerp):
        def __call__(self, run) -> None:
            for mean, now in self.pairs(run):
                mean.copy_(now + 0.01 * torch.randn_like(now))

    result_of(Noisy, SPEED, joins=True)
    assert "may lag" in said.pop()


@pytest.mark.parametrize("stored", [None, [1], {"average.kept": 1}])
def test_a_checkpoint_without_averages_changes_nothing(stored) -> None:
    run = Run()
    average = Lerp(run.model)
    run.join().restore(stored)
    assert torch.equal(average.result(), flat(run.model))


def test_objects_that_cannot_be_searched_do_no_harm() -> None:
    class Unbound:
        @property
        def __dict__(self):
            raise RuntimeError("outside of a request")

    others = [Unbound(), nn.LazyLinear(2), nn.Module.__new__(nn.Linear), {"sparse": torch.eye(2).to_sparse()}]
    assert_as_on_one_machine(result_of(Lerp, SPEED, joins=True), Lerp)
    del others


def test_a_copy_that_the_script_drops_is_freed() -> None:
    run = Run()
    best = copy.deepcopy(run.model.state_dict())
    gone = weakref.ref(best["0.weight"])
    run.join()
    run.train(lambda _: None, 3)
    del best
    assert gone() is None
    run.train(lambda _: None, 9)


def test_frozen_weights_that_are_quantized_are_never_moved() -> None:
    def quantized() -> nn.Module:
        model = network()
        model[2].weight.requires_grad_(False).quant_state = "as in bitsandbytes"
        return model

    run = Run(SPEED, quantized)
    average = quantized()
    average.load_state_dict(run.model.state_dict())
    packed = average[2].weight.fill_(math.inf).clone()  # packed bits may be any float
    run.join()
    pairs = [pair for pair in zip(average.parameters(), run.model.parameters(), strict=True) if pair[1].requires_grad]
    run.train(lambda _: [own.lerp_(weight, RATE) for own, weight in pairs])
    assert run.averages.capture(torch.clone), "the average is followed"
    assert torch.equal(average[2].weight, packed)


@pytest.mark.parametrize(("rate", "moved"), [(0.05, 0.05), (0.8, 0.8), (0.95, 1.0), (1.0, 0.0), (0.0, 0.0)])
def test_an_average_gets_one_update_with_the_agreed_model_and_a_copy_gets_none(rate: float, moved: float) -> None:
    run = Run(SPEED)
    average = Lerp(run.model)
    averages = run.join()
    run.train(lambda _: [mean.data.lerp_(now.data, rate) for mean, now in average.pairs(run)], until=90)
    before = average.result()
    run.advance(100)  # the other nodes' part of the agreement
    averages.agreed()
    torch.testing.assert_close(average.result(), before.lerp(flat(run.model), moved), rtol=0, atol=1e-3)


def make_all_iterations(run: Run, average, *, first: int = 0, until: int = STEPS, dry_until: int = 0) -> None:
    """Update in each step. The model moves in the real ones, which come in an uneven rhythm, as far as the run has."""
    for step in range(first, until):
        if run.averages is not None:
            run.averages.reach(step)
        if step >= dry_until and step % 23 in (0, 1, 3, 5, 8):
            if run.averages is not None:
                run.averages.before_step(None)
            run.advance(step + 1 - run.step)
        with torch.no_grad():
            average(run)


def with_all_iterations(kind, *, joins: bool) -> tuple[Run, Lerp]:
    run = Run()
    average = kind(run.model)
    if joins:
        run.join()
    make_all_iterations(run, average)
    return run, average


@pytest.mark.parametrize("kind", [Lerp, RampEMA, EveryFifthEMA, OfTorch, PlainMean, Sum])
def test_a_script_with_all_iterations_gets_no_further_updates(kind) -> None:
    assert torch.equal(*(with_all_iterations(kind, joins=joins)[1].result() for joins in (True, False)))


@pytest.mark.parametrize("kind", [Lerp, RampEMA, OfTorch])
def test_a_script_that_catches_up_gets_its_average_where_it_was_saved(kind) -> None:
    run = Run()
    average = kind(run.model)
    run.join()
    make_all_iterations(run, average, until=301)
    saved = run.averages.capture(torch.clone)

    run = Run()
    average = kind(run.model)
    averages = run.join()
    run.advance(353)
    averages.restore(saved)
    averages.took_model()
    make_all_iterations(run, average, dry_until=353)
    assert (average.result() - with_all_iterations(kind, joins=False)[1].result()).abs().max() < 0.01
    assert abs(getattr(average, "updates", STEPS) - STEPS) <= 1


def test_the_average_of_a_late_script_with_all_iterations_begins_from_the_runs_model() -> None:
    run = Run()
    average = Lerp(run.model)
    averages = run.join()
    run.advance(100)
    averages.joined()
    make_all_iterations(run, average, dry_until=100, until=101)
    assert (average.result() - flat(run.model)).abs().max() < 0.002


@pytest.mark.parametrize(("kind", "moves"), [(Lerp, True), (Reference, False), (Target, False)])
def test_the_average_of_a_script_with_all_iterations_gets_the_agreed_model(kind, moves: bool) -> None:
    run, average = with_all_iterations(kind, joins=True)
    before = average.result()
    run.advance(100)
    run.averages.agreed()
    assert torch.equal(average.result(), before) != moves


@pytest.mark.parametrize(("rate", "every", "is_average"), [(0.95, 1, True), (1.0, 1, False), (0.95, 5, False)])
def test_an_average_whose_decay_warms_up_is_told_from_a_copy(rate: float, every: int, is_average: bool) -> None:
    run = Run()
    kept = Lerp(run.model)
    averages = run.join()

    def update(run: Run) -> None:
        for mean, now in kept.pairs(run) if not run.step % every else ():
            mean.lerp_(now, rate)

    run.train(update, until=30)
    assert bool(averages.counterparts_in(kept.kept, is_proven=True)) == is_average

"""A Trainer's divided step has the mean gradient of its micro-batches, and the Trainer makes one machine's steps."""

from __future__ import annotations

import copy
import functools
import inspect
import sys
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import transformers
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import GradientAccumulationScheduler, ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader

from adpsgd_node.integrations import lightning
from adpsgd_node.integrations.transformers import AdpsgdCallback
from adpsgd_node.trainer import division
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.iteration_scheduler import IterationScheduler
from support.framework_trainers import lightning_trainer, transformers_trainer

pytestmark = pytest.mark.extended

ROWS, WHOLE, PARTS = 83, 8, (8, 2, 3, 1, 1, 8, 5)


@pytest.fixture(autouse=True)
def said(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Let the run want the `PARTS` in turn, and return the lines that say why a Trainer is not divided."""
    lines: list[str] = []
    monkeypatch.setattr(division, "inform", lines.append)
    monkeypatch.setattr(division.Division, "is_on", True)
    monkeypatch.setattr(IterationScheduler, "_part", lambda self, _: PARTS[self._loop.steps.tried % len(PARTS)])
    return lines


class Rows(nn.Module):
    """Has a parameter for each row, whose gradient is the row's weight in a step. Each row's loss is 3."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(ROWS))
        self.steps: list[dict[int, float]] = []

    def forward(self, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": (self.weight - self.weight.detach() + 3)[labels].mean()}

    def note(self) -> None:
        self.steps.append({row: weight for row, weight in enumerate(self.weight.grad.tolist()) if weight})


class Tokens(Rows):
    def forward(self, labels: torch.Tensor, **named: Any) -> dict[str, torch.Tensor]:
        return {"loss": super().forward(labels)["loss"] / named["num_items_in_batch"]}


class Summed(Rows):
    def forward(self, labels: torch.Tensor, **_: Any) -> dict[str, torch.Tensor]:
        return super().forward(labels)


class Notes(transformers.TrainerCallback):
    def __init__(self) -> None:
        self.begun: list[int] = []
        self.ended: list[int] = []
        self.saved: list[int] = []

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, model: Any, **_: Any) -> None:
        model.note()

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.begun.append(state.global_step)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.ended.append(state.global_step)

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.saved.append(state.global_step)


def trainer_of(folder: Any, model: Rows, notes: Notes, **arguments: Any) -> Any:
    given = {"per_device_train_batch_size": 1, "gradient_accumulation_steps": WHOLE, "max_grad_norm": 0}
    data = [{"labels": row} for row in range(ROWS)]
    return transformers_trainer(folder, model, data, notes, AdpsgdCallback(), **given | arguments)


def assert_two_epochs_in_parts(steps: list[dict[int, float]]) -> None:
    """The short last step of each epoch is whole."""
    parts = [ROWS % WHOLE if step % 11 == 10 else PARTS[step % len(PARTS)] for step in range(22)]
    assert list(map(len, steps)) == parts


@pytest.mark.parametrize(
    ("kind", "total", "limit"),
    [(Rows, 1, {"num_train_epochs": 2}), (Tokens, 1, {"max_steps": 22}), (Summed, WHOLE, {"max_steps": 22})],
)
def test_the_steps_of_transformers_have_one_machines_gradient_counter_and_logs(run, tmp_path, kind, total, limit):
    run(target_samples=2 * ROWS)
    model, notes = kind(), Notes()
    trainer = trainer_of(tmp_path, model, notes, logging_steps=4, save_strategy="steps", save_steps=10, **limit)
    result = trainer.train()
    assert_two_epochs_in_parts(model.steps)
    for step in model.steps[:10]:
        assert list(step.values()) == pytest.approx([total / len(step)] * len(step))
    assert (notes.begun, notes.ended, notes.saved) == (list(range(22)), list(range(1, 23)), [10, 20, 22])
    plain = trainer_of(tmp_path / "alone", kind(), Notes(), logging_steps=4, **limit)
    plain.remove_callback(AdpsgdCallback)
    assert result.training_loss == pytest.approx(plain.train().training_loss)
    losses, expected = ([log["loss"] for log in each.state.log_history if "loss" in log] for each in (trainer, plain))
    assert (losses, type(trainer)) == (pytest.approx(expected), transformers.Trainer)


def test_the_totals_of_divided_steps_are_those_of_one_machine(run, tmp_path) -> None:
    class Counting(transformers.Trainer):
        """Counts its tokens as the Trainers of TRL do."""

        _total_train_tokens = 0

        def compute_loss(self, *given: Any, **named: Any) -> Any:
            self._total_train_tokens += 3
            return super().compute_loss(*given, **named)

        def floating_point_ops(self, inputs: Any) -> int:
            return 30

    run(target_samples=5 * WHOLE)
    trainer = trainer_of(tmp_path, model := Rows(), Notes(), max_steps=5)
    trainer.__class__ = Counting
    trainer.train()
    assert tuple(map(len, model.steps)) == PARTS[:5]
    assert (trainer._total_train_tokens, trainer.state.total_flos) == (5 * WHOLE * 3, 5 * WHOLE * 30)


def test_a_trainer_whose_micro_batches_belong_together_is_not_divided_and_says_why(run, tmp_path, said) -> None:
    class Generating(transformers.Trainer):
        calls = 0

        def _prepare_inputs(self, inputs: Any) -> Any:
            self.calls = (self.calls + 1) % self.args.gradient_accumulation_steps
            return inputs

    run(target_samples=ROWS)
    trainer = trainer_of(tmp_path, model := Rows(), Notes())
    trainer.__class__ = Generating
    trainer.train()
    assert list(map(len, model.steps)) == [8] * 10 + [3]
    assert len(said) == 1
    assert "Generating._prepare_inputs uses gradient_accumulation_steps" in said[0]


def without_run_epoch(patch: pytest.MonkeyPatch) -> None:
    loop = inspect.unwrap(transformers.Trainer._inner_training_loop)
    names = (name.replace("_run_epoch", "renamed") for name in loop.__code__.co_names)
    patch.setattr(loop, "__code__", loop.__code__.replace(co_names=tuple(names)))
    patch.setattr(transformers.Trainer, "renamed", transformers.Trainer._run_epoch, raising=False)
    patch.delattr(transformers.Trainer, "_run_epoch")


def with_second_count(patch: pytest.MonkeyPatch) -> None:
    @functools.wraps(plain := transformers.Trainer.get_batch_samples)
    def get_batch_samples(*given: Any) -> Any:
        samples, items = plain(*given)
        return [{**sample, "rows": len(samples)} for sample in samples], items

    patch.setattr(transformers.Trainer, "get_batch_samples", get_batch_samples)
    patch.setattr(transformers.Trainer, "_prepare_inputs", lambda _, inputs: {"labels": inputs["labels"]})


def with_early_unsloth(patch: pytest.MonkeyPatch) -> None:
    patch.setitem(sys.modules, "unsloth_zoo", SimpleNamespace(__version__="2025.11.3"))


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (with_second_count, "adds rows"),
        (with_early_unsloth, "Install unsloth_zoo 2026.12"),
    ],
)
def test_a_changed_library_makes_whole_steps_and_says_why(run, tmp_path, said, monkeypatch, change, reason) -> None:
    run(target_samples=ROWS)
    change(monkeypatch)
    trainer_of(tmp_path, model := Rows(), Notes()).train()
    assert [list(step.values()) for step in model.steps[:-1]] == [[1 / 8] * 8] * 10
    (line,) = said
    assert reason in line


def test_a_version_of_transformers_without_run_epoch_is_divided(run, tmp_path, monkeypatch) -> None:
    run(target_samples=2 * ROWS)
    without_run_epoch(monkeypatch)
    trainer_of(tmp_path, model := Rows(), Notes(), num_train_epochs=2).train()
    assert_two_epochs_in_parts(model.steps)


@pytest.mark.parametrize(("module", "second_step"), [("unsloth.models._utils", PARTS[1]), ("other.patches", WHOLE)])
def test_only_unsloth_may_replace_the_count_of_tokens(run, tmp_path, monkeypatch, module, second_step) -> None:
    run(target_samples=ROWS)
    for method in (transformers.Trainer.get_batch_samples, transformers.Trainer.training_step):
        monkeypatch.setattr(method, "__module__", module)
    trainer_of(tmp_path, model := Tokens(), Notes()).train()
    assert list(model.steps[1].values()) == pytest.approx([1 / second_step] * second_step)


class Module(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.rows = Rows()
        self.parts: list[int] = []
        self.indices: list[int] = []

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        return self.rows(batch)["loss"]

    def on_train_batch_start(self, batch: torch.Tensor, batch_idx: int) -> None:
        self.indices.append(batch_idx)

    def on_before_optimizer_step(self, optimizer: Any) -> None:
        if not ITERATIONS.step_is_dry:
            self.rows.note()
            callback = next(one for one in self.trainer.callbacks if isinstance(one, lightning.AdpsgdCallback))
            self.parts.append(callback.node._loop.division.part or WHOLE)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.1)


def assert_weights_of_parts(module: Module) -> None:
    """As on one machine, the rows of an epoch's short last step get no more weight than the others."""
    for step, part in zip(module.rows.steps, module.parts, strict=True):
        assert list(step.values()) == pytest.approx([1 / part] * len(step))
        assert len(step) == part or len(step) <= ROWS % WHOLE


@pytest.mark.parametrize("limit", [{"max_epochs": 2}, {"max_steps": 22}])
def test_the_steps_of_lightning_have_one_machines_gradient_counter_and_files(run, tmp_path, limit) -> None:
    run(target_samples=2 * ROWS)
    saver = ModelCheckpoint(tmp_path / "saved", "{step}", every_n_train_steps=10, save_top_k=-1)
    trainer = lightning_trainer(tmp_path, lightning.AdpsgdCallback(), saver, accumulate_grad_batches=WHOLE, **limit)
    trainer.fit(module := Module(), DataLoader(range(ROWS)))
    assert_two_epochs_in_parts(module.rows.steps)
    assert module.indices == 2 * list(range(ROWS))
    assert_weights_of_parts(module)
    assert sorted(path.name for path in (tmp_path / "saved").glob("*.ckpt")) == ["step=10.ckpt", "step=20.ckpt"]
    assert (trainer.global_step, type(trainer.accumulate_grad_batches)) == (22, int)


class Chained(Module):
    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        hidden = super().training_step(batch)
        cut = nn.Parameter(hidden.detach())
        cut.backward()
        return hidden * cut.grad


class AveragesSteps(Module):
    def __init__(self) -> None:
        super().__init__()
        nn.init.normal_(self.rows.weight)
        self.average = copy.deepcopy(self.rows).requires_grad_(False)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.rows.parameters(), lr=0.1)

    def on_before_zero_grad(self, optimizer: Any) -> None:
        self.average.weight.lerp_(self.rows.weight.detach(), 0.1)


class AveragesBatches(AveragesSteps):
    def on_train_batch_end(self, *_: Any) -> None:
        self.on_before_zero_grad(None)


class Normalizes(Module):
    tokens = 1

    def on_after_backward(self) -> None:
        self.normalize()

    def normalize(self) -> None:
        for gradient in [parameter.grad for parameter in self.parameters()]:
            gradient.div_(self.tokens)


class WritesGradient(Module):
    def __init__(self) -> None:
        super().__init__()
        self.fused = nn.Parameter(torch.zeros(()))

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        loss = super().training_step(batch)
        loss.register_hook(functools.partial(setattr, self.fused, "grad"))
        return loss


@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        (Chained, ""),
        (AveragesSteps, ""),
        (AveragesBatches, ""),
        (Normalizes, "`gradient.div_(self.tokens)`"),
        (WritesGradient, "writes a parameter's gradient itself"),
    ],
)
def test_a_module_has_exact_parts_or_returns_to_whole_steps(run, tmp_path, said, kind, reason) -> None:
    run(target_samples=ROWS)
    trainer = lightning_trainer(tmp_path, lightning.AdpsgdCallback(), accumulate_grad_batches=WHOLE)
    trainer.fit(module := kind(), DataLoader(range(ROWS)))
    assert [reason in line for line in said] == [True] * bool(reason), said
    assert min(module.parts[5:]) == (WHOLE if reason else 2)
    assert_weights_of_parts(module)


def test_a_scheduled_accumulation_is_not_divided_and_says_why(run, tmp_path, said) -> None:
    run(target_samples=ROWS)
    trainer = lightning_trainer(tmp_path, lightning.AdpsgdCallback(), GradientAccumulationScheduler({0: WHOLE}))
    trainer.fit(module := Module(), DataLoader(range(ROWS)))
    assert list(map(len, module.rows.steps)) == [8] * 10 + [3]
    assert len(said) == 1

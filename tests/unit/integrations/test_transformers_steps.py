"""A Trainer of Transformers makes all steps of one machine, and trains only those of its node."""

from __future__ import annotations

import contextlib
import itertools
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import IterableDataset
from transformers import BatchEncoding, Trainer, TrainerCallback, default_data_collator

from adpsgd_node.core.loop.way import Cause
from adpsgd_node.integrations.transformers import AdpsgdCallback
from adpsgd_node.model_buffer import Command
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.trainer import division
from support.framework_trainers import transformers_trainer

pytestmark = pytest.mark.extended

ROWS = [{"labels": row} for row in range(235)]
FOUR = DataParallelRank(0, 4)
INTERVALS = {"logging_steps": 5, "eval_strategy": "steps", "eval_steps": 7, "save_strategy": "steps", "save_steps": 14}


class Net(nn.Module):
    """Its loss is always 3."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))
        self.counts = {"computed": 0}
        self.trained: list[list[int]] = [[]]

    def forward(self, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        loss = (self.weight - self.weight.detach() + 3).sum()
        if self.training:
            self.counts["computed"] += 1
            loss.register_hook(lambda _: self.trained[0].extend(labels.tolist()))
        return {"loss": loss}


class Stream(IterableDataset[Any]):
    def __iter__(self) -> Any:
        return ({"labels": row} for row in itertools.count())


class Events(TrainerCallback):
    """Records what a callback of the script sees."""

    def __init__(self, stop_at: int | None = None) -> None:
        self.seen: list[tuple[Any, ...]] = []
        self._stop_at = stop_at

    def steps_of(self, event: str) -> list[int]:
        return [step for name, step, *_ in self.seen if name == event]

    def _note(self, event: str, state: Any, *values: float) -> None:
        self.seen.append((event, state.global_step, *(round(value, 6) for value in (state.epoch or 0, *values))))

    def on_epoch_begin(self, args, state, control, **_):
        self._note("epoch_begin", state)

    def on_step_begin(self, args, state, control, **_):
        if state.global_step == self._stop_at:
            raise InterruptedError
        self._note("step_begin", state)

    def on_step_end(self, args, state, control, optimizer, **_):
        self._note("step_end", state, optimizer.param_groups[0]["lr"], state.max_steps)

    def on_substep_end(self, args, state, control, **_):
        self._note("substep_end", state)

    def on_optimizer_step(self, args, state, control, **_):
        self._note("optimizer_step", state)

    def on_epoch_end(self, args, state, control, **_):
        self._note("epoch_end", state)

    def on_log(self, args, state, control, logs, **_):
        if "loss" in logs:
            self._note("log", state, round(logs["loss"], 3), logs["learning_rate"], logs["grad_norm"] > 0)

    def on_evaluate(self, args, state, control, **_):
        self._note("evaluate", state)

    def on_save(self, args, state, control, **_):
        self._note("save", state)


def trainer_of(folder: Any, *callbacks: Any, data: Any = ROWS, **arguments: Any) -> Any:
    given = {"num_train_epochs": 3, "warmup_steps": 4, "eval_dataset": ROWS[:2], "save_only_model": True}
    return transformers_trainer(folder, Net(), data, *callbacks, **given | arguments)


@pytest.mark.parametrize(
    ("arguments", "target", "part"),
    [
        (INTERVALS, 705, 0),
        (dict.fromkeys(("logging_strategy", "eval_strategy", "save_strategy"), "epoch"), 705, 0),
        (INTERVALS | {"max_steps": 30, "gradient_accumulation_steps": 5, "per_device_train_batch_size": 2}, 295, 0),
        (INTERVALS | {"gradient_accumulation_steps": 5, "per_device_train_batch_size": 2}, 705, 1),
        (INTERVALS | {"gradient_accumulation_steps": 5, "per_device_train_batch_size": 2}, 705, 3),
        (INTERVALS | {"max_steps": 40, "data": Stream()}, 400, 0),
    ],
    ids=["steps", "epochs", "accumulated", "small parts", "large parts", "stream"],
)
def test_callbacks_see_what_they_see_on_one_machine(run, tmp_path, monkeypatch, arguments, target, part) -> None:
    trainer_of(tmp_path / "alone", alone := Events(), **arguments).train()
    monkeypatch.setattr(division.Division, "is_on", part > 0)
    monkeypatch.setattr(division.Division, "wanted_mean", lambda one: part or one.whole)
    daemon = run(target_samples=target, place=FOUR)
    trainer = trainer_of(tmp_path / "node", events := Events(), AdpsgdCallback(), **arguments)
    trainer.train()
    assert events.seen == alone.seen
    assert target <= 4 * daemon.samples < target + 80
    # An epoch that other nodes have trained begins with a no-op step.
    assert daemon.samples <= len(trainer.model.trained[0]) <= daemon.samples + 30


@pytest.mark.parametrize(
    ("arguments", "target", "divides"),
    [
        (INTERVALS, 705, False),
        (INTERVALS | {"gradient_accumulation_steps": 5, "per_device_train_batch_size": 2}, 705, False),
        (INTERVALS | {"gradient_accumulation_steps": 5, "per_device_train_batch_size": 2}, 705, True),
        (INTERVALS | {"max_steps": 40, "data": Stream()}, 400, False),
    ],
    ids=["steps", "accumulated", "divided", "stream"],
)
def test_a_node_that_shares_only_backward_passes_computes_each_forward_pass(
    run, tmp_path, monkeypatch, arguments, target, divides
) -> None:
    (plain := trainer_of(tmp_path / "alone", alone := Events(), **arguments)).train()
    monkeypatch.setattr(division.Division, "is_on", divides)
    daemon = run(target_samples=target, place=FOUR, header_fields={"cause": Cause.OPTION})
    trainer = trainer_of(tmp_path / "node", events := Events(), AdpsgdCallback(), **arguments)
    trainer.train()
    assert (events.seen, trainer.model.counts) == (alone.seen, plain.model.counts)
    assert daemon.samples == pytest.approx(target / 4, abs=20)
    assert (len(daemon.rates) > 36) == divides


def test_such_a_node_catches_up_on_the_true_batches(run, tmp_path) -> None:
    daemon = run(target_samples=705, samples_before=300, header_fields={"cause": Cause.OPTION})
    trainer = trainer_of(tmp_path, AdpsgdCallback())
    assert (trainer.train().global_step, trainer.model.counts["computed"]) == (72, 72)
    assert daemon.samples == pytest.approx(405, abs=10)


def test_a_dry_step_runs_the_scripts_own_methods_but_not_the_model(run, tmp_path) -> None:
    class Counting(Trainer):
        calls = 0

        def compute_loss(self, model: Any, inputs: Any, *_: Any, **__: Any) -> Any:
            self.calls += 1
            return model(inputs.pop("labels"))["loss"]

    daemon = run(target_samples=705, place=FOUR)
    trainer = trainer_of(tmp_path, AdpsgdCallback())
    trainer.__class__, trainer.data_collator = Counting, lambda rows: BatchEncoding(default_data_collator(rows))
    steps: list[int] = []
    own = trainer.training_step = lambda *given: steps.append(1) or Trainer.training_step(trainer, *given)
    trainer.train()
    assert trainer.calls == len(steps) == 72
    assert trainer.model.counts["computed"] <= len(daemon.rates) + 6
    assert (type(trainer), trainer.training_step) == (Counting, own)


def test_a_trainer_that_generates_does_so_only_in_real_steps(run, tmp_path) -> None:
    class Generating(Trainer):
        def _prepare_inputs(self, inputs: Any) -> Any:
            self.generate(inputs)
            return inputs

    daemon = run(target_samples=705, place=FOUR)
    trainer = trainer_of(tmp_path, AdpsgdCallback())
    trainer.__class__, trainer.generate = Generating, (generated := []).append
    result = trainer.train()
    assert (result.global_step, result.training_loss) == (72, pytest.approx(3))
    assert len(generated) <= len(daemon.rates) + 2


def test_a_late_trainer_shows_its_callbacks_each_step_but_evaluates_only_its_own(run, tmp_path) -> None:
    trainer_of(tmp_path / "alone", alone := Events(), **INTERVALS).train()
    daemon = run(target_samples=705, samples_before=520)
    trainer = trainer_of(tmp_path / "node", events := Events(), AdpsgdCallback(), **INTERVALS)
    trainer.train()
    for event in ("epoch_begin", "step_begin", "step_end", "epoch_end"):
        assert events.steps_of(event) == alone.steps_of(event)
    first = alone.seen.index(next(one for one in alone.seen if one[:2] == ("step_begin", 53)))
    assert events.seen[first - len(alone.seen) :] == alone.seen[first:]
    assert events.steps_of("evaluate")[0] == events.steps_of("save")[0] == 56
    assert trainer.model.counts["computed"] == len(daemon.rates) == 19


@pytest.mark.parametrize("kept", [300, 100], ids=["a stop", "a kill"])
def test_a_restart_repeats_no_evaluation_and_no_checkpoint(run, tmp_path, kept) -> None:
    arguments = INTERVALS | {"eval_on_start": True, "data": ROWS[:200]}
    trainer_of(tmp_path / "alone", alone := Events(), **arguments).train()
    starts = Events(stop_at=31), Events()
    for events, before in zip(starts, (0, kept), strict=True):
        run(target_samples=600, samples_before=before, script_folder=str(tmp_path / "kept"))
        with contextlib.suppress(InterruptedError):
            trainer_of(tmp_path / "node", ours := AdpsgdCallback(), events, **arguments).train()
        ours.node.detach()
    assert starts[1].steps_of("step_begin") == list(range(kept // 10, 60))
    for event in ("evaluate", "save", "log"):
        assert starts[0].steps_of(event) + starts[1].steps_of(event) == alone.steps_of(event)


@pytest.mark.parametrize(("strategy", "step"), [("steps", 28), ("epoch", 20)])
def test_the_evaluation_and_the_checkpoint_that_a_stop_has_prevented_follow_the_restart(run, tmp_path, strategy, step):
    arguments = INTERVALS | {
        "logging_steps": 4,
        "data": ROWS[:200],
        "eval_strategy": strategy,
        "save_strategy": strategy,
    }
    trainer_of(tmp_path / "alone", alone := Events(), **arguments).train()
    daemon = run(target_samples=600, script_folder=str(tmp_path / "kept"))

    class Stop(TrainerCallback):
        def on_prediction_step(self, args, state, control, **_):
            if state.global_step == step:
                header = daemon.model_buffer.header
                header.leaving, header.command = 1, Command.STOP

    with pytest.raises(SystemExit):
        trainer_of(tmp_path / "node", events := Events(), Stop(), ours := AdpsgdCallback(), **arguments).train()
    ours.node.detach()
    run(target_samples=600, samples_before=10 * step, script_folder=str(tmp_path / "kept"))
    trainer_of(tmp_path / "node", events, AdpsgdCallback(), **arguments).train()
    for event in ("evaluate", "save", "log"):
        assert events.steps_of(event) == alone.steps_of(event)
    assert (tmp_path / f"node/checkpoint-{step}/model.safetensors").exists()


def test_a_scheduler_of_another_class_is_called_for_each_step_of_the_run(run, tmp_path) -> None:
    class Calls:
        calls = 0

        def step(self) -> None:
            self.calls += 1

        def get_last_lr(self) -> list[float]:
            return [0.1]

    run(target_samples=705, samples_before=300, place=FOUR)
    trainer = trainer_of(tmp_path, AdpsgdCallback())
    trainer.lr_scheduler = scheduler = Calls()
    trainer.train()
    assert scheduler.calls == 72

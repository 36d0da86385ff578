"""A restarted Trainer goes on with its count of steps, its history and the numbers of its checkpoints."""

from __future__ import annotations

import contextlib
import shutil

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback

from adpsgd_node.integrations import lightning, transformers
from adpsgd_node.model_buffer.header import DataParallelRank
from support.framework_trainers import lightning_trainer, transformers_trainer

pytestmark = pytest.mark.extended

ROWS = [{"labels": torch.ones(1)}] * 100
TWO = DataParallelRank(0, 2)


class Net(nn.Linear):
    """Its loss is always 2, so its first evaluation stays the best."""

    def forward(self, labels):
        return {"loss": 2 + 0 * super().forward(labels).sum()}


class Tracker(TrainerCallback):
    """Records the steps of all starts, and interrupts the training."""

    def __init__(self):
        self.logged, self.saved, self.stop_at = [], [], None

    def on_step_begin(self, args, state, control, **_):
        if state.global_step == self.stop_at:
            raise InterruptedError

    def on_log(self, args, state, control, logs, **_):
        if "loss" in logs:
            self.logged.append(state.global_step)

    def on_save(self, args, state, control, **_):
        self.saved.append(state.global_step)


@pytest.fixture
def tracker():
    return Tracker()


@pytest.fixture
def train(run, tmp_path, tracker):
    """Start a Trainer of Transformers, with four epochs of ten steps."""

    def start(*callbacks, stop_at=None, resume=None, daemon=(), **arguments):
        run(target_samples=400, script_folder=str(tmp_path / "kept"), **dict(daemon))
        tracker.stop_at = stop_at
        ours = transformers.AdpsgdCallback()
        given = {"num_train_epochs": 4, "save_strategy": "steps", "save_steps": 4, "logging_steps": 4} | arguments
        trainer = transformers_trainer(tmp_path / "out", Net(1, 1), ROWS, tracker, *callbacks, ours, **given)
        with contextlib.suppress(InterruptedError):
            trainer.train(resume)
        ours.node.detach()
        return trainer.state

    return start


@pytest.mark.parametrize(
    ("stop_at", "kept", "edits", "limit"),
    [(27, 27, 0, -1), (27, 27, 1, 40), (39, 39, 0, 40), (27, 13, 0, 40), (27, 0, 0, -1), (20, 20, 0, -1)],
)
def test_transformers_logs_and_saves_each_step_once(train, tracker, stop_at, kept, edits, limit):
    train(stop_at=stop_at, max_steps=limit)
    state = train(daemon={"samples_before": 10 * kept, "edits": edits}, max_steps=limit)
    steps = list(range(4, 41, 4))
    assert (tracker.saved, tracker.logged) == (steps, steps)
    assert [(entry["step"], entry["loss"]) for entry in state.log_history[:-1]] == [(step, 2) for step in steps]


@pytest.mark.parametrize(("stop_at", "kept"), [(20, 20), (27, 27), (28, 13)])
def test_the_mean_loss_is_that_of_all_starts(train, monkeypatch, stop_at, kept):
    train(stop_at=stop_at)
    first_forward = Net.forward
    monkeypatch.setattr(Net, "forward", lambda net, labels: {"loss": first_forward(net, labels)["loss"] - 1})
    state = train(daemon={"samples_before": 10 * kept})
    mean = (2 * stop_at + 40 - stop_at) / 40
    assert state.log_history[-1]["train_loss"] == pytest.approx(mean, abs=0.08)  # a kill loses the unlogged steps


def test_the_count_of_tokens_that_trl_logs_goes_on(train, monkeypatch):
    totals, compute_loss = [], Trainer.compute_loss

    def counting(trainer, *given, **named):
        trainer._total_train_tokens = getattr(trainer, "_total_train_tokens", 0) + 1
        totals.append(trainer._total_train_tokens)
        return compute_loss(trainer, *given, **named)

    monkeypatch.setattr(Trainer, "compute_loss", counting)
    train(stop_at=20)
    train(daemon={"samples_before": 200})
    assert totals == list(range(1, 41))


def test_the_mean_loss_is_right_where_the_trainer_divides_it_by_all_steps(train, monkeypatch):
    def first_step(trainer):
        """Behave as Transformers 4, which has no such attribute, and averages from step 0."""
        if trainer.state.global_step < 40:
            raise AttributeError
        return 0

    monkeypatch.setattr(
        "transformers.Trainer._initial_global_step", property(first_step, lambda *_: None), raising=False
    )
    train(stop_at=27)
    state = train(daemon={"samples_before": 270})
    assert state.log_history[-1]["train_loss"] == pytest.approx(2, abs=0.11)  # two no-op steps add their loss


def test_a_second_kill_among_the_repeated_steps_loses_nothing(train, tracker):
    train(stop_at=27)
    train(stop_at=18, daemon={"samples_before": 50})
    state = train(daemon={"samples_before": 150})
    assert tracker.saved == [entry["step"] for entry in state.log_history[:-1]] == list(range(4, 41, 4))


@pytest.mark.parametrize(
    ("daemon", "arguments"),
    [
        ({"samples_before": 0, "place": TWO}, {}),
        ({"samples_before": 400}, {}),
        ({"samples_before": 280, "edits": 1}, {"per_device_train_batch_size": 20}),
    ],
)
def test_the_final_model_has_the_highest_number_even_after_fewer_steps(train, tracker, daemon, arguments):
    train(stop_at=28)
    state = train(daemon=daemon, **arguments)
    assert tracker.saved == sorted(set(tracker.saved))
    assert tracker.saved[-1] == state.global_step > 28
    assert state.epoch == pytest.approx(4)


def test_a_finished_trainer_saves_nothing_again(train, tracker):
    train()
    assert train(daemon={"samples_before": 400}).global_step == 40
    assert tracker.saved == list(range(4, 41, 4))


def test_a_script_that_always_loads_the_same_checkpoint_continues_too(train, tracker, tmp_path):
    train(stop_at=27)
    train(daemon={"samples_before": 270}, resume=str(tmp_path / "out/checkpoint-12"))
    assert tracker.saved == list(range(4, 41, 4))


@pytest.mark.parametrize(("kept", "is_deleted", "best", "waited"), [(27, 0, 4, 9), (9, 0, 4, 9), (27, 1, 28, 3)])
def test_the_best_score_and_the_patience_come_back_only_with_their_checkpoint(
    train, tmp_path, kept, is_deleted, best, waited
):
    given = {"eval_dataset": ROWS[:1], "eval_strategy": "steps", "metric_for_best_model": "loss", "save_total_limit": 2}
    train(EarlyStoppingCallback(20), stop_at=27, **given)
    if is_deleted:
        shutil.rmtree(tmp_path / "out/checkpoint-4")
    state = train(stopper := EarlyStoppingCallback(20), daemon={"samples_before": 10 * kept}, **given)
    assert state.best_model_checkpoint == str(tmp_path / f"out/checkpoint-{best}")
    assert {path.name for path in (tmp_path / "out").iterdir()} == {f"checkpoint-{best}", "checkpoint-40"}
    assert stopper.early_stopping_patience_counter == waited


class Module(LightningModule):
    def __init__(self, optimizers, stop_at):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(1, 1) for _ in range(optimizers))
        self.automatic_optimization = optimizers == 1
        self.stop_at = stop_at

    def training_step(self, batch):
        if self.global_step == self.stop_at:
            raise InterruptedError
        loss = sum(layer(batch["labels"]).mean() for layer in self.layers)
        if not self.automatic_optimization:
            self.manual_backward(loss)
            for optimizer in self.optimizers():
                optimizer.step()
        return loss

    def configure_optimizers(self):
        return [torch.optim.SGD(layer.parameters(), lr=0.01) for layer in self.layers]


@pytest.mark.parametrize(
    ("kept", "optimizers", "accumulated", "limit"),
    [(27, 1, 1, -1), (13, 1, 1, 40), (27, 1, 2, 40), (27, 2, 1, 80), (13, 2, 1, -1)],
)
def test_lightning_ends_with_the_files_of_one_start(run, tmp_path, kept, optimizers, accumulated, limit):
    for stop_at, before in ((27 * optimizers, 0), (None, 10 * kept)):
        run(target_samples=400, script_folder=str(tmp_path / "kept"), samples_before=before)
        saver = ModelCheckpoint(tmp_path / "out", "{step}", save_last=True, save_top_k=-1, every_n_train_steps=8)
        options = {"max_epochs": 4, "max_steps": limit, "accumulate_grad_batches": accumulated}
        trainer = lightning_trainer(tmp_path, lightning.AdpsgdCallback(), saver, **options)
        with contextlib.suppress(InterruptedError):
            trainer.fit(Module(optimizers, stop_at), DataLoader(ROWS, 10 // accumulated))
    last = 40 * optimizers
    steps = {path.stem: torch.load(path)["global_step"] for path in (tmp_path / "out").iterdir()}
    assert steps == {f"step={step}": step for step in range(8, last + 1, 8)} | {"last": last}
    assert trainer.fit_loop.epoch_loop._batches_that_stepped == 40

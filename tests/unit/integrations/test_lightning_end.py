"""Early stopping and the best checkpoint of a Lightning Trainer are those of the run."""

from __future__ import annotations

import itertools
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from adpsgd_node.checkpoint.models.best_file import BEST_FILE, read_best
from adpsgd_node.errors import ConfigError
from adpsgd_node.integrations.lightning import AdpsgdCallback
from adpsgd_node.wire.trainer import EndRun
from support.framework_trainers import lightning_trainer

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore:.*does not have many workers")]


class Net(LightningModule):
    """Its loss in validations is what the test says."""

    def __init__(self, losses: list[float]) -> None:
        super().__init__()
        self.layer = nn.Linear(1, 1)
        self.losses = itertools.chain(losses, itertools.repeat(9.0))
        self.validated: list[torch.Tensor] = []

    def training_step(self, batch: Any) -> torch.Tensor:
        return self.layer(batch[0]).square().mean()

    def validation_step(self, batch: Any) -> None:
        self.validated.append(self.layer.weight.detach().clone())
        self.log("val_loss", next(self.losses))

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.01)


def fit(folder: Path, model: LightningModule, *callbacks: Any, **options: Any) -> Trainer:
    """Train epochs of 20 samples in 2 steps."""
    trainer = lightning_trainer(folder, *callbacks, **options)
    train, validation = (DataLoader(TensorDataset(torch.ones(rows, 1)), 10) for rows in (20, 4))
    trainer.fit(model, train, validation)
    return trainer


@pytest.mark.parametrize("ours_first", [True, False])
@pytest.mark.parametrize("at_epochs", [True, False])
def test_early_stopping_votes_and_goes_on_and_an_improvement_withdraws(run, tmp_path, ours_first, at_epochs) -> None:
    daemon = run(target_samples=160)
    stopping = EarlyStopping("val_loss", patience=1, check_on_train_epoch_end=at_epochs)
    callbacks = [AdpsgdCallback(), stopping][:: 1 if ours_first else -1]
    assert fit(tmp_path, Net([3.0, 4.0, 4.0, 2.0, 1.0]), *callbacks).global_step == 16
    assert daemon.frame(EndRun) == EndRun(vote=True)
    asked = [not frame.withdrawn for frame in daemon.frames if isinstance(frame, EndRun)]
    assert asked[:4] == [True, True, False, True]
    assert type(stopping) is EarlyStopping


def test_a_limit_of_time_holds_for_this_node(run, tmp_path) -> None:
    daemon = run(target_samples=10_000_000)
    trainer = fit(tmp_path, Net([]), AdpsgdCallback(), max_time=timedelta(seconds=0.5))
    assert trainer.global_step < 1_000_000
    assert not any(isinstance(frame, EndRun) for frame in daemon.frames)


@pytest.mark.parametrize(("mode", "best"), [("min", 1), ("max", 2)])
def test_the_best_checkpoint_is_the_runs_best_model(run, tmp_path, mode: str, best: int) -> None:
    run(target_samples=100, output=str(tmp_path), best=str(tmp_path / BEST_FILE))
    losses = [3.0, 2.0, 9.5, 4.0]
    model, saver = Net(losses), ModelCheckpoint(tmp_path / "checkpoints", monitor="val_loss", mode=mode)
    fit(tmp_path, model, AdpsgdCallback(load_best_model_at_end=True), saver)
    kept = read_best(tmp_path / BEST_FILE, "test-run")
    assert kept is not None
    assert abs(kept.score) == losses[best]
    assert torch.equal(model.layer.weight, model.validated[best])
    stored = torch.load(saver.best_model_path, weights_only=True)["state_dict"]
    assert torch.equal(stored["layer.weight"], model.validated[best])
    assert saver.best_model_score == losses[best]


def test_a_checkpoint_that_monitors_leaves_the_models_of_the_run_alone(run, tmp_path) -> None:
    run(target_samples=100, output=str(tmp_path))
    saver = ModelCheckpoint(tmp_path / "checkpoints", monitor="val_loss")
    fit(tmp_path, Net([3.0, 2.0]), AdpsgdCallback(), saver)
    assert not (tmp_path / BEST_FILE).exists()
    assert saver.best_model_score == 2.0


def test_the_best_model_without_a_value_to_watch_is_an_error(run, tmp_path) -> None:
    run(target_samples=100)
    with pytest.raises(ConfigError, match=r"needs a ModelCheckpoint\(monitor=\.\.\.\)"):
        fit(tmp_path, Net([]), AdpsgdCallback(load_best_model_at_end=True))

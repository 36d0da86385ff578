"""A framework's loop ends at once when its node leaves: no further evaluation, and nothing behind it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import lightning.pytorch as lightning
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from adpsgd_node.integrations.lightning import AdpsgdCallback as LightningCallback
from adpsgd_node.integrations.transformers import AdpsgdCallback as TrainerCallback
from adpsgd_node.model_buffer import Command
from support.framework_run import RunDaemon
from support.framework_trainers import lightning_trainer, transformers_trainer


class Model(nn.Module):
    """Notes what is asked of it; its node is told to leave after some batches."""

    def __init__(self, daemon: RunDaemon, *, evaluated: int, trained: int) -> None:
        super().__init__()
        self.layer = nn.Linear(1, 1)
        self.did = {True: 0, False: 0}
        self._daemon = daemon
        self._leaves = {True: trained, False: evaluated}

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        self.did[self.training] += 1
        if self.did[self.training] == self._leaves[self.training]:
            header = self._daemon.model_buffer.header
            header.leaving, header.command = 1, Command.STOP
        return {"loss": self.layer(x).square().mean()}


class Module(lightning.LightningModule):
    def __init__(self, model: Model) -> None:
        super().__init__()
        self.model = model

    def training_step(self, batch: Any) -> torch.Tensor:
        return self.model(batch[0])["loss"]

    def validation_step(self, batch: Any) -> None:
        self.model(batch[0])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


def train_with_transformers(model: Model, folder: Path) -> None:
    rows = [{"x": torch.ones(1)} for _ in range(100)]
    evaluation = {"eval_dataset": rows, "eval_strategy": "steps", "eval_steps": 5}
    transformers_trainer(folder, model, rows, TrainerCallback(), **evaluation).train()


def train_with_lightning(model: Model, folder: Path) -> None:
    loader = DataLoader(TensorDataset(torch.ones(40, 1)), 2)
    lightning_trainer(folder, LightningCallback(), val_check_interval=5).fit(Module(model), loader, loader)


@pytest.mark.parametrize("train", [train_with_transformers, train_with_lightning])
@pytest.mark.parametrize(("trained", "evaluated"), [(3, 0), (0, 3)], ids=["in training", "in an evaluation"])
@pytest.mark.filterwarnings("ignore")
def test_it_ends_where_it_is(run, tmp_path, train, trained, evaluated) -> None:
    model = Model(run(target_samples=10_000, output=str(tmp_path / "output")), trained=trained, evaluated=evaluated)
    with pytest.raises(SystemExit) as ended:
        train(model, tmp_path)
    assert ended.value.code == 0
    assert model.did == {True: trained or 5, False: evaluated}
    assert not (tmp_path / "output").exists()

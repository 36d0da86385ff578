"""What the frameworks log reaches the node."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from lightning.pytorch import LightningModule
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from adpsgd_node.integrations.common import NewNumbers, OwnBestWarning, numbers
from adpsgd_node.integrations.lightning import AdpsgdCallback as LightningCallback
from adpsgd_node.integrations.transformers import AdpsgdCallback as TransformersCallback
from support.framework_trainers import lightning_trainer, transformers_trainer


def test_only_single_numbers_are_taken() -> None:
    logs = {"a": 1, "b": torch.tensor([2.0]), "text": "high", "table": [1], "many": torch.zeros(2), "none": None}
    assert numbers(logs) == {"a": 1, "b": torch.tensor([2.0])}
    assert numbers(None) == {}


@pytest.mark.parametrize(
    ("evaluations", "warns"),
    [
        ([(1, "own"), (2, "agreed"), (0, "agreed")], False),
        ([(2, "agreed"), (1, "own")], False),
        ([(1, "agreed"), (2, "own")], True),
        ([(2, "own"), (1, "agreed"), (3, "agreed")], True),
        ([(None, "own"), (2, "agreed")], True),
    ],
)
def test_a_missed_agreement_is_a_warning_only_if_its_checkpoint_stays_the_best(recwarn, evaluations, warns) -> None:
    loop = Mock(epoch_samples=100, rank=Mock(index=0), steps=Mock(detached=False))
    loop.run().progress, loop.progress().nodes = 0, 2
    own_best = OwnBestWarning(loop, "the Trainer", "")
    for score, model in evaluations:
        loop.agreement.model = Mock() if model == "agreed" else None
        own_best.chose(score)
    own_best.close()
    assert sum("chooses the best checkpoint" in str(one.message) for one in recwarn) == warns


def test_what_has_not_changed_is_given_once() -> None:
    new, old = NewNumbers(), torch.tensor(1.0)
    assert new.of({"val_loss": old, "name": "x"}) == {"val_loss": old}
    assert new.of({"val_loss": old, "lr": 0.1}) == {"lr": 0.1}
    assert list(new.of({"val_loss": torch.tensor(1.0)})) == ["val_loss"]


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(1, 1)

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": self.layer(x).square().mean()}


def test_transformers_logs_are_passed_on(run, tmp_path) -> None:
    daemon = run(target_samples=100)
    rows = [{"x": torch.tensor([float(row)])} for row in range(20)]
    arguments = {"learning_rate": 0.001, "eval_strategy": "steps", "eval_steps": 2, "logging_steps": 2}
    arguments["label_names"] = ["x"]  # without labels it reports no loss of an evaluation
    trainer = transformers_trainer(tmp_path, Net(), rows, TransformersCallback(), eval_dataset=rows, **arguments)
    trainer.train()
    logged = {entry.name: entry.value for entry in daemon.model_buffer.header.logged.entries()}
    assert {"loss", "learning_rate", "grad_norm", "eval_loss"} <= set(logged)
    last = [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry][-1]
    assert logged["eval_loss"] == pytest.approx(last)


class Module(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(1, 1)
        self.validations = 0
        self.look: Callable[[], object] = lambda: None

    def on_train_batch_end(self, *_: Any) -> None:
        self.look()

    def training_step(self, batch: Any) -> torch.Tensor:
        loss = self.layer(batch[0]).square().mean()
        self.log("scale", 2.0)
        self.log("loss", 7.0)  # what the node calls its loss is what the step returns
        return loss

    def validation_step(self, batch: Any) -> None:
        self.validations += 1
        self.log("val_loss", float(self.validations))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.001)


@pytest.mark.filterwarnings("ignore:.*does not have many workers")
def test_what_a_lightning_module_logs_is_passed_on_at_its_own_step(run, tmp_path) -> None:
    daemon, module = run(target_samples=100), Module()
    validated_at = set()

    def look() -> None:
        entries = daemon.model_buffer.header.logged.entries()
        validated_at.update(entry.step for entry in entries if entry.name == "val_loss")

    module.look = look
    data = DataLoader(TensorDataset(torch.ones(40, 1)), 10)
    lightning_trainer(tmp_path, LightningCallback(), log_every_n_steps=1, limit_val_batches=1).fit(module, data, data)
    logged = {entry.name: entry for entry in daemon.model_buffer.header.logged.entries()}
    assert logged["scale"].value == 2
    assert logged["loss"].value != 7
    assert logged["val_loss"].value == module.validations
    assert validated_at == {4, 8}  # not once more with each step of training

"""With `val_check_interval`, a node validates as often as one machine."""

from __future__ import annotations

import pytest
import torch
from lightning.pytorch import LightningModule
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from adpsgd_node.integrations.lightning import AdpsgdCallback
from adpsgd_node.model_buffer.header import DataParallelRank
from support.framework_trainers import lightning_trainer

pytestmark = pytest.mark.extended

ROWS = torch.ones(120, 1)
INTERVALS = [
    {"val_check_interval": 9},
    {"val_check_interval": 4},
    {"val_check_interval": 12, "check_val_every_n_epoch": 2},
    {"val_check_interval": 0.25},
    {"val_check_interval": 5, "accumulate_grad_batches": 2},
    {"val_check_interval": 17, "check_val_every_n_epoch": None},
    {"val_check_interval": 7, "check_val_every_n_epoch": None, "accumulate_grad_batches": 3},
]


class Net(LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(1, 1)
        self.validated = []

    def training_step(self, batch, index):
        self.index = index
        return self.layer(batch).square().mean()

    def validation_step(self, batch):
        self.validated.append((self.current_epoch, self.index))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(torch.ones(1000, 1))


def validations(folder, *callbacks, data=ROWS, **options):
    """Train four epochs of twelve batches; return the epoch and the batch of each validation."""
    trainer = lightning_trainer(folder, *callbacks, max_epochs=4, **options)
    trainer.fit(model := Net(), DataLoader(data, 10), DataLoader(ROWS[:1]))
    return model.validated


@pytest.mark.parametrize("options", INTERVALS, ids=str)
@pytest.mark.parametrize("nodes", [1, 2])
def test_each_epoch_has_the_validations_of_one_machine(run, tmp_path, options, nodes):
    plain = validations(tmp_path, **options)
    if plain[-1] != (3, 11):
        plain.append((3, 11))  # Lightning validates when it is told to stop
    run(target_samples=480, place=DataParallelRank(0, nodes))
    ours = validations(tmp_path, AdpsgdCallback(), **options)
    if nodes == 1:
        assert ours == plain
    else:
        assert [epoch for epoch, _ in ours] in ([epoch for epoch, _ in some] for some in (plain, plain[:-1]))


def test_the_interval_counts_the_batches_that_others_take_from_a_stream(run, tmp_path):
    run(target_samples=480, place=DataParallelRank(0, 2))
    ours = validations(tmp_path, AdpsgdCallback(), data=Stream(), val_check_interval=12, max_steps=48)
    assert len(ours) == 4


@pytest.mark.parametrize(("trained", "first"), [(28, (2, 4)), (34, (2, 1))])
def test_a_late_start_validates_at_the_runs_batch_or_else_at_the_epochs_end(run, tmp_path, trained, first):
    run(target_samples=480, samples_before=10 * trained)
    assert validations(tmp_path, AdpsgdCallback(), val_check_interval=9)[:2] == [first, (3, 8)]

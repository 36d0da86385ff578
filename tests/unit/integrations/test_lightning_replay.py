"""After a restart or a late join, Lightning neither evaluates nor saves the epochs that the run has trained."""

from __future__ import annotations

import pickle
import warnings

import pytest
import torch
from lightning.pytorch import LightningModule, callbacks
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from adpsgd_node.checkpoint.models.best_file import BEST_FILE
from adpsgd_node.integrations.lightning import AdpsgdCallback
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.wire.trainer import EndRun
from support.framework_trainers import lightning_trainer

pytestmark = pytest.mark.extended


class Net(LightningModule):
    """Its validation loss never improves."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(1, 1)
        self.validated = {}

    def training_step(self, batch):
        return self.layer(batch[0]).square().mean()

    def validation_step(self, batch):
        self.validated[self.current_epoch] = self.layer.weight.detach().clone()
        self.log("val_loss", 1.0)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


class WithPlateau(Net):
    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=2)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": plateau, "monitor": "val_loss"}}


def fit(folder, model, *given, **options):
    """Train epochs of 100 samples in 10 steps; return the Trainer and our warnings."""
    trainer = lightning_trainer(folder, *given, **{"max_epochs": 8, "enable_checkpointing": True, **options})
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer.fit(model, DataLoader(TensorDataset(torch.ones(100, 1)), 10), DataLoader(TensorDataset(torch.ones(1))))
    return trainer, [str(one.message) for one in caught if one.category is RuntimeWarning]


@pytest.mark.parametrize("accumulated", [1, 2])
def test_replayed_epochs_change_no_rate_cast_no_vote_and_write_no_file(run, tmp_path, accumulated):
    daemon, model = run(target_samples=800, samples_before=600), WithPlateau()
    saver = callbacks.ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)
    stopping = callbacks.EarlyStopping("val_loss", patience=3)
    trainer, _ = fit(tmp_path, model, stopping, AdpsgdCallback(), saver, accumulate_grad_batches=accumulated)
    assert list(model.validated) == [6, 7]
    assert sorted(path.name for path in tmp_path.glob("*.ckpt")) == ["epoch=6.ckpt", "epoch=7.ckpt"]
    assert daemon.rates == [0.1] * (20 // accumulated)
    assert stopping.wait_count == 1
    assert not any(isinstance(frame, EndRun) for frame in daemon.frames)
    assert (trainer.checkpoint_callback, trainer.limit_val_batches) == (saver, 1.0)


def test_a_hook_of_the_script_runs_in_each_epoch_and_finds_the_validations_metrics(run, tmp_path):
    read = []

    class Reading(Net):
        def on_train_epoch_end(self):
            read.append(float(self.trainer.callback_metrics["val_loss"]))

    run(target_samples=800, samples_before=600)
    fit(tmp_path, model := Reading(), AdpsgdCallback())
    assert read == [1.0] * 8
    assert list(model.validated) == [0, 6, 7]


def test_early_stopping_does_not_vote_before_min_epochs(run, tmp_path):
    daemon = run(target_samples=400)
    fit(tmp_path, Net(), AdpsgdCallback(), callbacks.EarlyStopping("val_loss", patience=1), min_epochs=6)
    assert not any(isinstance(frame, EndRun) for frame in daemon.frames)


def test_min_steps_does_not_keep_a_node_going_after_the_runs_end(run, tmp_path):
    run(target_samples=200, place=DataParallelRank(0, 2))
    trainer, _ = fit(tmp_path, Net(), AdpsgdCallback(), min_steps=40)
    assert (trainer.global_step, trainer.min_steps) == (20, 40)


@pytest.mark.parametrize(
    ("monitor", "loads_best", "options", "warns"),
    [
        ("val_loss", False, {"place": DataParallelRank(0, 2)}, True),
        ("val_loss", False, {"samples_before": 100}, True),
        ("val_loss", False, {}, False),
        ("val_loss", True, {"place": DataParallelRank(0, 2)}, False),
        ("step", False, {"place": DataParallelRank(0, 2)}, False),
        (None, False, {"place": DataParallelRank(0, 2)}, False),
    ],
)
def test_a_best_checkpoint_that_is_not_the_runs_is_named_once(run, tmp_path, monitor, loads_best, options, warns):
    run(target_samples=300, **options)
    saver = callbacks.ModelCheckpoint(tmp_path, monitor=monitor)
    _, said = fit(tmp_path, Net(), AdpsgdCallback(load_best_model_at_end=loads_best), saver)
    assert sum("AdpsgdCallback(load_best_model_at_end=True)" in text for text in said) == warns


def test_the_best_model_is_the_average_that_was_validated(run, tmp_path):
    averaging = pytest.importorskip("lightning.pytorch.callbacks.weight_averaging")  # later than the oldest release
    run(target_samples=300, output=str(tmp_path), best=str(tmp_path / BEST_FILE))
    saver, average = callbacks.ModelCheckpoint(tmp_path, monitor="val_loss"), averaging.EMAWeightAveraging(decay=0.9)
    fit(tmp_path, model := Net(), AdpsgdCallback(load_best_model_at_end=True), saver, average)
    assert torch.equal(model.layer.weight, model.validated[0])


def test_a_trainer_can_be_pickled_while_it_trains(run, tmp_path):
    copies = []

    def pickle_trainer(module, *_):
        copies.append(pickle.loads(pickle.dumps(module.trainer)))

    run(target_samples=20)
    ours = AdpsgdCallback(scale_lr=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(WithPlateau, "on_train_batch_end", pickle_trainer)
        fit(tmp_path, WithPlateau(), ours, callbacks.EarlyStopping("val_loss"))
    (copy,) = (one for one in copies[0].callbacks if isinstance(one, AdpsgdCallback))
    assert copy.node is None
    assert ours.node is not None


@pytest.mark.parametrize(("folder", "edits"), [("first", 0), ("second", 0), ("first", 1)])
def test_a_restarted_trainer_keeps_its_best_checkpoint_and_its_patience(run, tmp_path, folder, edits):
    class Overfitting(Net):
        def validation_step(self, batch):
            self.log("val_loss", abs(self.current_epoch - 1.0))

        def on_train_batch_end(self, *_):
            if self.current_epoch == stops_in:
                raise InterruptedError

    def start(folder, **options):
        run(target_samples=600, script_folder=str(tmp_path / "kept"), **options)
        saver = callbacks.ModelCheckpoint(tmp_path / folder, "best", "val_loss", enable_version_counter=False)
        return fit(tmp_path, Overfitting(), AdpsgdCallback(), saver, callbacks.EarlyStopping("val_loss", patience=9))

    stops_in = 4
    with pytest.raises(InterruptedError):
        start("first")
    stops_in = None
    trainer, said = start(folder, samples_before=400, edits=edits)
    epochs = {path.name: torch.load(path)["epoch"] for path in (tmp_path / folder).iterdir()}
    assert trainer.checkpoint_callback.best_model_path == str(tmp_path / folder / "best.ckpt")
    if edits:
        assert epochs == {"best.ckpt": 4, "best.before-restart.ckpt": 1}
        assert "was edited" in said[0]
    else:
        assert (epochs, trainer.early_stopping_callback.wait_count, said) == ({"best.ckpt": 1}, 4, [])

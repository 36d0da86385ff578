"""Lightning learns from its node's part of the data, at the run's rates, from the first batch on."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import Callback, LightningModule, seed_everything
from lightning.pytorch.callbacks import BaseFinetuning, ModelCheckpoint, StochasticWeightAveraging
from safetensors.torch import load_file
from torch import nn
from torch.optim import lr_scheduler, swa_utils
from torch.utils.data import DataLoader, IterableDataset, TensorDataset
from webdataset import WebLoader

import adpsgd_node
from adpsgd_node.core.reference import StepSize
from adpsgd_node.integrations.lightning import AdpsgdCallback
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from support.folder_lock import held_by_another_node
from support.framework_trainers import lightning_trainer

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore:.*does not have many workers")]


class Net(LightningModule):
    def __init__(self, schedule: Callable[[Any, Any], Any] | None = None, interval: str = "step") -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(1, 4), nn.Linear(4, 1))
        self.seen: list[int] = []
        """The rows of the iterations that were not dry."""
        self.rates: list[float] = []
        """The learning rate of each iteration, dry ones included."""
        self.schedule, self.interval = schedule, interval

    def training_step(self, batch: Any) -> torch.Tensor:
        x = batch[0] if isinstance(batch, list | tuple) else batch
        self.rates.append(self.trainer.optimizers[0].param_groups[0]["lr"])
        if not ITERATIONS.is_dry:
            self.seen.extend(x.reshape(len(x), -1)[:, 0].int().tolist())
        return self.layers(x.reshape(-1, 1) / 1000).square().mean()

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
        if self.schedule is None:
            return optimizer
        made = self.schedule(optimizer, self.trainer)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": made, "interval": self.interval}}


class Stream(IterableDataset[torch.Tensor]):
    def __iter__(self) -> Iterator[torch.Tensor]:
        return iter(torch.arange(4000.0)[:, None])


class SizedStream(Stream):
    def __len__(self) -> int:
        return 4000


def loader(count: int = 100, batch: int = 10, **options: Any) -> DataLoader[Any]:
    return DataLoader(TensorDataset(torch.arange(float(count))[:, None]), batch, shuffle=True, **options)


def fit(folder: Path, model: LightningModule, data: Any, *callbacks: Any, ours_first: bool = True, **options: Any):
    given = [AdpsgdCallback(), *callbacks] if ours_first else [*callbacks, AdpsgdCallback()]
    trainer = lightning_trainer(folder, *given, **options)
    trainer.fit(model, data)
    return trainer


def rates_on_one_machine(schedule: Callable[[torch.optim.Optimizer], Any], steps: int, every: int = 1) -> list[float]:
    optimizer = torch.optim.SGD([nn.Parameter(torch.zeros(1))], lr=0.1)
    scheduler = schedule(optimizer)
    rates = []
    for step in range(1, steps + 1):
        rates.append(float(optimizer.param_groups[0]["lr"]))
        optimizer.step()
        if step % every == 0 and step < steps:
            scheduler.step()
    return rates


@pytest.mark.parametrize("nodes", [1, 2])
def test_schedules_made_from_the_trainers_length_have_the_runs(run, tmp_path, nodes: int) -> None:
    expected = rates_on_one_machine(lambda o: lr_scheduler.OneCycleLR(o, 0.3, total_steps=40), 40)
    daemon = run(target_samples=400, place=DataParallelRank(0, nodes))
    model = Net(lambda o, trainer: lr_scheduler.OneCycleLR(o, 0.3, total_steps=trainer.estimated_stepping_batches))
    fit(tmp_path, model, loader())
    assert (model.rates, len(daemon.rates)) == (pytest.approx(expected), 40 // nodes)


def test_a_function_of_the_users_own_has_the_runs_length(run, tmp_path) -> None:
    daemon = run(target_samples=1000, samples_before=200)

    def schedule(optimizer: Any, trainer: Any) -> Any:
        steps = trainer.estimated_stepping_batches
        return lr_scheduler.LambdaLR(optimizer, lambda step: min(step / 50, 1 - step / steps))

    fit(tmp_path, Net(schedule), loader())
    assert daemon.rates == pytest.approx([0.1 * min(step / 50, 1 - step / 100) for step in range(20, 100)])


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize(("rows", "limits"), [(40, {}), (1000, {"max_epochs": 6, "limit_train_batches": 4})])
def test_schedules_by_the_epoch_count_the_runs_epochs(run, tmp_path, nodes, rows, limits) -> None:
    expected = rates_on_one_machine(lambda o: lr_scheduler.StepLR(o, 2), 24, every=4)
    daemon = run(target_samples=240, place=DataParallelRank(0, nodes))
    fit(tmp_path, model := Net(lambda o, _: lr_scheduler.StepLR(o, 2), "epoch"), loader(rows), **limits)
    assert (model.rates, len(daemon.rates)) == (pytest.approx(expected), 24 // nodes)


@pytest.mark.parametrize("interval", ["step", "epoch"])
def test_a_schedule_that_the_module_steps_itself_follows_the_run(run, tmp_path, interval: str) -> None:
    daemon = run(target_samples=400)

    class Manual(Net):
        def __init__(self) -> None:
            super().__init__()
            self.automatic_optimization = False

        def configure_optimizers(self) -> Any:
            self.optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
            length = self.trainer.estimated_stepping_batches if interval == "step" else self.trainer.max_epochs
            self.kept = lr_scheduler.LinearLR(self.optimizer, 1.0, 0.0, int(length))
            return [self.optimizer], [self.kept]

        def training_step(self, batch: Any) -> None:
            self.optimizer.zero_grad()
            self.manual_backward(super().training_step(batch))
            self.optimizer.step()
            if interval == "step":
                self.kept.step()

        def on_train_epoch_end(self) -> None:
            if interval == "epoch":
                self.kept.step()

    fit(tmp_path, Manual(), loader())
    each = 1 if interval == "step" else 10
    assert daemon.rates == pytest.approx([0.1 * (1 - step // each * each / 40) for step in range(40)])


def test_a_module_that_can_be_asked_once_keeps_its_schedule(run, tmp_path) -> None:
    daemon = run(target_samples=1000)

    class Once(Net):
        def configure_optimizers(self) -> Any:
            if hasattr(self, "asked"):
                raise RuntimeError("it was asked before")
            self.asked = True
            return super().configure_optimizers()

    model = Once(lambda o, _: lr_scheduler.LambdaLR(o, lambda step: 1 - step / 10_000))
    with pytest.warns(RuntimeWarning, match="failed when called again .*it was asked before"):
        fit(tmp_path, model, loader())
    assert daemon.rates == pytest.approx([0.1 * (1 - step / 100) for step in range(100)])


@pytest.mark.parametrize(("schedule", "epochs"), [(None, 1000), (lambda o, _: lr_scheduler.StepLR(o, 2), 1)])
def test_a_module_without_a_schedule_to_shorten_is_asked_once(run, tmp_path, schedule, epochs: int) -> None:
    run(target_samples=100)
    asked = []

    class Counted(Net):
        def configure_optimizers(self) -> Any:
            asked.append(1)
            return super().configure_optimizers()

    fit(tmp_path, Counted(schedule), loader(), max_epochs=epochs)
    assert len(asked) == 1


@pytest.mark.parametrize("options", [{}, {"num_workers": 2}, {"num_workers": 1, "persistent_workers": True}])
def test_the_first_pass_is_this_nodes_part(run, tmp_path, options: dict[str, Any]) -> None:
    seen = []
    for index in range(2):
        seed_everything(42)
        run(target_samples=200, place=DataParallelRank(index, 2))
        model = Net()
        fit(tmp_path, model, loader(200, **options))
        seen.append(model.seen)
    assert len(seen[0]) == len(seen[1]) == 100
    assert not set(seen[0]) & set(seen[1])


@pytest.mark.parametrize(
    ("make", "stream", "workers"),
    [(DataLoader, Stream, 0), (DataLoader, SizedStream, 0), (DataLoader, SizedStream, 2), (WebLoader, Stream, 0)],
)
def test_a_stream_is_assigned(run, tmp_path, make, stream, workers) -> None:
    daemon, model = run(target_samples=400, place=DataParallelRank(1, 2)), Net()
    fit(tmp_path, model, make(stream(), batch_size=10, num_workers=workers))
    assert len(set(model.seen)) == daemon.samples == 200
    assert all(row % 2 == 1 for row in model.seen)


class BatchedStream(IterableDataset[torch.Tensor]):
    def __iter__(self) -> Iterator[torch.Tensor]:
        return iter(torch.arange(4000.0).reshape(500, 8, 1))


class SizedBatchedStream(BatchedStream):
    def __len__(self) -> int:
        return 500


@pytest.mark.parametrize("stream", [BatchedStream, SizedBatchedStream])
@pytest.mark.parametrize("accumulation", [1, 2])
def test_max_steps_counts_the_batches_that_a_stream_makes_itself(run, tmp_path, stream, accumulation) -> None:
    daemon, model = run(), Net()
    fit(tmp_path, model, DataLoader(stream(), batch_size=None), max_steps=20, accumulate_grad_batches=accumulation)
    assert len(set(model.seen)) == daemon.samples == 20 * accumulation * 8


def test_max_epochs_counts_the_rows_of_a_stream_whose_length_is_in_batches(run, tmp_path) -> None:
    daemon, model = run(), Net()
    fit(tmp_path, model, DataLoader(SizedBatchedStream(), batch_size=None), max_epochs=1)
    assert len(set(model.seen)) == daemon.samples == 4000


def test_loaders_that_are_made_anew_are_assigned(run, tmp_path) -> None:
    class Reloading(Net):
        def train_dataloader(self) -> Any:
            return DataLoader(Stream(), 400)

    daemon = run(target_samples=12_000, place=DataParallelRank(1, 2))
    model = Reloading()
    fit(tmp_path, model, None, reload_dataloaders_every_n_epochs=1)
    assert daemon.samples == 6000
    assert all(row % 2 == 1 for row in model.seen[:6000])


class Batches:
    """A loader of the user's own."""

    def __iter__(self) -> Iterator[torch.Tensor]:
        return iter(torch.arange(100.0).reshape(10, 10, 1))


def test_what_cannot_be_assigned_is_named(run, tmp_path) -> None:
    daemon = run(target_samples=200)
    with pytest.warns(RuntimeWarning, match="from a Batches is not divided .* all nodes train on the same batches"):
        fit(tmp_path, Net(), Batches())
    assert daemon.samples == 200


@pytest.mark.parametrize(("accumulated", "workers"), [(1, 0), (2, 0), (2, 2)])
def test_the_samples_that_were_in_the_batches_count(run, tmp_path, accumulated: int, workers: int) -> None:
    daemon = run(target_samples=10_000)
    model = Net()
    data = loader(130, 64, num_workers=workers)
    fit(tmp_path, model, data, accumulate_grad_batches=accumulated, max_epochs=3)
    assert daemon.samples == len(model.seen) == 390


def test_a_batch_without_a_step_counts_as_taken(run, tmp_path) -> None:
    class Skips(Net):
        def training_step(self, batch: Any, batch_idx: int) -> torch.Tensor | None:  # type: ignore[override]
            loss = super().training_step(batch)
            return None if batch_idx % 2 else loss

        def optimizer_step(self, epoch: int, batch_idx: int, optimizer: Any, closure: Any) -> None:
            if batch_idx % 2:
                closure()
            else:
                optimizer.step(closure=closure)

    daemon = run(target_samples=10_000)
    fit(tmp_path, Skips(), loader(), max_epochs=2)
    assert daemon.samples == 200


@pytest.mark.parametrize("limits", [{}, {"max_epochs": -1, "max_steps": 100_000}])
def test_lightning_shows_the_runs_length_and_never_ends_before_it(run, tmp_path, limits) -> None:
    shown = set()

    class Shown(Net):
        def on_train_batch_start(self, *_: Any) -> None:
            shown.add((self.trainer.max_epochs, self.trainer.max_steps))

    daemon = run(target_samples=990)
    trainer = fit(tmp_path, Shown(), loader(30, 20), **limits)
    assert daemon.samples == 990
    assert max(max(pair) for pair in shown) <= 68
    assert (trainer.max_epochs, trainer.max_steps) == ((-1, 100_000) if limits else (1000, -1))


@pytest.mark.parametrize("nodes", [1, 2, 4])
def test_each_node_has_and_shows_the_runs_epochs(run, tmp_path, nodes: int) -> None:
    shown = []

    class Shown(Net):
        def on_train_epoch_start(self) -> None:
            shown.append(self.trainer.max_epochs)

    run(target_samples=360, place=DataParallelRank(0, nodes))
    fit(tmp_path, Shown(), loader(120, 10))
    assert shown == [3] * 3


@pytest.mark.parametrize("ours_first", [True, False])
def test_an_average_of_the_weights_is_what_the_nodes_agree_on(run, tmp_path, ours_first: bool) -> None:
    averaging = pytest.importorskip("lightning.pytorch.callbacks.weight_averaging")  # later than the oldest release
    run(target_samples=300, output=str(tmp_path))
    model, average = Net(), averaging.EMAWeightAveraging(decay=0.9)
    trained: list[torch.Tensor] = []

    class Last(Callback):  # type: ignore[misc]
        def on_train_batch_end(self, trainer: Any, module: Any, *_: Any) -> None:
            trained[:] = [module.layers[0].weight.detach().clone()]

    fit(tmp_path, model, loader(), average, Last(), ours_first=ours_first)
    written = load_file(tmp_path / "model.safetensors")["layers.0.weight"]
    assert torch.equal(written, model.layers[0].weight)
    assert not torch.equal(written, trained[0])


def test_weight_averaging_that_would_begin_after_the_run_is_named(run, tmp_path) -> None:
    run(target_samples=100)
    with pytest.warns(RuntimeWarning, match=r"StochasticWeightAveraging averages nothing.* epoch 799.* only 1 epochs"):
        fit(tmp_path, Net(), loader(), StochasticWeightAveraging(swa_lrs=0.01))


def test_parameters_that_a_callback_unfreezes_are_trained(run, tmp_path) -> None:
    class Unfreeze(BaseFinetuning):  # type: ignore[misc]
        def freeze_before_training(self, module: Any) -> None:
            self.freeze(module.layers[0])

        def finetune_function(self, module: Any, epoch: int, optimizer: Any) -> None:
            if epoch == 2:
                self.unfreeze_and_add_param_group(module.layers[0], optimizer)

    class Part(Net):
        def configure_optimizers(self) -> Any:
            return torch.optim.SGD([one for one in self.parameters() if one.requires_grad], lr=0.1)

    run(target_samples=500)
    model = Part()
    before = model.layers[0].weight.detach().clone()
    fit(tmp_path, model, loader(), Unfreeze())
    assert not torch.equal(model.layers[0].weight, before)


@pytest.mark.parametrize("limits", [{"max_epochs": 4}, {"max_steps": 40}])
def test_a_limit_below_the_target_counts_the_runs_steps(run, tmp_path, limits: dict[str, int]) -> None:
    daemon = run(target_samples=100_000, place=DataParallelRank(0, 2))
    model = Net(lambda o, trainer: lr_scheduler.LinearLR(o, 1.0, 0.0, trainer.estimated_stepping_batches))
    with pytest.warns(RuntimeWarning, match=r"max_\w+=40? ends the training after 40 steps .* target is 10000 steps"):
        fit(tmp_path, model, loader(), **limits)
    assert model.rates == pytest.approx([0.1 * (1 - step / 40) for step in range(40)])
    assert len(daemon.rates) == pytest.approx(20, abs=1)


@pytest.mark.parametrize("max_epochs", [4, 1000])
def test_weight_averaging_gives_the_runs_model_whenever_the_run_ends(run, tmp_path, max_epochs: int) -> None:
    run(target_samples=400, output=str(tmp_path), place=DataParallelRank(0, 2))
    averaging = StochasticWeightAveraging(swa_lrs=0.01, swa_epoch_start=2)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "StochasticWeightAveraging")
        fit(tmp_path, Net(), loader(), averaging, max_epochs=max_epochs)
    written = load_file(tmp_path / "model.safetensors")["layers.0.weight"]
    assert torch.equal(written, averaging._average_model.layers[0].weight)


@pytest.mark.parametrize(("nodes", "max_epochs", "before"), [(1, 4, 0), (2, 4, 0), (2, 1000, 0), (2, 4, 250)])
@pytest.mark.filterwarnings("error:StochasticWeightAveraging", "error:the script", "error:the run")
def test_weight_averaging_ends_with_batch_norm_statistics_of_all_data(run, tmp_path, nodes, max_epochs, before) -> None:
    daemon = run(target_samples=400, samples_before=before, output=str(tmp_path), place=DataParallelRank(0, nodes))
    model, averaging = Net(), StochasticWeightAveraging(swa_lrs=0.01, swa_epoch_start=2)
    model.layers.insert(1, nn.BatchNorm1d(4))
    saver = ModelCheckpoint(tmp_path / "saved")
    trainer = fit(tmp_path, model, loader(), averaging, saver, max_epochs=max_epochs)
    assert (daemon.samples, trainer.max_epochs) == (pytest.approx((400 - before) / nodes, abs=10), max_epochs)
    assert daemon.model_buffer.header.script_target == 100 * max_epochs
    assert sorted(model.seen[-100:]) == list(range(100))
    assert (model.layers[1].momentum, torch.is_grad_enabled()) == (0.1, True)
    average = averaging._average_model.layers[0]
    for written in (load_file(tmp_path / "model.safetensors"), torch.load(saver.best_model_path)["state_dict"]):
        assert torch.equal(written["layers.0.weight"], average.weight)
        torch.testing.assert_close(written["layers.1.running_mean"], average(torch.tensor([0.0495])).detach())


def test_plain_weight_averaging_computes_batch_norm_statistics_of_all_data(run) -> None:
    run(target_samples=200, place=DataParallelRank(0, 2))
    model = nn.Sequential(nn.Linear(1, 4), nn.BatchNorm1d(4))
    optimizer, average = torch.optim.SGD(model.parameters(), lr=0.1), swa_utils.AveragedModel(model)
    with adpsgd_node.join(model, optimizer) as node:
        data = node.loader(loader())
        for _ in range(2):
            for (batch,) in data:
                model(batch).square().mean().backward()
                optimizer.step()
            average.update_parameters(model)
        swa_utils.update_bn(data, average)
    first, norm = average.module
    assert norm.num_batches_tracked == len(data)
    torch.testing.assert_close(norm.running_mean, first(torch.tensor([49.5])).detach())


def test_checkpoints_go_to_a_subfolder_if_another_node_has_the_folder(run, tmp_path) -> None:
    run(target_samples=100)
    with held_by_another_node(tmp_path):
        trainer = fit(tmp_path, Net(), loader(), ModelCheckpoint(tmp_path, save_last=True))
    node = next(one.node for one in trainer.callbacks if isinstance(one, AdpsgdCallback))
    assert {path.parent for path in tmp_path.rglob("*.ckpt")} == {tmp_path / node.name}


@pytest.mark.parametrize("limits", [{"max_epochs": 4}, {"max_steps": 80}])
def test_with_manual_optimization_the_limit_and_the_schedule_count_the_runs_steps(run, tmp_path, limits) -> None:
    class Manual(Net):
        def configure_optimizers(self) -> Any:
            optimizers = [torch.optim.SGD(layer.parameters(), lr=0.1) for layer in self.layers]
            return optimizers, [lr_scheduler.LinearLR(optimizers[0], 1.0, 0.0, 40)]

        def training_step(self, batch: Any) -> None:
            self.zero_grad()
            self.manual_backward(super().training_step(batch))
            for optimizer in self.optimizers():
                optimizer.step()
            self.lr_schedulers().step()

    class TakeTarget(Callback):  # type: ignore[misc]
        def on_train_batch_start(self, *_: Any) -> None:  # as a real daemon does
            daemon.model_buffer.header.target_samples = daemon.model_buffer.header.script_target

    daemon, model = run(place=DataParallelRank(0, 2)), Manual()
    model.automatic_optimization = False
    fit(tmp_path, model, loader(), TakeTarget(), **limits)
    assert model.rates == pytest.approx([0.1 * (1 - step / 40) for step in range(40)])


@pytest.mark.parametrize("accumulation", [1, 4])
def test_the_node_shows_the_loss_that_the_training_step_returns(run, tmp_path, accumulation: int) -> None:
    daemon, shown = run(target_samples=80), set()

    class Constant(Net):
        def training_step(self, batch: Any) -> torch.Tensor:
            return 0 * super().training_step(batch) + 2

        def on_train_batch_end(self, *_: Any) -> None:
            shown.add(daemon.model_buffer.header.loss)

    fit(tmp_path, Constant(), loader(), accumulate_grad_batches=accumulation, log_every_n_steps=1)
    assert shown == {2.0}


@pytest.mark.parametrize("batch", [5, 20])
def test_max_steps_and_the_schedule_count_steps_of_the_reference_batch(run, tmp_path, batch: int) -> None:
    expected = rates_on_one_machine(lambda o: lr_scheduler.OneCycleLR(o, 0.3, total_steps=40), 40)
    daemon = run(target_samples=400, header_fields={"reference": StepSize(batch=10, epoch_steps=10, steps=40)})
    model = Net(lambda o, trainer: lr_scheduler.OneCycleLR(o, 0.3, total_steps=trainer.estimated_stepping_batches))
    fit(tmp_path, model, loader(batch=batch), max_steps=40, max_epochs=-1)
    assert daemon.rates == pytest.approx([expected[samples // 10] for samples in range(0, 400, batch)])
    assert daemon.model_buffer.header.script_target == 400

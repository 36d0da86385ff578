"""On each node, a Trainer of Lightning makes the iterations, validations, logs and checkpoints of one machine."""

from __future__ import annotations

import collections
import contextlib
import functools

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import GradientAccumulationScheduler, ModelCheckpoint
from lightning.pytorch.loggers import Logger
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, IterableDataset

from adpsgd_node.core.loop.way import Cause
from adpsgd_node.integrations.lightning import AdpsgdCallback
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.trainer import division
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from support.framework_trainers import lightning_trainer

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore:.*(many workers|has `__len__`|not resumable)")]

ROWS = torch.arange(120.0)[:, None]
THREE = DataParallelRank(0, 3)


class Record(Logger):
    """What a script has done, over all its starts."""

    name, version = "record", 0

    def __init__(self):
        super().__init__()
        self.iterations, self.validated, self.logged, self.saved, self.trained = [], [], [], [], []
        self.forwards = self.trains_second = 0

    def log_hyperparams(self, *_):
        pass

    def log_metrics(self, metrics, step):
        self.logged.append((step, sorted(metrics)))

    def after_save_checkpoint(self, saver):
        self.saved.append(saver._last_global_step_saved)

    @property
    def outputs(self):
        return self.validated, self.logged, self.saved


class Layer(nn.Linear):
    def __init__(self, record):
        super().__init__(1, 1)
        self.record = record

    def forward(self, rows):
        self.record.forwards += 1
        output = super().forward(rows / 1000)
        if output.requires_grad:
            output.register_hook(lambda _: self.record.trained.extend(rows.flatten().tolist()))
        return output


class Net(LightningModule):
    def __init__(self, record, stop_at=None):
        super().__init__()
        self.record, self.layer, self.stop_at = record, Layer(record), stop_at

    def training_step(self, batch, index):
        if self.stop_at == ("training", self.global_step):
            raise InterruptedError
        rate = round(self.trainer.optimizers[0].param_groups[0]["lr"], 9)
        self.record.iterations.append((self.current_epoch, index, self.global_step, rate))
        loss = self.layer(batch["rows"] if isinstance(batch, dict) else batch).square().mean()
        self.log("loss", loss, on_step=True, on_epoch=True, batch_size=1)
        return loss

    def validation_step(self, batch):
        if self.stop_at == ("validation", self.global_step):
            raise InterruptedError
        self.record.validated.append((self.current_epoch, self.trainer.fit_loop.batch_idx, self.global_step))
        self.log("val_loss", 1.0)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
        by_steps = {"scheduler": lr_scheduler.ExponentialLR(optimizer, 0.99), "interval": "step"}
        return [optimizer], [by_steps, lr_scheduler.StepLR(optimizer, 2, 0.5)]


class Adversarial(Net):
    """Steps its second optimizer, and its schedule, in every third batch."""

    def __init__(self, *given):
        super().__init__(*given)
        self.other, self.automatic_optimization = nn.Linear(1, 1), False

    def training_step(self, batch, index):
        first, second = self.optimizers()
        first.zero_grad()
        self.manual_backward(super().training_step(batch, index))
        first.step()
        if index % 3 == 2:
            second.zero_grad()
            self.manual_backward(self.other(batch / 1000).square().mean())
            second.step()
            self.lr_schedulers().step()

    def configure_optimizers(self):
        optimizers = [torch.optim.SGD(part.parameters(), lr=0.1) for part in (self.layer, self.other)]
        return optimizers, [lr_scheduler.ExponentialLR(optimizers[0], 0.99)]


class SecondFirst(Adversarial):
    """Its rounds of steps end in the middle of a batch."""

    def training_step(self, batch, index):
        first, second = self.optimizers()
        if index % 3 == 0:
            second.zero_grad()
            self.manual_backward(self.other(torch.zeros(1)).sum())
            second.step()
        first.zero_grad()
        self.manual_backward(Net.training_step(self, batch, index))
        first.step()
        self.record.trains_second += index % 3 == 0 and not ITERATIONS.is_dry


class Fetching(Net):
    def training_step(self, dataloader_iter):
        batch, index, _ = next(dataloader_iter)
        return super().training_step(batch, index)


class Reloading(Net):
    def __init__(self, record, stop_at, rows):
        super().__init__(record, stop_at)
        self.rows = rows

    def train_dataloader(self):
        return DataLoader(ROWS[: self.rows[self.current_epoch % len(self.rows)]], 10, shuffle=True)


def reloading(*rows, **options):
    kind = functools.partial(Reloading, rows=rows)
    return {"kind": kind, "data": lambda: None, "reload_dataloaders_every_n_epochs": 1, **options}


class Stream(IterableDataset):
    def __iter__(self):
        return iter(torch.arange(1000.0)[:, None])


class SizedStream(IterableDataset):
    def __iter__(self):
        return iter(ROWS)

    def __len__(self):
        return len(ROWS)


def fit(folder, record, *callbacks, kind=Net, data=lambda: DataLoader(ROWS, 10), stop_at=None, resume=None, **options):
    """Train four epochs of twelve batches, and return the Trainer."""
    saver = ModelCheckpoint(folder / "saved", "{step}", save_top_k=-1, every_n_train_steps=4)
    callbacks += tuple(make() for make in options.pop("more", ()))
    options = {"max_epochs": 4, "log_every_n_steps": 3, "logger": record} | options
    trainer = lightning_trainer(folder, *callbacks, saver, **options)
    with contextlib.suppress(InterruptedError):
        trainer.fit(kind(record, stop_at), data(), DataLoader(ROWS[:1]), ckpt_path=resume)
    return trainer


def on_one_machine(folder, **options):
    fit(folder / "plain", record := Record(), **options)
    return record


SCRIPTS = {
    "epochs": {},
    "an interval": {"val_check_interval": 9},
    "an interval within steps": {"val_check_interval": 5, "accumulate_grad_batches": 2},
    "an interval across epochs": {"val_check_interval": 17, "check_val_every_n_epoch": None},
    "a short last step": {"accumulate_grad_batches": 5, "check_val_every_n_epoch": 2},
    "max_steps": {"max_steps": 41, "max_epochs": -1},
    "limited epochs": {"limit_train_batches": 6, "max_epochs": 8},
    "two loaders": {"data": lambda: {"rows": DataLoader(ROWS, 10), "others": DataLoader(ROWS[:30], 5)}},
    "a longer second loader": {"data": lambda: {"rows": DataLoader(ROWS[:60], 10), "others": DataLoader(ROWS, 10)}},
    "a stream": {"data": lambda: DataLoader(Stream(), 10), "val_check_interval": 12, "max_steps": 48},
    "a stream with a length": {"data": lambda: DataLoader(SizedStream(), 10)},
    "scheduled accumulation": {"more": [lambda: GradientAccumulationScheduler({0: 1, 1: 2})]},
    "manual optimization": {"kind": Adversarial},
    "dataloader_iter": {"kind": Fetching},
    "growing data": reloading(60, 80, 100, 120),
    "shrinking data": reloading(120, 100, 80, 60),
    "growing data and max_steps": reloading(60, 120, 120, 120, max_steps=35, max_epochs=-1),
    "shrinking data and max_steps": reloading(120, 80, 80, 80, 80, max_steps=41, max_epochs=-1),
}


@pytest.fixture
def start(run, tmp_path):
    """Start a node's script. Its daemon takes the script's target, as a real one does."""

    def start(record, place=DataParallelRank(0, 1), before=0, cause=Cause.NONE, **options):  # noqa: B008
        folder, fields = str(tmp_path / "kept"), {"cause": cause}
        run(place=place, samples_before=before, script_folder=folder, takes_target=True, header_fields=fields)
        return fit(tmp_path, record, AdpsgdCallback(), **options)

    return start


@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.parametrize("nodes", [1, 3])
def test_a_node_makes_one_machines_iterations_and_computes_its_part(start, tmp_path, script, nodes):
    plain = on_one_machine(tmp_path, **SCRIPTS[script])
    start(ours := Record(), DataParallelRank(0, nodes), **SCRIPTS[script])
    assert ours.iterations == plain.iterations
    assert ours.outputs == plain.outputs
    if nodes == 1:
        assert len(ours.trained) == len(plain.trained)
    else:
        assert len(plain.trained) / 3 <= len(ours.trained) <= 0.7 * len(plain.trained)
        assert ours.forwards < 0.8 * plain.forwards


@pytest.mark.parametrize("script", SCRIPTS)
def test_a_node_that_shares_only_backward_passes_computes_each_forward_pass(start, tmp_path, script):
    plain = on_one_machine(tmp_path, **SCRIPTS[script])
    start(ours := Record(), THREE, cause=Cause.OPTION, **SCRIPTS[script])
    assert (ours.iterations, ours.outputs, ours.forwards) == (plain.iterations, plain.outputs, plain.forwards)
    # The first step of each epoch has its backward pass on all nodes.
    assert len(plain.trained) / 4 <= len(ours.trained) <= 0.75 * len(plain.trained)


def test_such_a_node_catches_up_on_the_true_batches(start, tmp_path):
    plain = on_one_machine(tmp_path)
    start(ours := Record(), stop_at=("training", 17), cause=Cause.OPTION)
    made, forwards, ours.trained = len(ours.iterations), ours.forwards, []
    start(ours, before=170, cause=Cause.OPTION)
    assert (ours.iterations[made:], ours.forwards - forwards) == (plain.iterations, plain.forwards)
    assert ours.outputs == plain.outputs
    assert ours.trained == plain.trained[:10] + plain.trained[120:130] + plain.trained[170:]


def test_each_real_batch_trains_if_a_round_of_steps_has_begun_in_a_dry_one(start, monkeypatch):
    monkeypatch.setattr(nn.init, "uniform_", lambda tensor, *_: nn.init.zeros_(tensor))
    trainer = start(ours := Record(), THREE, kind=SecondFirst, max_epochs=8)
    assert len(ours.iterations) == 96 > 2 * len(ours.trained) / 10
    # The first step of an epoch that the run has trained is computed, too, but changes nothing.
    assert ours.trains_second - 8 <= round(trainer.lightning_module.other.bias.item() / -0.1) <= ours.trains_second


@pytest.mark.parametrize("part", [1, 2, 3])
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("interval", [12, 5])
def test_divided_steps_keep_one_machines_steps_and_outputs(start, tmp_path, monkeypatch, part, nodes, interval):
    options = {"accumulate_grad_batches": 4, "val_check_interval": interval, "log_every_n_steps": 2}
    plain = on_one_machine(tmp_path, **options)
    monkeypatch.setattr(division.Division, "is_on", True)
    monkeypatch.setattr(division.Division, "wanted", lambda _: part)
    start(ours := Record(), DataParallelRank(0, nodes), **options)
    assert ours.outputs == plain.outputs
    first_and_last = {iteration for iteration in plain.iterations if iteration[1] % 4 in (0, 3)}
    assert first_and_last <= set(ours.iterations) <= set(plain.iterations)
    if nodes == 1:
        assert collections.Counter(ours.trained) == collections.Counter(plain.trained)


@pytest.mark.parametrize("script", ["epochs", "an interval within steps", "max_steps", "limited epochs", "a stream"])
@pytest.mark.parametrize("lost", [0, 9])
def test_a_restart_repeats_no_validation_log_or_checkpoint(start, tmp_path, script, lost):
    options = SCRIPTS[script]
    plain = on_one_machine(tmp_path, **options)
    start(ours := Record(), stop_at=("training", 17), **options)
    made = len(ours.iterations)
    start(ours, before=10 * (17 - lost) * options.get("accumulate_grad_batches", 1), **options)
    assert ours.outputs == plain.outputs
    assert set(ours.iterations) == set(plain.iterations)
    assert len(ours.iterations) - len(plain.iterations) <= 2 * (lost + 2) < 2 * made


def test_a_module_with_its_own_steps_catches_up_by_dry_iterations(start, tmp_path):
    plain = on_one_machine(tmp_path, kind=Adversarial)
    start(ours := Record(), stop_at=("training", 36), kind=Adversarial)
    made, forwards = len(ours.iterations), ours.forwards
    start(ours, before=10 * made, kind=Adversarial)
    assert ours.outputs == plain.outputs
    assert ours.iterations[made:] == plain.iterations
    assert ours.forwards - forwards < plain.forwards - 10


def test_a_validation_that_was_interrupted_is_made_up(start, tmp_path, monkeypatch):
    plain = on_one_machine(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr("adpsgd_node.trainer.loop.Loop.is_leaving", True)
        start(ours := Record(), stop_at=("validation", 24))
    start(ours, before=240)
    assert ours.outputs == plain.outputs


def test_a_finished_trainer_repeats_nothing_and_has_its_last_metrics(start, tmp_path):
    start(ours := Record())
    trainer = start(ours, before=480)
    assert ours.outputs == on_one_machine(tmp_path).outputs
    assert (trainer.global_step, trainer.callback_metrics["val_loss"]) == (48, 1.0)


def test_a_trainer_that_loads_its_own_checkpoint_goes_on_at_the_runs_step(start, tmp_path):
    plain = on_one_machine(tmp_path)
    start(ours := Record(), stop_at=("training", 29))
    start(ours, before=290, resume=tmp_path / "saved/step=16.ckpt")
    assert ours.iterations[-19:] == plain.iterations[-19:]
    assert (ours.validated, ours.saved) == (plain.validated, plain.saved)


def test_a_larger_batch_goes_on_with_higher_numbers(start):
    start(ours := Record(), stop_at=("training", 30))
    trainer = start(ours, before=300, data=lambda: DataLoader(ROWS, 20))
    assert ours.saved == list(range(4, 40, 4))
    assert (trainer.global_step, trainer.current_epoch) == (39, 4)


@pytest.mark.parametrize(("trained", "first"), [(28, (2, 8, 33)), (34, (2, 11, 36))])
def test_a_late_start_validates_at_the_runs_batch_or_else_at_the_epochs_end(start, trained, first):
    start(ours := Record(), before=10 * trained, val_check_interval=9)
    assert ours.validated == [first, (3, 8, 45)]


def test_a_late_node_jumps_to_the_runs_step_with_its_learning_rate(start):
    data = lambda: DataLoader(torch.zeros(10_000, 1), 10)  # noqa: E731
    start(ours := Record(), before=39_900, data=data)
    assert [step for _, _, step, _ in ours.iterations] == [999, 1999, 2999, *range(3990, 4000)]
    assert ours.saved == [3992, 3996, 4000]
    assert min(step for step, _ in ours.logged) >= 3990


def test_the_last_validation_and_checkpoint_follow_the_final_averaging(start, monkeypatch):
    has_finished = []

    def note(module, *_):
        has_finished.append((module.global_step, module.trainer.callbacks[0].node._result is not None))

    monkeypatch.setattr(Net, "on_validation_start", note)
    monkeypatch.setattr(Net, "on_save_checkpoint", note)
    start(Record(), THREE)
    assert has_finished[-2:] == [(48, True)] * 2
    assert has_finished[0] == (4, False)

"""Hugging Face's Trainer learns from its node's part of the data, at the run's rates, until the run ends."""

from __future__ import annotations

import math
import pickle
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import datasets
import pytest
import torch
import transformers
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import IterableDataset
from transformers import Trainer, TrainerCallback

from adpsgd_node.core.reference import StepSize
from adpsgd_node.integrations.transformers import AdpsgdCallback
from adpsgd_node.model_buffer.header import DataParallelRank
from support.folder_lock import held_by_another_node
from support.framework_trainers import transformers_trainer

pytestmark = pytest.mark.extended

EARLIER = int(transformers.__version__.partition(".")[0]) < 5
"""Whether Transformers is of the oldest release that we support."""


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(1, 1)
        self.seen: list[int] = []
        """The rows that have reached a backward pass."""

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        loss = self.layer(x / 1000).square().mean()
        if self.training:
            loss.register_hook(lambda _: self.seen.extend(x[:, 0].int().tolist()))
        return {"loss": loss}


class Stream(IterableDataset[dict[str, torch.Tensor]]):
    def __iter__(self) -> Iterator[dict[str, torch.Tensor]]:
        return ({"x": torch.tensor([float(row)])} for row in range(4000))


def rows(count: int) -> list[dict[str, torch.Tensor]]:
    return [{"x": torch.tensor([float(row)])} for row in range(count)]


def trainer(folder: Path, data: Any, *callbacks: TrainerCallback, **arguments: Any) -> Trainer:
    return transformers_trainer(folder, Net(), data, *callbacks, **arguments)


def rates_on_one_machine(kind: str, warmup: int, steps: int, **specific: Any) -> list[float]:
    optimizer = torch.optim.SGD([nn.Parameter(torch.zeros(1))], lr=0.1)
    scheduler = transformers.get_scheduler(kind, optimizer, warmup, steps, scheduler_specific_kwargs=specific)
    rates = []
    for _ in range(steps):
        rates.append(float(optimizer.param_groups[0]["lr"]))
        optimizer.step()
        scheduler.step()
    return rates


@pytest.mark.parametrize(
    ("kind", "specific", "nodes"),
    [("linear", {}, 1), ("linear", {}, 4), ("cosine", {}, 2), ("cosine_with_restarts", {"num_cycles": 3}, 2)],
)
def test_each_step_has_the_rate_of_one_machine(run, tmp_path, kind, specific, nodes) -> None:
    daemon = run(target_samples=600, place=DataParallelRank(0, nodes))
    arguments = {"lr_scheduler_type": kind, "lr_scheduler_kwargs": specific, "warmup_steps": 20}
    trainer(tmp_path, rows(100), AdpsgdCallback(), watch := Watch(), **arguments).train()
    assert watch.rates == pytest.approx(rates_on_one_machine(kind, 20, 60, **specific))
    assert len(daemon.rates) == 60 // nodes


@pytest.mark.parametrize(
    ("warm_up", "before"), [({"warmup_ratio" if EARLIER else "warmup_steps": 0.2}, 0), ({"warmup_steps": 8}, 20)]
)
def test_a_warm_up_is_that_of_the_run_also_as_a_part_or_for_a_late_joiner(run, tmp_path, warm_up, before) -> None:
    daemon = run(target_samples=400, samples_before=10 * before)
    trainer(tmp_path, rows(100), AdpsgdCallback(), **warm_up).train()
    assert daemon.rates == pytest.approx(rates_on_one_machine("linear", 8, 40)[before:])


def test_a_trainer_that_resumes_skips_no_data_of_the_run(run, tmp_path) -> None:
    trainer(tmp_path, rows(100), max_steps=3, save_strategy="steps", save_steps=3).train()
    run(target_samples=100)
    resumed = trainer(tmp_path, rows(100), AdpsgdCallback())
    resumed.train(resume_from_checkpoint=str(tmp_path / "checkpoint-3"))
    assert sorted(resumed.model.seen) == list(range(100))


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_scheduler_of_the_users_own_counts_the_runs_steps(run, tmp_path, nodes: int) -> None:
    daemon = run(target_samples=300, place=DataParallelRank(0, nodes))
    training = trainer(tmp_path, rows(100), AdpsgdCallback(), watch := Watch())
    optimizer = torch.optim.SGD(training.model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=30)
    training.optimizer, training.lr_scheduler = optimizer, scheduler
    training.train()
    assert len(daemon.rates) == 30 // nodes
    assert (len(watch.rates), watch.rates.index(max(watch.rates))) == (30, 8)
    assert watch.rates[-1] < 1e-6


def test_a_function_written_for_another_length_is_stretched_and_a_lost_warm_up_named(run, tmp_path) -> None:
    daemon = run(target_samples=1000)
    training = trainer(tmp_path, rows(100), AdpsgdCallback())
    optimizer = torch.optim.SGD(training.model.parameters(), lr=0.1)

    def factor(step: int) -> float:
        return min(step / 100, 1 - step / 10_000)

    training.optimizer = optimizer
    training.lr_scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
    with pytest.warns(
        RuntimeWarning, match="warm-up of 99 steps is cut to 1: .* written for 10000 steps, .*max_steps=100"
    ):
        training.train()
    assert daemon.rates[1:] == pytest.approx([0.1 * (1 - step / 100) for step in range(1, 100)])


class Watch(TrainerCallback):  # type: ignore[misc]
    """Notes what the Trainer shows."""

    def __init__(self) -> None:
        self.lengths: set[int] = set()
        self.first_length = self.last_length = 0
        self.evaluated: list[int] = []
        self.saved: list[int] = []
        self.logged: list[int] = []
        self.rates: list[float] = []

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, optimizer: Any, **given: Any) -> None:
        self.rates.append(optimizer.param_groups[0]["lr"])

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        self.first_length = state.max_steps

    def on_step_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        self.lengths.add(state.max_steps)
        self.last_length = state.max_steps

    def on_evaluate(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        self.evaluated.append(state.global_step)

    def on_save(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        self.saved.append(state.global_step)

    def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **given: Any) -> None:
        if "loss" in logs:
            self.logged.append(state.global_step)


def test_the_trainer_shows_the_runs_length_and_never_ends_before_it(run, tmp_path) -> None:
    daemon = run(target_samples=990)  # 33 passes of three batches each, where the last has ten samples of 30
    watch = Watch()
    training = trainer(tmp_path, rows(30), AdpsgdCallback(), watch, per_device_train_batch_size=20)
    result = training.train()
    assert daemon.samples == 990
    assert watch.lengths == {66}
    assert result.global_step == 66


@pytest.mark.parametrize("others_samples", [0, 600, 960])
def test_the_progress_bar_ends_full_whatever_other_nodes_train(run, tmp_path, capsys, others_samples) -> None:
    daemon = run(target_samples=990)

    class OthersTrain(TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
            if state.global_step == 2:  # the last of a pass
                daemon.samples_before = others_samples
                daemon.update_run_samples()

    callbacks = AdpsgdCallback(), OthersTrain()
    trainer(tmp_path, rows(30), *callbacks, per_device_train_batch_size=20, disable_tqdm=False).train()
    shown = re.findall(r"(\d+)/(\d+) \[", capsys.readouterr().err)
    assert (shown[0], shown[-1]) == (("0", "66"), ("66", "66"))


def test_the_steps_after_the_runs_end_are_dry(run, tmp_path) -> None:
    daemon = run(target_samples=1000)

    class OthersReachTarget(TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
            if state.global_step == 10:
                daemon.samples_before = 900
                daemon.update_run_samples()

    assert trainer(tmp_path, rows(100), AdpsgdCallback(), OthersReachTarget()).train().global_step == 100
    assert len(daemon.rates) == 10


@pytest.mark.parametrize(("nodes", "limit"), [(1, {"max_steps": 40}), (2, {"num_train_epochs": 4})])
def test_a_limit_below_the_target_counts_the_runs_steps(run, tmp_path, nodes: int, limit: dict[str, int]) -> None:
    daemon = run(target_samples=100_000, place=DataParallelRank(0, nodes))
    with pytest.warns(RuntimeWarning, match=r"=40? ends the training after 40 steps .* target is 10000 steps"):
        trainer(tmp_path, rows(100), AdpsgdCallback(), watch := Watch(), **limit).train()
    assert watch.rates == pytest.approx(rates_on_one_machine("linear", 0, 40))
    assert len(daemon.rates) == pytest.approx(40 / nodes, abs=1)


def test_the_last_step_has_a_checkpoint_as_on_one_machine(run, tmp_path) -> None:
    run(target_samples=400, place=DataParallelRank(0, 2))
    trainer(tmp_path, rows(100), AdpsgdCallback(), watch := Watch(), save_strategy="steps").train()
    assert watch.saved == [40]


def test_the_epochs_before_a_late_start_have_no_log_evaluation_or_checkpoint(run, tmp_path) -> None:
    run(target_samples=800, samples_before=600)
    each_epoch = dict.fromkeys(("eval_strategy", "save_strategy", "logging_strategy"), "epoch")
    trainer(tmp_path, rows(100), AdpsgdCallback(), watch := Watch(), eval_dataset=rows(10), **each_epoch).train()
    assert watch.evaluated == watch.saved == watch.logged == [70, 80]


def test_a_callback_that_has_joined_is_pickled_without_its_node(run, tmp_path) -> None:
    run(target_samples=20)
    trainer(tmp_path, rows(100), callback := AdpsgdCallback()).train()
    assert callback.node is not None
    assert pickle.loads(pickle.dumps(callback)).node is None


def test_the_callback_trains_the_model_that_it_is_given(run, tmp_path) -> None:
    run(target_samples=20, output=str(tmp_path))
    training = trainer(tmp_path, rows(100))
    whole = nn.ModuleDict({"model": training.model, "head": nn.Linear(1, 1)})
    training.optimizer = torch.optim.SGD(whole.parameters(), lr=0.1)
    training.add_callback(AdpsgdCallback(model=whole))
    training.train()
    assert load_file(tmp_path / "model.safetensors").keys() == whole.state_dict().keys()


@pytest.mark.parametrize("nodes", [1, 2, 4])
def test_a_lower_target_is_the_length_of_which_an_interval_is_a_fraction(run, tmp_path, nodes: int) -> None:
    run(target_samples=400, place=DataParallelRank(0, nodes))
    watch = Watch()
    arguments = {"eval_strategy": "steps", "eval_steps": 0.25, "save_strategy": "steps", "save_steps": 0.5}
    arguments |= {"logging_steps": 0.2}
    result = trainer(tmp_path, rows(100), AdpsgdCallback(), watch, eval_dataset=rows(10), **arguments).train()
    assert watch.first_length == result.global_step == watch.last_length == 40
    assert (watch.evaluated, watch.saved, watch.logged) == ([10, 20, 30, 40], [20, 40], [8, 16, 24, 32, 40])


@pytest.mark.parametrize(
    ("options", "limit", "evaluated"),
    [
        ({"target_samples": 400, "samples_before": 150}, -1, [20, 30, 40]),
        ({"target_samples": 100_000}, 20, [5, 10, 15, 20]),
    ],
    ids=["late joiner", "limit below the target"],
)
def test_evaluations_come_after_the_parts_of_this_training_that_are_left(run, tmp_path, options, limit, evaluated):
    run(**options)
    arguments = {"eval_strategy": "steps", "eval_steps": 0.25, "max_steps": limit}
    trainer(tmp_path, rows(100), AdpsgdCallback(), watch := Watch(), eval_dataset=rows(10), **arguments).train()
    assert watch.evaluated == evaluated


@pytest.mark.parametrize(("accumulated", "workers"), [(1, 0), (2, 0), (2, 2)])
def test_the_samples_that_were_in_the_batches_count(run, tmp_path, accumulated: int, workers: int) -> None:
    daemon = run(target_samples=10_000)
    arguments = {"gradient_accumulation_steps": accumulated, "dataloader_num_workers": workers}
    training = trainer(
        tmp_path, rows(130), AdpsgdCallback(), per_device_train_batch_size=64, num_train_epochs=3, **arguments
    )
    training.train()
    assert daemon.samples == len(training.model.seen)
    assert daemon.samples % 130 == 0, "the last batches of a pass are short"


@pytest.mark.parametrize(("kind", "workers"), [("torch", 0), ("torch", 2), ("datasets", 0), ("datasets", 2)])
def test_a_stream_is_assigned(run, tmp_path, kind: str, workers: int) -> None:
    daemon = run(target_samples=400, place=DataParallelRank(1, 2))
    data: Any = Stream()
    if kind == "datasets":
        whole = datasets.Dataset.from_dict({"x": [[float(row)] for row in range(1000)]})
        data = whole.to_iterable_dataset(num_shards=4).with_format("torch")
    training = trainer(
        tmp_path, data, AdpsgdCallback(), max_steps=10_000, num_train_epochs=-1, dataloader_num_workers=workers
    )
    training.train()
    assert len(training.model.seen) == len(set(training.model.seen)) == daemon.samples == 200
    assert all(row % 2 == 1 for row in training.model.seen)


def test_the_short_batch_at_the_end_of_a_stream_counts_what_it_has(run, tmp_path) -> None:
    daemon = run(target_samples=12_000)
    training = trainer(
        tmp_path, Stream(), AdpsgdCallback(), max_steps=45, num_train_epochs=-1, per_device_train_batch_size=99
    )
    training.train()
    assert daemon.samples == len(training.model.seen) == 4000 + 4 * 99


def test_the_speed_that_is_reported_is_that_of_all_nodes_since_this_one_began(run, tmp_path) -> None:
    run(target_samples=1200, samples_before=200, place=DataParallelRank(0, 2))
    training = trainer(tmp_path, rows(100), AdpsgdCallback())
    metrics = training.train().metrics
    assert metrics.items() <= training.state.log_history[-1].items()
    assert metrics["train_steps_per_second"] * metrics["train_runtime"] == pytest.approx(100, rel=0.05)
    assert metrics["train_samples_per_second"] * metrics["train_runtime"] == pytest.approx(1000, rel=0.05)
    assert math.isfinite(metrics["train_loss"])


@pytest.mark.parametrize("batch", [5, 10, 20])
@pytest.mark.parametrize("limit", [{"max_steps": 40}, {"num_train_epochs": 4}])
def test_the_limit_and_the_warm_up_count_steps_of_the_reference_batch(run, tmp_path, limit, batch) -> None:
    first = StepSize(batch=10, rate=0.1, epoch_steps=10, steps=limit.get("max_steps", 0))
    daemon = run(target_samples=400, header_fields={"reference": first})
    training = trainer(
        tmp_path, rows(100), AdpsgdCallback(), per_device_train_batch_size=batch, warmup_steps=8, **limit
    )
    training.train()
    expected = rates_on_one_machine("linear", 8, 40)
    assert daemon.rates == pytest.approx([expected[samples // 10] for samples in range(0, 400, batch)])
    assert daemon.model_buffer.header.script_target == 400


def test_checkpoints_go_to_a_subfolder_if_another_node_has_the_folder(run, tmp_path) -> None:
    run(target_samples=100)
    (tmp_path / "checkpoint-1").mkdir()
    made = trainer(tmp_path, rows(100), callback := AdpsgdCallback(), save_strategy="epoch", save_total_limit=1)
    with held_by_another_node(tmp_path):
        made.train()
    made.save_model()
    assert {path.name for path in tmp_path.iterdir()} == {"checkpoint-1", callback.node.name}
    assert {"checkpoint-10", "model.safetensors"} <= {path.name for path in (tmp_path / callback.node.name).iterdir()}


def test_the_first_node_keeps_the_folder_also_after_training_and_for_its_next_trainer(run, tmp_path) -> None:
    for _ in range(2):
        run(target_samples=100)
        trainer(tmp_path, rows(100), AdpsgdCallback(), save_strategy="epoch").train()
        assert [path.name for path in tmp_path.iterdir()] == ["checkpoint-10"]
        with pytest.raises(BlockingIOError), held_by_another_node(tmp_path):
            pass

"""What a joined node gives the script for data of its own."""

from __future__ import annotations

import select
import warnings
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import (
    IterableDataset,
)

import adpsgd_node
from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer import Command
from adpsgd_node.model_buffer.header import DataParallelRank, write_place
from adpsgd_node.trainer.rate.schedule import ProgressLR
from support.fake_daemon import FakeDaemon


@pytest.fixture
def daemon(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeDaemon]:
    daemon = FakeDaemon()
    monkeypatch.setenv("ADPSGD_TRAINER_FD", str(daemon.start()))
    yield daemon
    daemon.join()


@pytest.fixture
def node(daemon: FakeDaemon) -> Iterator[adpsgd_node.Node]:
    model = nn.Linear(4, 1)
    node = adpsgd_node.join(model, torch.optim.SGD(model.parameters(), lr=0.1))
    yield node
    node.detach()


class Rows(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(100))


def test_a_followed_schedule_is_where_the_run_is(daemon: FakeDaemon, node: adpsgd_node.Node) -> None:
    optimizer = torch.optim.SGD([nn.Parameter(torch.zeros(1))], lr=1.0)
    daemon.model_buffer.header.target_samples = 100
    daemon.model_buffer.header.global_samples, daemon.model_buffer.header.global_steps = (
        30,
        3,
    )  # batches of ten, which nobody has said
    scheduler = node.follow(torch.optim.lr_scheduler.StepLR(optimizer, 3))
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.1)
    daemon.model_buffer.header.global_samples, daemon.model_buffer.header.global_steps = 60, 6
    optimizer.step()
    scheduler.step()
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.01)
    node.detach()
    for _ in range(3):  # it goes on alone
        optimizer.step()
        scheduler.step()
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.001)


def test_no_schedule_is_called_short_before_a_step_has_shown_the_batch(
    daemon: FakeDaemon, node: adpsgd_node.Node
) -> None:
    optimizer = torch.optim.SGD([nn.Parameter(torch.zeros(1))], lr=1.0)
    header = daemon.model_buffer.header
    header.target_samples = 6400
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        scheduler = node.follow(torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=1.0, total_steps=100))
        header.global_samples, header.global_steps = 64, 1
        optimizer.step()
        scheduler.step()
    assert scheduler.last_epoch == 1


@pytest.mark.parametrize("made_after_join", [True, False])
def test_a_script_that_starts_again_has_the_rate_that_it_had(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, made_after_join: bool
) -> None:
    def life(restore: str, steps: int) -> float:
        daemon = FakeDaemon(state_folder=str(tmp_path), restore=restore)
        monkeypatch.setenv("ADPSGD_TRAINER_FD", str(daemon.start()))
        model = nn.Linear(4, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        scheduler = None if made_after_join else torch.optim.lr_scheduler.StepLR(optimizer, 30)
        node = adpsgd_node.join(model, optimizer, batch_size=10)
        header = daemon.model_buffer.header
        header.target_samples, header.global_samples, header.global_steps = 1000, 10 * steps, steps
        node.follow(scheduler or torch.optim.lr_scheduler.StepLR(optimizer, 30))
        header.save_state = 1
        model(torch.randn(4, 4)).sum().backward()
        optimizer.step()
        while header.state_saved < 1:
            select.select([], [], [], 0.01)
        node.detach()
        daemon.join()
        return float(optimizer.param_groups[0]["lr"])

    assert life("", 65) == pytest.approx(0.001)
    assert life(str(tmp_path / "state-1.pt"), 66) == pytest.approx(0.001)


@pytest.mark.parametrize("scale_lr", [False, True])
def test_epochs_are_those_of_the_run_at_each_step(monkeypatch: pytest.MonkeyPatch, scale_lr: bool) -> None:
    daemon = FakeDaemon()
    monkeypatch.setenv("ADPSGD_TRAINER_FD", str(daemon.start()))
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    node = adpsgd_node.join(model, optimizer, batch_size=10, dataset_size=6400, scale_lr=scale_lr)
    write_place(daemon.model_buffer.header, DataParallelRank(0, 2))
    daemon.model_buffer.header.target_samples = 64_000
    scheduler = node.follow(torch.optim.lr_scheduler.MultiStepLR(optimizer, [1, 2]), interval="epoch")
    rates = []
    for samples in (0, 6390, 6400, 12_790, 12_810):
        daemon.model_buffer.header.global_samples = samples
        model(torch.randn(4, 4)).sum().backward()
        optimizer.step()
        rates.append(optimizer.param_groups[0]["lr"])
        if samples in (6390, 12_790):  # this node's passes end a little before those of the run
            scheduler.step()
    node.detach()
    daemon.join()
    assert rates == pytest.approx([1, 1, 0.1, 0.1, 0.01])


def test_scale_lr_follows_the_nodes_and_the_progress_of_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    daemon = FakeDaemon()
    monkeypatch.setenv("ADPSGD_TRAINER_FD", str(daemon.start()))
    model = nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    node = adpsgd_node.join(model, optimizer, batch_size=2, scale_lr=True)
    write_place(daemon.model_buffer.header, DataParallelRank(0, 3))
    daemon.model_buffer.header.target_samples = 1000
    moved = []
    for samples in (100, 200, 300, 400):
        daemon.model_buffer.header.global_samples, before = samples, model.weight.item()
        optimizer.zero_grad()
        model(torch.ones(1, 1)).sum().backward()
        optimizer.step()
        moved.append(before - model.weight.item())
    node.detach()
    daemon.join()
    assert moved == pytest.approx([1, 2, 3, 3], abs=0.01)


@pytest.mark.parametrize("together", [False, True])
def test_a_loop_over_a_stream_ends_with_the_run_unless_nodes_step_together(
    daemon: FakeDaemon, node: adpsgd_node.Node, together: bool
) -> None:
    node._loop._host = replace(node._loop._host, stops_alone=not together)
    daemon.model_buffer.header.command = Command.STOP
    assert len(list(node.shard(Rows()))) == (100 if together else 0)


def test_epochs_can_be_followed_where_they_are_known(node: adpsgd_node.Node) -> None:
    optimizer = torch.optim.SGD([nn.Parameter(torch.zeros(1))], lr=1.0)
    with pytest.raises(ConfigError, match="dataset_size"):
        node.follow(torch.optim.lr_scheduler.StepLR(optimizer, 3), interval="epoch")


def test_a_schedule_is_where_the_run_is(daemon: FakeDaemon, node: adpsgd_node.Node) -> None:
    weight = nn.Parameter(torch.zeros(1))
    optimizer = torch.optim.SGD([weight], lr=1.0)
    schedule = ProgressLR(optimizer, node, lambda fraction: 1 - fraction)
    daemon.model_buffer.header.target_samples = 1000
    daemon.model_buffer.header.global_samples = 750  # others have trained them
    optimizer.step()
    schedule.step()
    assert optimizer.param_groups[0]["lr"] == 0.25

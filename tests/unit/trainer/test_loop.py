"""A loop gets the run's steps, progress and schedule, and random numbers of its own."""

from __future__ import annotations

import gc
import random
import weakref
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import adpsgd_node
from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import Command, DataParallelRank, write_place
from adpsgd_node.trainer.checkpoint.state import capture
from adpsgd_node.trainer.progress import read_progress
from adpsgd_node.trainer.rate.schedule import ProgressLR
from support.assigning_daemon import Script, scripts
from support.joined_script import Start, Training, exchange, fake_daemons, new_header, until

start = pytest.fixture(fake_daemons)


@pytest.mark.parametrize(
    ("others", "before", "steps"), [(0, 0, range(12)), (2, 0, range(0, 12, 3)), (0, 32, range(8, 12))]
)
def test_steps_are_those_of_the_run(script: Script, others: int, before: int, steps: range) -> None:
    node, script.others = script.join(batch_size=4, before=before), others
    assert [step for step in node.steps(12) if script.train([[0]])] == list(steps)
    assert script.header.script_target == node.progress.target_samples == 48


def test_the_target_of_an_option_outweighs_that_of_the_script(script: Script) -> None:
    node = script.join(batch_size=4, target=80)
    assert [step for step in node.steps(12) if script.train([[0]])] == list(range(20))


def test_steps_over_a_loader_have_its_samples(script: Script) -> None:
    node = script.join()
    loader = node.loader(DataLoader(range(100), 8))
    batches = (batch for _ in range(100) for batch in loader)
    assert [step for step in node.steps(20) if script.train([next(batches)])] == list(range(20))
    assert script.header.script_target == script.header.samples == 100 + 7 * 8


def test_no_steps_are_no_target(script: Script) -> None:
    with pytest.raises(ConfigError, match=r"node.steps\(0\)"):
        script.join().steps(0)


def test_steps_beyond_the_target_are_named(script: Script) -> None:
    script.join(batch_size=4, target=8)
    with pytest.warns(RuntimeWarning, match=r"target of 8 samples.* train this node alone: .*node\.steps.*should_stop"):
        script.train([[0]] * 20)


def numbers() -> tuple[float, ...]:
    return torch.rand(()).item(), random.random(), np.random.random()


def seed(value: int = 0) -> None:
    torch.manual_seed(value)
    random.seed(value)
    np.random.seed(value)


def session(patch: pytest.MonkeyPatch, name: str = "n0", **options: object) -> list[tuple[float, ...]]:
    """Return the random numbers of a seeded script after `join`, and after its first step."""
    with scripts(patch) as script:
        patch.setattr(adpsgd_node.Node, "name", name)
        seed()
        script.join(**options)
        drawn = numbers()
        script.train([[0]])
        return [drawn, numbers()]


def test_random_numbers_differ_by_node_and_session_from_the_first_step_on(monkeypatch: pytest.MonkeyPatch) -> None:
    sessions = [session(monkeypatch), session(monkeypatch, "n1"), session(monkeypatch, before=64)]
    assert len({after_join for after_join, _ in sessions}) == 1, "as for a random split"
    assert len({number for _, later in sessions for number in later}) == 9


@pytest.mark.parametrize("last", [True, False])
def test_random_numbers_go_on_from_a_checkpoint_unless_later_steps_have_drawn_them(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, last: bool
) -> None:
    optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters(), lr=0.1)
    seed(5)
    torch.save(capture([optimizer], lent=last), tmp_path / "state.pt")
    following = numbers()
    after_join, later = session(monkeypatch, restore=str(tmp_path / "state.pt"))
    assert after_join == session(monkeypatch)[0]
    assert (later == following) == last


def test_the_digest_of_the_first_batches_depends_on_them_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    def digest(first: int) -> int:
        with scripts(monkeypatch) as script:
            script.join()
            for value in range(first, first + 5):
                script.model(torch.full((2, 1), float(value))).sum().backward()
                script.step()
            assert not script.model._forward_pre_hooks
            return script.header.batches_digest

    assert digest(0) == digest(0) != digest(1)


def test_a_generator_is_not_changed_between_its_forward_and_backward_pass(script: Script) -> None:
    critic = nn.Linear(1, 1)
    generator, optimizers = script.model, [torch.optim.SGD(critic.parameters(), lr=0.1), script.optimizer]
    script.model, script.optimizer = nn.ModuleList([generator, critic]), optimizers
    script.join()
    weight = generator.weight.item()
    exchange(script.daemon.model_buffer)
    optimizers[0].step()
    assert generator.weight.item() == weight
    optimizers[1].step()
    assert generator.weight.item() == pytest.approx(weight + 1)


def test_early_stopping_has_no_vote_in_past_epochs(script: Script) -> None:
    node = script.join(before=100, target=300)
    script.train(node.loader(DataLoader(range(100), 10)))
    node.end_run(vote=True)
    script.header.command = Command.STOP
    node.finish()
    assert "EndRun" not in [type(frame).__name__ for frame in script.daemon.frames]


@pytest.mark.parametrize("by", ["sampler", "batch sampler"])
def test_a_pass_that_is_given_up_frees_its_iterator_and_so_its_workers_at_once(script: Script, by: str) -> None:
    """If the garbage collector frees it, torch waits 5 s for each worker."""
    node, data = script.join(target=64), range(64)
    if by == "sampler":
        loader = DataLoader(data, 8, sampler=node.sampler(data))
    else:
        loader = DataLoader(data, batch_sampler=node.loader(DataLoader(data, 8)).batch_sampler)
    gc.disable()
    try:
        next(batches := iter(loader))
        left = weakref.ref(batches)
        del batches
        assert left() is None
    finally:
        gc.enable()


class Rows(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(100))


@pytest.fixture
def optimizer() -> torch.optim.Optimizer:
    """An optimizer that has not joined: only its rate matters."""
    return torch.optim.SGD([nn.Parameter(torch.zeros(1))], lr=1.0)


def test_a_followed_schedule_is_where_the_run_is(script: Script, optimizer) -> None:
    node = script.join(before=30, target=100)
    script.header.global_steps = 3  # batches of ten, which nobody has said
    scheduler = node.follow(torch.optim.lr_scheduler.StepLR(optimizer, 3))
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.1)
    script.header.global_samples, script.header.global_steps = 60, 6
    optimizer.step()
    scheduler.step()
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.01)
    node.detach()
    for _ in range(3):  # it goes on alone
        optimizer.step()
        scheduler.step()
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.001)


@pytest.mark.filterwarnings("error")
def test_no_schedule_is_called_short_before_a_step_has_shown_the_batch(script: Script, optimizer) -> None:
    node = script.join(target=6400)
    scheduler = node.follow(torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=1.0, total_steps=100))
    script.header.global_samples, script.header.global_steps = 64, 1
    optimizer.step()
    scheduler.step()
    assert scheduler.last_epoch == 1


@pytest.mark.parametrize("made_after_join", [True, False])
def test_a_script_that_starts_again_has_the_rate_that_it_had(start: Start, tmp_path: Path, made_after_join) -> None:
    def life(restore: str, steps: int) -> float:
        daemon, run = start(state_folder=str(tmp_path), restore=restore), Training()
        scheduler = None if made_after_join else torch.optim.lr_scheduler.StepLR(run.optimizer, 30)
        node, header = run.join(batch_size=10), daemon.model_buffer.header
        header.target_samples, header.global_samples, header.global_steps = 1000, 10 * steps, steps
        node.follow(scheduler or torch.optim.lr_scheduler.StepLR(run.optimizer, 30))
        header.save_state = 1
        run.train()
        until(lambda: header.state_saved)
        node.detach()
        daemon.join()
        return float(run.optimizer.param_groups[0]["lr"])

    assert life("", 65) == pytest.approx(0.001)
    assert life(str(tmp_path / "state-1.pt"), 66) == pytest.approx(0.001)


@pytest.mark.parametrize("scale_lr", [False, True])
def test_epochs_are_those_of_the_run_at_each_step(script: Script, scale_lr: bool) -> None:
    place, rates = DataParallelRank(0, 2), []
    node = script.join(target=64_000, place=place, batch_size=10, dataset_size=6400, scale_lr=scale_lr)
    scheduler = node.follow(torch.optim.lr_scheduler.MultiStepLR(script.optimizer, [1, 2]), interval="epoch")
    for samples in (0, 6390, 6400, 12_790, 12_810):
        script.header.global_samples = samples
        script.backward([0])
        script.optimizer.step()
        rates.append(script.optimizer.param_groups[0]["lr"])
        if samples in (6390, 12_790):  # this node's passes end a little before those of the run
            scheduler.step()
    assert rates == pytest.approx([0.1, 0.1, 0.01, 0.01, 0.001])


def test_scale_lr_follows_the_nodes_and_the_progress_of_the_run(script: Script) -> None:
    script.optimizer, moved = torch.optim.SGD(script.model.parameters(), lr=1.0), []
    script.join(target=1000, place=DataParallelRank(0, 3), batch_size=2, scale_lr=True)
    for samples in (100, 200, 300, 400):
        script.header.global_samples, before = samples, script.model.weight.item()
        script.train([[0]])
        moved.append(before - script.model.weight.item())
    assert moved == pytest.approx([1, 2, 3, 3], abs=0.01)


@pytest.mark.parametrize("together", [False, True])
def test_a_loop_over_a_stream_ends_with_the_run_unless_nodes_step_together(start: Start, together: bool) -> None:
    daemon, node = start(), Training().join()
    node._loop.data.host = replace(node._loop.host, stops_alone=not together)
    daemon.model_buffer.header.command = Command.STOP
    assert len(list(node.shard(Rows()))) == (100 if together else 0)
    node.detach()


def test_a_mistyped_interval_is_named(script: Script, optimizer) -> None:
    with pytest.raises(ConfigError, match="interval='steps'"):
        script.join(dataset_size=10).follow(torch.optim.lr_scheduler.StepLR(optimizer, 3), interval="steps")


def test_epochs_can_be_followed_where_they_are_known(script: Script, optimizer) -> None:
    with pytest.raises(ConfigError, match="dataset_size"):
        script.join().follow(torch.optim.lr_scheduler.StepLR(optimizer, 3), interval="epoch")


def test_a_schedule_is_where_the_run_is(script: Script, optimizer) -> None:
    schedule = ProgressLR(optimizer, script.join(), lambda fraction: 1 - fraction)
    script.header.target_samples, script.header.global_samples = 1000, 750  # others have trained them
    optimizer.step()
    schedule.step()
    assert optimizer.param_groups[0]["lr"] == 0.25


@pytest.mark.parametrize(
    ("told", "of_the_run", "epoch"), [(100, 0, 2.5), (None, 50, 5.0), (100, 50, 2.5), (None, 0, None)]
)
def test_epochs_are_counted_by_the_scripts_data_else_by_the_runs(
    told: int | None, of_the_run: int, epoch: float | None
) -> None:
    header = new_header()
    header.global_samples, header.dataset_size = 250, of_the_run
    assert read_progress(header, told).epoch == epoch


def test_the_nodes_that_train_are_counted_once_the_daemon_has_told() -> None:
    header = new_header()
    assert read_progress(header, None).nodes == 1
    write_place(header, DataParallelRank(1, 3))
    assert read_progress(header, None).nodes == 3


def test_a_script_that_calls_join_keeps_its_saved_models_in_skipped_epochs(script: Script, tmp_path: Path) -> None:
    save = torch.save
    for epoch in range(3):
        torch.save("before the restart", tmp_path / f"{epoch}.pt")
    (tmp_path / "checkpoints/000001").mkdir(parents=True)  # the run has trained, but has no record of its files
    node = script.join(before=20, target=40, script_folder=str(tmp_path / "checkpoints/script-state"))
    loader = node.loader(DataLoader(range(10)))
    for epoch in range(3):
        script.train(loader)
        torch.save("after it", tmp_path / f"{epoch}.pt")
    assert [torch.load(tmp_path / f"{epoch}.pt") for epoch in range(3)] == ["before the restart"] * 2 + ["after it"]
    node.detach()
    assert torch.save is save

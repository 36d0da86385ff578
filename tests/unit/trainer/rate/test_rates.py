"""Schedulers have the rates of one machine however the script steps them; other rates are named."""

from __future__ import annotations

import math
import random
import select
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from adpsgd_node.model_buffer.header import DataParallelRank
from support.assigning_daemon import Script, scripts

pytestmark = pytest.mark.extended

SIZE, BATCH, EPOCHS = 240, 4, 4
TWO = DataParallelRank(0, 2)

EVERY = {"batch": 1, "step": 3, "fifth step": 15, "epoch": 0}
"""After how many batches of steps with three a scheduler is stepped."""


def linear(script: Script, every: int) -> Any:
    calls = EPOCHS * SIZE // BATCH // every if every else EPOCHS
    return lr_scheduler.LinearLR(script.optimizer, 1.0, 0.0, calls)


def train(
    script: Script, loader: DataLoader, after_batch: Callable[[int], object], after_epoch: Callable[[], object]
) -> list[float]:
    """Return for each step that changes the model the part of the run before it."""
    parts, batches = [], 0
    for _ in range(EPOCHS):
        for batch in loader:
            script.backward(batch)
            batches += 1
            if batches % 3 == 0:
                part = script.header.global_samples / (EPOCHS * SIZE)
                script.step()
                parts += [part] * (len(script.rates) - len(parts))
            after_batch(batches)
        after_epoch()
    return parts


@pytest.mark.parametrize("named", [False, True], ids=["found", "followed"])
@pytest.mark.parametrize("before", [0, 120, 600])
@pytest.mark.parametrize("others", [pytest.param(0, marks=pytest.mark.slow), 3])
@pytest.mark.parametrize("interval", EVERY)
def test_a_scheduler_has_the_rate_of_one_machine(
    script: Script, interval: str, others: int, before: int, named: bool
) -> None:
    every = EVERY[interval]
    scheduler, node = linear(script, every), script.join(before=before, target=EPOCHS * SIZE, place=TWO)
    loader, script.others = node.loader(DataLoader(range(SIZE), BATCH, shuffle=True)), others
    if named:
        node.follow(scheduler)
    with warnings.catch_warnings():
        warnings.filterwarnings("error", category=RuntimeWarning)
        warnings.filterwarnings("ignore", category=UserWarning)  # of torch, as a batch comes before the first step
        script.assign((before, EPOCHS * SIZE))
        parts = train(
            script,
            loader,
            lambda count: every and count % every == 0 and scheduler.step(),
            lambda: every or scheduler.step(),
        )
    expected = [0.1 * (1 - (part if every else int(part * EPOCHS) / EPOCHS)) for part in parts]
    # Between two calls the rate stays, and those for batches make up for the step before.
    lag = 0.1 * (1 + others) * (every * BATCH if every != 3 else 0) / (EPOCHS * SIZE) * (3 if every == 1 else 1)
    first = (
        5 if every == 15 and before else int(named and before > 0)
    )  # before the first call, nothing shows the interval
    assert script.rates[first:] == pytest.approx(expected[first:], abs=lag + 1e-9)
    assert len(parts) >= 6


def test_a_schedule_that_begins_later_counts_from_there(script: Script) -> None:
    warm_up = lr_scheduler.LinearLR(script.optimizer, 0.1, 1.0, 60)
    loader = script.join(target=2 * SIZE, place=TWO).loader(DataLoader(range(SIZE), BATCH, shuffle=True))
    script.others = 1
    for epoch in range(2):
        scheduler = lr_scheduler.CosineAnnealingLR(script.optimizer, 60) if epoch else warm_up
        for batch in loader:
            script.train([batch])
            scheduler.step()
    assert (warm_up.last_epoch, scheduler.last_epoch) == (60, pytest.approx(60, abs=2))


def test_without_a_target_a_schedule_stays_at_its_end(script: Script) -> None:
    scheduler = lr_scheduler.CosineAnnealingLR(script.optimizer, 40)
    script.join(batch_size=4, place=TWO)
    script.others = 1
    for _ in range(40):
        script.train([[0]])
        scheduler.step()
    assert script.rates[20:] == pytest.approx([0] * 20)


def test_a_scheduler_that_is_no_class_of_torch_follows_when_it_is_named(script: Script) -> None:
    class Counting:
        calls = 0

        def step(self) -> None:
            self.calls += 1

    scheduler = script.join(batch_size=4, before=40, place=TWO).follow(Counting())
    script.others = 1
    for _ in range(5):
        script.train([[0]])
        scheduler.step()
    assert scheduler.calls == 20


@pytest.mark.parametrize("how", ["scheduler", "scheduler in state", "by hand"])
def test_a_script_that_starts_again_has_the_rate_of_its_epoch(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, how: str
) -> None:
    def session(before: int, epochs: int, restore: str = "") -> list[float]:
        with scripts(monkeypatch) as script:
            scheduler = None if how == "by hand" else lr_scheduler.ExponentialLR(script.optimizer, 0.5)
            state = {"scheduler": scheduler} if "state" in how else {}
            node = script.join(before=before, target=4 * SIZE, state=state, restore=restore, state_folder=str(tmp_path))
            loader = node.loader(DataLoader(range(SIZE), 60, shuffle=True))
            for epoch in range(epochs):
                script.header.save_state = int(epoch == 2)
                script.train(loader)
                if scheduler is None:
                    script.optimizer.param_groups[0]["lr"] *= 0.5
                else:
                    scheduler.step()
            while script.header.state_saved < script.header.save_state:
                select.select([], [], [], 0.01)
            return script.rates

    assert session(0, 3)[::4] == [0.1, 0.05, 0.025]
    assert session(3 * SIZE, 4, str(tmp_path / "state-1.pt")) == [0.0125] * 4


@pytest.mark.parametrize(("by_metric", "expected"), [(False, 0.08), (True, 0.04)])
def test_a_replay_does_not_change_the_weight_decay_a_second_time(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, by_metric: bool, expected: float
) -> None:
    def last_decay(before: int, epochs: int, restore: str = "") -> float:
        with scripts(monkeypatch) as script:
            node = script.join(before=before, target=4 * SIZE, restore=restore, state_folder=str(tmp_path))
            loader = node.loader(DataLoader(range(SIZE), 60, shuffle=True))
            for epoch in range(epochs):
                if epoch and not (by_metric and restore):
                    script.optimizer.param_groups[0]["weight_decay"] *= 2
                script.header.save_state = int(epoch == 2)
                script.train(loader)
            while script.header.state_saved < script.header.save_state:
                select.select([], [], [], 0.01)
            return script.optimizer.param_groups[0]["weight_decay"]

    assert last_decay(0, 3) == 0.04
    assert last_decay(3 * SIZE, 4, str(tmp_path / "state-1.pt")) == expected


@pytest.mark.filterwarnings("ignore:The epoch parameter")
@pytest.mark.parametrize("skipped", [0, 2])
def test_a_scheduler_stays_at_the_epoch_that_the_script_gives_it(script: Script, skipped: int) -> None:
    scheduler = lr_scheduler.ExponentialLR(script.optimizer, 0.5)
    loader = script.join(before=skipped * SIZE, target=EPOCHS * SIZE).loader(DataLoader(range(SIZE), 60))
    for epoch in range(EPOCHS):
        script.train(loader)
        scheduler.step(epoch + 1)
    assert script.rates == [0.1 * 0.5**epoch for epoch in range(skipped, EPOCHS) for _ in range(4)]


def test_a_restored_scheduler_reaches_the_runs_step_before_the_script_trains(script: Script) -> None:
    scheduler = lr_scheduler.LambdaLR(script.optimizer, lambda step: 1 - step / 100)
    scheduler.last_epoch = 24
    loader = script.join(before=30 * 20, target=EPOCHS * SIZE).loader(DataLoader(range(SIZE), 20))
    script.node._loop.no_ops.skip_next(catching_up=True)  # as under --auto, where the first step is a no-op
    for batch in loader:
        script.train([batch])
        scheduler.step()
    assert script.rates[:2] == pytest.approx([0.07, 0.069])


@pytest.mark.parametrize(
    ("when", "nodes", "warns"), [("step", 2, True), ("step", 1, False), ("epoch", 2, False), ("progress", 2, False)]
)
def test_a_rate_that_is_set_by_hand_is_named_if_it_is_wrong(script: Script, when: str, nodes: int, warns: bool) -> None:
    node, group = script.join(target=EPOCHS * SIZE, place=DataParallelRank(0, nodes)), script.optimizer.param_groups[0]
    by_step = {"step": lambda count: 0.1 / count, "progress": lambda _: 0.1 * (1 - node.progress.fraction)}.get(when)
    with warnings.catch_warnings(record=True, action="always") as said:
        loader = node.loader(DataLoader(range(SIZE), BATCH))
        train(
            script,
            loader,
            lambda count: by_step and group.update(lr=by_step(count)),
            lambda: group.update(lr=group["lr"] / 2),
        )
    assert ["node.steps" in str(one.message) and "node.progress" in str(one.message) for one in said] == [True] * warns


@pytest.mark.parametrize(
    ("source", "prints_every", "warns"),
    [("own steps", 1, True), ("own steps", 20, True), ("progress", 1, False), ("earlier progress", 1, False)],
)
def test_a_script_that_prints_the_progress_is_judged_by_its_rates(
    script: Script, source: str, prints_every: int, warns: bool
) -> None:
    node, group = script.join(batch_size=4, target=4000, place=TWO), script.optimizer.param_groups[0]
    news, earlier = random.Random(0), 0.0
    with warnings.catch_warnings(record=True, action="always") as said:
        for step in range(100):
            fraction = node.progress.fraction if step % prints_every == 0 else 0.0
            part = {"own steps": step / 1000, "progress": fraction, "earlier progress": earlier}[source]
            group["lr"], earlier = 0.05 * (1 + math.cos(math.pi * part)), fraction
            script._before += news.choice([0, 0, 12])  # news of the other node arrives at some steps only
            script.train([[0]])
            script.header.global_steps = script.header.global_samples // 4
    assert ["is set by hand" in str(one.message) for one in said] == [True] * warns


def test_rates_as_tensors_follow_too(script: Script) -> None:
    script.optimizer.param_groups[0]["lr"] = torch.tensor(0.1)
    scheduler = lr_scheduler.StepLR(script.optimizer, 4)
    script.join(batch_size=4, place=TWO)
    script.others = 1
    for _ in range(2):
        script.train([[0]])
        scheduler.step()
    assert script.optimizer.param_groups[0]["lr"].item() == pytest.approx(0.01)


def test_training_at_rate_zero_is_a_warning(script: Script) -> None:
    script.optimizer.param_groups[0]["lr"] = 0.0
    script.join()
    with pytest.warns(RuntimeWarning, match="learning rate has been 0 for 20 steps"):
        script.train(range(20))

"""A script whose batch differs from the reference takes steps of the same effect per sample, and counts the run's."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR, StepLR
from torch.utils.data import DataLoader

from adpsgd_node.core.reference import StepSize
from support.assigning_daemon import Script
from support.counted_script import CountedScript, counted_scripts

pytestmark = pytest.mark.extended

FIRST = StepSize(batch=8, rate=0.1, epoch_steps=10, steps=40)
GAIN = {"rate_factor": 2.0, "weight": 1.0, "weighs_samples": 1, "reference": FIRST}


@pytest.fixture
def counted(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[CountedScript]:
    yield from counted_scripts(monkeypatch, tmp_path)


def applied_rates(script: Script, batches: Any, accumulation: int = 1) -> list[float]:
    """Train on a pass, and return by how much each step has moved the bias for each unit of its gradient."""
    script.optimizer.param_groups[0]["weight_decay"], rates = 0.0, []
    for count, batch in enumerate(batches, 1):
        script.backward(batch)
        if count % accumulation == 0:
            before = script.model.bias.item()
            script.step()
            rates.append(round((before - script.model.bias.item()) / accumulation, 3))
    return rates


@pytest.mark.parametrize(("batch", "accumulation", "rate"), [(8, 1, 0.2), (2, 1, 0.05), (2, 4, 0.2), (16, 1, 0.2)])
def test_a_smaller_step_lowers_the_factor_and_a_larger_one_does_not_raise_it(script, batch, accumulation, rate) -> None:
    loader = script.join(header_fields=GAIN).loader(DataLoader(range(80), batch))
    assert set(applied_rates(script, loader, accumulation)[2:]) == {rate}
    assert script.header.own_step_size[:3] == (batch * accumulation, 0.1, 80 // (batch * accumulation))


def test_neither_a_short_last_batch_nor_a_later_stage_changes_the_rate(script: Script) -> None:
    node = script.join(header_fields=GAIN)
    rates = applied_rates(script, node.loader(DataLoader(range(81), 8)))
    rates += applied_rates(script, node.loader(DataLoader(range(81), 2)))
    node.detach()
    rates += applied_rates(script, script.join(before=162, header_fields=GAIN).loader(DataLoader(range(81), 2)))
    assert set(rates) == {0.2}


def test_batches_of_varying_size_count_by_their_mean(script: Script) -> None:
    ends = list(itertools.accumulate([0, *[14, 2] * 5]))
    batches = [list(range(*span)) for span in itertools.pairwise(ends)]
    loader = script.join(header_fields=GAIN).loader(DataLoader(range(80), batch_sampler=batches))
    assert set(applied_rates(script, loader)) == {0.2}
    assert script.header.own_step_size.batch == 8


def test_a_script_without_a_known_batch_shows_the_rows_of_its_input(script: Script) -> None:
    script.join(header_fields=GAIN)
    assert set(applied_rates(script, range(15), accumulation=3)) == {0.2}
    assert script.header.own_step_size == StepSize(rows=3)


def test_the_samples_of_a_larger_batch_count_less(script: Script) -> None:
    node = script.join(header_fields=GAIN)
    loader = node.loader(DataLoader(range(80), 16))
    batches = itertools.chain.from_iterable(itertools.repeat(loader))
    for _ in itertools.islice(node.steps(40), 20):
        script.train([next(batches)])
    assert script.header.script_target == 40 * 8
    assert node.progress.weighted_samples == pytest.approx(20 * 8, abs=16)


@pytest.mark.parametrize("batch", [2, 8, 16])
def test_the_steps_of_the_option_are_those_of_the_reference(script: Script, batch: int) -> None:
    script.train(script.join(target_steps=25, header_fields={"reference": FIRST}).loader(DataLoader(range(80), batch)))
    assert script.header.script_target == 25 * 8


@pytest.mark.parametrize(("batch", "length"), [(2, 40), (2, 160), (16, 40), (16, 20)])
@pytest.mark.parametrize("kind", [CosineAnnealingLR, StepLR])
def test_a_schedule_is_as_long_as_on_the_first_node_with_a_constant_or_a_derived_length(
    script, kind, batch, length
) -> None:
    scheduler = kind(script.optimizer, length)
    loader = script.join(target=320, header_fields={"reference": FIRST}).loader(DataLoader(range(80), batch))
    for _ in range(2):
        for batch_of_data in loader:
            script.train([batch_of_data])
            scheduler.step()
    assert scheduler.last_epoch == length // 2


@pytest.mark.parametrize("others", [0, 1])
@pytest.mark.parametrize(
    ("head", "tail"),
    [
        ("for step in range(40):", "pass"),
        ("for step, _ in enumerate(range(40)):", "pass"),
        ("for step, _ in zip(range(40), iter(int, 1)):", "pass"),
        ("while step < 40:", "step += 1"),
    ],
)
def test_a_loop_with_a_smaller_batch_that_runs_out_of_steps_is_told_so(counted, head, tail, others) -> None:
    source = f"""
        step = 0
        {head}
            train()
            if step % 10 == 0:
                note(step)
            {tail}
    """
    with pytest.warns(RuntimeWarning, match="whose batch is larger"):
        counted.run(source, others=others, batch_size=2, header_fields={"reference": FIRST})
    assert counted.target == 40 * 8
    assert counted.noted == [0, 10, 20, 30]
    assert counted.steps == pytest.approx(40, abs=1)


@pytest.mark.parametrize(("batch", "length", "steps"), [(2, 160, 160), (16, 40, 20), (16, 20, 20)])
def test_a_counter_ends_after_the_samples_of_the_first_node(counted, batch, length, steps) -> None:
    source = f"for step in range({length}):\n    train()\n"
    counted.run(source, others=0, batch_size=batch, header_fields={"reference": FIRST})
    assert counted.target == 40 * 8
    assert counted.steps == pytest.approx(steps, abs=1)


def test_decoupled_decay_per_sample_is_that_of_the_reference(script: Script) -> None:
    script.optimizer = torch.optim.AdamW(script.model.parameters(), lr=0.1, weight_decay=0.5)
    script.join(batch_size=2, header_fields=GAIN)
    for _ in range(2):
        before = script.model.bias.item()
        (0 * script.model(torch.ones(1, 1))).sum().backward()
        script.step()
    assert script.model.bias.item() / before == pytest.approx(1 - 2.0 * 0.1 * 0.5 / 4)


def test_a_long_first_step_after_overflows_is_not_taken_for_a_larger_batch(script: Script, recwarn) -> None:
    schedule = CosineAnnealingLR(script.optimizer, 40)
    loader = script.join(header_fields=GAIN, before=40, target=320).loader(DataLoader(range(80), 8))
    positions = []
    for number, batch in enumerate(itertools.chain(loader, loader)):
        script.backward(batch)
        if number >= 2:  # a `GradScaler` skips the first steps
            script.step()
        schedule.step()
        positions.append(schedule.last_epoch)
    assert positions[:6] == sorted(positions[:6])
    assert not [one for one in recwarn if "is written for" in str(one.message)]

"""With the gain, a script's steps have a higher rate, and its epochs and schedule follow the weighted samples."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest
import torch
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader

from adpsgd_node.trainer import node as node_module
from support.assigning_daemon import Script

SIZE, BATCH, EPOCHS = 400, 4, 3


class Weighted(Script):
    """A script on one of two equal nodes with a gain of 1.5, so that a sample counts 0.75."""

    def start(self, *, others: float) -> DataLoader:
        """others: samples that the other node really trains for each of this one."""
        plain = node_module.Node.__init__

        def with_gain(node, connection, *args):
            connection.model_buffer.header.rate_factor, connection.model_buffer.header.weight = 1.5, 0.75
            plain(node, connection, *args)

        self._patch.setattr(node_module.Node, "__init__", with_gain)
        self.others = others
        self.join(target=10 * SIZE)
        self.header.weighted_target = EPOCHS * SIZE
        self.assign((0, 10 * SIZE))
        return self.node.loader(DataLoader(range(SIZE), BATCH))

    def step(self) -> None:
        super().step()
        own = self.header.samples
        self.header.weighted_samples = own - self.header.extra_samples + int(0.75 * self.others * own)


@pytest.fixture
def script(monkeypatch) -> Iterator[Weighted]:
    with contextlib.ExitStack() as closing:
        yield Weighted(monkeypatch, closing)


def test_rate_and_weight_decay_grow_during_the_step_only(script: Weighted) -> None:
    batch = next(iter(script.start(others=1)))
    before = script.model.weight.item()
    script.backward(batch)
    script.step()
    assert before - script.model.weight.item() == pytest.approx(1.5 * 0.1 * (1 + 0.01 * before))
    assert script.optimizer.param_groups[0]["lr"] == 0.1


@pytest.mark.parametrize(("weighs_samples", "extra"), [(1, BATCH * (2 * 0.25 + 2 * 0.5)), (0, BATCH * 4 * 0.25)])
def test_steps_beyond_the_daemons_limit_have_the_scripts_rate(script: Weighted, weighs_samples: int, extra: float):
    batches, factors = iter(script.start(others=1)), []
    script.header.gain_until, script.header.weighs_samples = 2, weighs_samples
    for _ in range(4):
        before = script.model.weight.item()
        script.backward(next(batches))
        script.step()
        factors.append((before - script.model.weight.item()) / (0.1 * (1 + 0.01 * before)))
    assert factors == pytest.approx([1.5, 1.5, 1, 1], rel=1e-4)
    assert script.header.extra_samples == extra


def test_epochs_and_schedule_follow_the_weighted_samples(script: Weighted) -> None:
    loader, steps = script.start(others=1), EPOCHS * SIZE // BATCH
    scheduler = torch.optim.lr_scheduler.LambdaLR(script.optimizer, lambda step: max(0.0, 1 - step / steps))
    lengths = []
    for _ in range(EPOCHS):
        lengths.append(0)
        for batch in loader:
            script.backward(batch)
            script.step()
            scheduler.step()
            lengths[-1] += 1
    assert lengths == pytest.approx([SIZE / BATCH / 1.5] * EPOCHS, abs=1.5)
    assert script.rates == pytest.approx([0.1 * (1 - 1.5 * step / steps) for step in range(sum(lengths))], abs=1e-3)
    assert max(script.trained.values()) - min(script.trained.values()) <= 1
    assert (script.node.progress.fraction, script.node.progress.epoch) == pytest.approx((1, EPOCHS), abs=0.02)


def test_if_the_other_node_has_stopped_an_epoch_still_ends_with_the_loader(script: Weighted) -> None:
    loader = script.start(others=0)
    assert [script.train(loader) for _ in range(EPOCHS)] == [len(loader)] * EPOCHS
    assert script.node.progress.weighted_samples == EPOCHS * SIZE


def test_an_ema_keeps_the_horizon_that_it_has_on_one_machine(script: Weighted) -> None:
    average = AveragedModel(script.model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
    loader = script.start(others=1)
    for batch in loader:
        script.backward(batch)
        script.step()
        average.update_parameters(script.model)
    assert int(average.n_averaged) == pytest.approx(len(loader), abs=3)

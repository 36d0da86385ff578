"""What a script does to its weights by hand counts once for each step of the run, and not again in catching up."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import torch
from torch import nn

from adpsgd_node.trainer.dry.held_weights import RESTORE_EVERY, HeldWeights
from support.counted_script import CountedScript, counted_scripts

CHANGES = {
    "in place": "weight.data.mul_(0.99)",
    "other memory": "weight.data = weight.data * 0.99",
    "hook": "step or optimizer.register_step_post_hook(lambda *_: weight.data.mul_(0.99))",
}
SOURCE = """
    weight = script.model.weight
    weight.data.fill_(1)
    optimizer.param_groups[0]["lr"] = 1e-9
    for step in range({steps}):
        {before}
        train()
        note((script.header.step, weight.item()))
        {change}
"""


@pytest.fixture
def counted(monkeypatch, tmp_path) -> Iterator[CountedScript]:
    yield from counted_scripts(monkeypatch, tmp_path)


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_a_script_that_catches_up_leaves_the_runs_model_as_it_is(counted: CountedScript, change: str) -> None:
    counted.run(SOURCE.format(steps=400, before="", change=change), before=300)
    at_first_real_step = next(weight for made, weight in counted.noted if made)
    assert at_first_real_step > 0.98


def test_between_real_steps_each_iteration_has_its_change(counted: CountedScript) -> None:
    counted.run(SOURCE.format(steps=100, before="", change=CHANGES["in place"]), others=3)
    made, weight = counted.noted[80]
    assert made < 30
    assert weight == pytest.approx(0.99**80, rel=0.011)


def test_a_node_that_has_stood_still_makes_up_only_for_a_few_changes(counted: CountedScript) -> None:
    before = "step == 20 and script.let_others_train(900)"
    counted.run(SOURCE.format(steps=1000, before=before, change="weight.data.mul_(0.999)"))
    assert counted.noted[900][1] > 0.999**350


def test_the_final_model_stays_in_the_steps_after_the_finish(counted: CountedScript) -> None:
    counted.run(SOURCE.format(steps=200, before="", change=CHANGES["in place"]), target=20)
    weights = [weight for _, weight in counted.noted_after_finish]
    assert len(weights) > 150
    assert weights[-1] >= 0.989 * weights[0]


def test_a_change_that_no_watched_element_shows_is_undone_too() -> None:
    weight = nn.Parameter(torch.zeros(1000))
    held = HeldWeights([weight], [])
    for _ in range(RESTORE_EVERY):
        held.hold()
        weight.data[1] += 1
    assert weight[1] == 1
    held.release()
    assert not weight.any()


def test_the_weights_of_another_mode_of_a_schedule_free_optimizer_stay() -> None:
    weight = nn.Parameter(torch.zeros(4, 3, 2, 2).to(memory_format=torch.channels_last))
    optimizer = torch.optim.SGD([{"params": [weight], "train_mode": False}])
    held = HeldWeights([weight], [optimizer])
    held.hold()
    optimizer.param_groups[0]["train_mode"] = True
    weight.data += 1
    held.hold()
    assert (weight == 1).all()

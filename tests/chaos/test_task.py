"""Check that the suite's tasks learn, and that a plan of no duration makes the nodes train as fast as they can."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch

from chaos.plan import BATCH, TaskName
from chaos.task import make_task
from chaos.trainer import Pace

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("name", TaskName)
def test_a_few_steps_lower_the_loss_on_held_out_data(name: TaskName) -> None:
    task = make_task(name, 0, BATCH[name], steady=False)
    optimizer = task.optimizer()
    task.begin(0)
    _, before = task.evaluate()
    task.model.train()
    for _ in range(30):
        optimizer.zero_grad()
        task.backward(task.model)
        optimizer.step()
    assert task.evaluate()[1] < 0.9 * before


def test_a_seed_gives_every_node_the_same_language_model() -> None:
    one, same, other = (make_task(TaskName.CHAR_LM, seed, 1, steady=False).model.state_dict() for seed in (1, 1, 2))
    assert all(torch.equal(one[key], same[key]) for key in one)
    assert not torch.equal(one["embed.weight"], other["embed.weight"])


def test_nodes_pause_only_while_there_is_a_plan_to_keep(tmp_path: Path) -> None:
    path = tmp_path / "pace.json"
    pace = Pace(path)
    assert pace.pause_s(0.0) > 0
    path.write_text(json.dumps({"begin_s": 0.0, "duration_s": 0.0, "fractions": [0.0, 1.0]}))
    assert pace.pause_s(0.5) == 0

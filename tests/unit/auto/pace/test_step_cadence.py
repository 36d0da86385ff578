"""A script without a loader trains on no batch twice, wherever its dry iterations fall."""

from __future__ import annotations

import pytest

from support.counted_script import CountedScript, counted_scripts

counted = pytest.fixture(counted_scripts)

SOURCE = """
import torch
from adpsgd_node.trainer.dry.iterations import ITERATIONS
for step in range(40):
    for _ in range(2):
        batch = torch.rand(1, 1, dtype=torch.float64)
        script.model(batch.float()).sum().backward()
        if ITERATIONS.backward_weight:
            note(batch.item())
    if step == 0:
        script.let_others_train(10)
    update()
"""


def test_no_batch_is_drawn_again_when_the_micro_batches_become_known(counted: CountedScript) -> None:
    counted.run(SOURCE, others=1)
    assert len(set(counted.noted)) == len(counted.noted) > 10

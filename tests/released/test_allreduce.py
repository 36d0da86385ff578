"""A trainer of an earlier version and one of ours average gradients: they connect in one way, whoever is first."""

from __future__ import annotations

import numpy as np
import pytest

from adpsgd_node.checkpoint.model_file import read_tensors
from support import torch_trainer
from support.node_process import Nodes
from support.released import end_of, released_program

pytestmark = pytest.mark.extended

BEFORE = "317493d1b21daa56b4a118cd66b28549175c65cd"
"""The last commit whose trainers say nothing of what fails while they meet."""


@pytest.mark.timeout(500)
@pytest.mark.parametrize("first", ["earlier", pytest.param("ours", marks=pytest.mark.campaign)])
async def test_they_train_one_run_to_its_end(nodes: Nodes, first: str) -> None:
    earlier = released_program(BEFORE)
    options = ("--algorithm=allreduce", "--world-size=2", "--samples=800")
    started = []
    for number, version in enumerate([first, "ours" if first == "earlier" else "earlier"]):
        started.append(
            nodes.start(
                f"n{number}",  # ranks follow the names
                *options,
                script=[torch_trainer.__file__, "--log=LOG", f"--seed={number}"],
                seeds=[(await node.up()).self_member.address for node in started],
                environment={"PYTHONPATH": str(earlier)} if version == "earlier" else {},
            )
        )
    for node in started:
        assert await end_of(node) == 0, node.text()
    one, other = (read_tensors(node.model) for node in started)
    assert all(np.array_equal(one[name], other[name]) for name in one)

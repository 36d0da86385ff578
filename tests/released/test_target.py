"""Nodes of an earlier release found a run with a target of 0 samples when they have none: ours give it theirs."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from support.node_process import Nodes, trainer
from support.released import TRAINER, released_program

SILENT = "317493d1b21daa56b4a118cd66b28549175c65cd"
"""The last commit whose nodes found a run with a target of 0 samples when their options have none."""
TARGET = 1_600


@pytest.fixture(scope="module")
def silent() -> Path:
    return released_program(SILENT)


@pytest.mark.slow
@pytest.mark.parametrize("order", [("old", "new"), ("new", "old")], ids=["old-seeds", "new-seeds"])
async def test_a_run_that_an_earlier_node_began_without_a_target_takes_ours(
    nodes: Nodes, silent: Path, order: tuple[str, str]
) -> None:
    loaded = nodes.folder / "new-has-its-model"
    scripts = {"old": [str(silent / TRAINER), "--log=LOG"], "new": [*trainer(), f"--attach-when={loaded}"]}
    seeds: list[str] = []
    for name in order:
        node = nodes.start(
            name,
            *([f"--samples={TARGET}"] if name == "new" else []),
            script=scripts[name],
            seeds=seeds,
            environment={"PYTHONPATH": str(silent)} if name == "old" else {},
        )
        seeds = [(await node.up()).self_member.address]
        if name == order[0] == "old":  # else the other one has named the target before the run begins
            await node.training()
    old = nodes.started["old"]
    await old.wait_for(lambda s: s.samples_target == TARGET, "the target")
    loaded.touch()
    assert await asyncio.gather(*(node.ended() for node in nodes.started.values())) == [0, 0]

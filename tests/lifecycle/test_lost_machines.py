"""The survivors of a run count neither the votes of the dead, nor their last samples again: whole nodes."""

from __future__ import annotations

import asyncio
import time
from collections import Counter

import pytest
import torch
from torch.utils.data import DataLoader

import adpsgd_node
from adpsgd_node.checkpoint.model_file import read_metadata
from lifecycle.machine import Machine, virtual_machine
from lifecycle.memory_life import MemoryLife

pytestmark = pytest.mark.extended

BATCH, DATASET, EPOCHS = 8, 800, 3
TARGET = EPOCHS * DATASET
KILL_AFTER_STEPS = 17
"""A node has then just reported all of its samples."""


class Run:
    """Nodes of which some are killed."""

    def __init__(self, machine: Machine, *, votes: bool) -> None:
        self.trained: dict[str, list[int]] = {}
        """The samples of each node's steps."""
        self._machine, self._votes, self._killed = machine, votes, False

    async def carry_out(self, names: str, survivors: int = 1, steps: int = KILL_AFTER_STEPS) -> int:
        """Kill all but the first nodes, and wait for the end of these; return the samples that the run has counted."""
        lives = [self._start(name, 7400 + index) for index, name in enumerate(names)]
        while min(len(self.trained.get(name, ())) for name in names) < steps * BATCH:
            await asyncio.sleep(0.1)  # between two looks, in virtual time
        for life in lives[survivors:]:
            await life.kill()
        self._killed = True
        for life in lives[:survivors]:
            await life.ended(900.0)
            assert life.code == 0
        return int(read_metadata(self._machine.folder / "a" / "model.safetensors")["samples"])

    def _start(self, name: str, port: int) -> MemoryLife:
        options = {
            "membership": "local",
            "epochs": EPOCHS,
            "listen": f"127.0.0.1:{port}",
            "seeds": None if name == "a" else "127.0.0.1:7400",
            "output": self._machine.folder / name,
        }
        return MemoryLife(self._machine, name, options, [__file__], main=lambda *_: self._train(name))

    def _train(self, name: str) -> None:
        model = torch.nn.ParameterDict({"weight": torch.nn.Parameter(torch.ones(4))})
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        trained = self.trained[name] = []
        with adpsgd_node.join(model, optimizer) as node:
            loader = node.loader(DataLoader(range(DATASET), batch_size=BATCH, shuffle=True))
            for batch in (batch for _ in range(EPOCHS) for batch in loader):
                before = node.step
                optimizer.zero_grad()
                (model["weight"] - batch.float().mean()).square().sum().backward()
                optimizer.step()
                trained += batch.tolist() * (node.step - before)
                time.sleep(0.1)  # stands for computation
                if self._votes and self._killed:
                    node.end_run(vote=True)
                if node.should_stop:
                    break


@pytest.mark.parametrize("names", ["ab", "abc"])
def test_early_stopping_ends_the_survivor_but_not_the_run_of_the_silent_nodes(names: str) -> None:
    with virtual_machine() as machine:
        assert machine.loop.run_until_complete(Run(machine, votes=True).carry_out(names)) < 0.9 * TARGET
    assert "The run stays open: the same" in "\n".join(machine.log)
    assert not machine.defects


@pytest.mark.slow
def test_a_node_that_is_left_alone_reaches_the_target() -> None:
    with virtual_machine() as machine:
        assert machine.loop.run_until_complete(Run(machine, votes=False).carry_out("abc")) == TARGET
    assert not machine.defects


@pytest.mark.slow
def test_the_last_epoch_is_whole_after_a_kill() -> None:
    with virtual_machine() as machine:
        run = Run(machine, votes=False)
        samples = machine.loop.run_until_complete(run.carry_out("abc", survivors=2, steps=KILL_AFTER_STEPS + 2))
    times = Counter(sample for trained in run.trained.values() for sample in trained)
    assert times.total() > TARGET, "nothing was trained again"
    assert min(times[sample] for sample in range(DATASET)) == EPOCHS
    assert samples < times.total()
    assert not machine.defects

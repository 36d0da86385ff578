"""Scripts that end before the run's target leave the run open, and slow ones are waited for: whole nodes."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import pytest
import torch
from torch.utils.data import DataLoader

import adpsgd_node
from adpsgd_node.checkpoint.model_file import read_metadata
from lifecycle.machine import Machine, virtual_machine
from lifecycle.memory_life import MemoryLife

pytestmark = pytest.mark.extended

BATCH, DATASET, EPOCHS = 8, 160, 6
TARGET = EPOCHS * DATASET
ADDRESSES = {"a": "127.0.0.1:7400", "b": "127.0.0.1:7401"}


@dataclass(frozen=True)
class Job:
    """What one start of a script does."""

    epochs: int = EPOCHS
    most_steps: float = math.inf
    """Its time limit."""
    last_validation_s: float = 0.0
    load_s: float = 0.0


class Run:
    """The nodes a and b, which can be started several times."""

    def __init__(self, machine: Machine) -> None:
        self.trained: list[int] = []
        """The samples of all steps that have changed a model."""
        self._note_trained = self.trained.extend
        """A restart would take a list that the loop itself extends for the script's history, and restore it."""
        self.adam_steps: dict[str, int] = {}
        """Steps in each node's optimizer state when its script last joined."""
        self._machine, self._folder = machine, machine.folder

    def start(self, name: str, job: Job, **options: object) -> MemoryLife:
        given = {
            "run": "open",
            "membership": "local",
            "epochs": EPOCHS,
            "cold_start_timeout_s": 5,
            "finish_timeout_s": 5,
            "listen": ADDRESSES[name],
            "seeds": None if name == "a" else ADDRESSES["a"],
            "output": self._folder / name,
        }
        return MemoryLife(self._machine, name, given | options, [__file__], main=lambda *_: self._train(name, job))

    async def carry_out(self, steps: int | None = None, code: int = 0, **jobs: Job) -> str:
        """Start these nodes, wait until all have ended with `code`, and return their log. steps: instead of epochs."""
        options = {} if steps is None else {"epochs": None, "steps": steps}
        first = len(self._machine.log)
        for life in [self.start(name, job, **options) for name, job in jobs.items()]:
            await life.ended(900.0)
            assert life.code == code
        return "\n".join(self._machine.log[first:])

    def model_samples(self, name: str) -> int:
        return int(read_metadata(self._folder / name / "model.safetensors")["samples"])

    def _train(self, name: str, job: Job) -> None:
        time.sleep(job.load_s)  # stands for loading data
        model = torch.nn.ParameterDict({"weight": torch.nn.Parameter(torch.ones(4))})
        optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
        with adpsgd_node.join(model, optimizer) as node:
            self.adam_steps[name] = sum(int(state["step"]) for state in optimizer.state.values())
            loader = node.loader(DataLoader(range(DATASET), batch_size=BATCH, shuffle=True))
            for batch in (batch for _ in range(job.epochs) for batch in loader):
                before = node.step
                optimizer.zero_grad()
                (model["weight"] - batch.float().mean()).square().sum().backward()
                optimizer.step()
                self._note_trained(batch.tolist() * (node.step - before))
                time.sleep(0.2)  # stands for computation
                if node.step >= job.most_steps:
                    break
            with node.busy("validation"):
                time.sleep(job.last_validation_s)


def play(story: Callable[[Run], Awaitable[None]]) -> None:
    """Run a story about a run in virtual time."""
    with virtual_machine() as machine:
        try:
            machine.loop.run_until_complete(story(Run(machine)))
        finally:
            print(*machine.log, sep="\n")  # pytest shows this if the test fails
    assert not machine.defects


def assert_each_sample_is_trained_once_per_epoch(run: Run) -> None:
    assert Counter(Counter(run.trained).values()) == {EPOCHS: DATASET}


@pytest.mark.parametrize("late", ["a", pytest.param("b", marks=pytest.mark.slow)])
def test_the_same_command_continues_a_run_whose_scripts_have_left_at_their_time_limit(late: str) -> None:
    async def story(run: Run) -> None:
        log = await run.carry_out(a=Job(most_steps=20), b=Job(most_steps=25))
        assert log.count("The run stays open: the same command continues it") == 2
        assert run.model_samples("a") == run.model_samples("b") == 45 * BATCH
        log = await run.carry_out(**{"a": Job(), "b": Job(), late: Job(load_s=3.0)})
        assert run.adam_steps == {"a": 20, "b": 25}
        assert log.count("training is finished") == 2
        assert_each_sample_is_trained_once_per_epoch(run)
        assert "the run 'open' is finished" in await run.carry_out(code=16, a=Job())

    play(story)


@pytest.mark.slow
def test_a_node_that_leaves_at_its_time_limit_gets_the_model_of_those_that_train_on() -> None:
    async def story(run: Run) -> None:
        log = await run.carry_out(a=Job(most_steps=10), b=Job())
        assert log.count("training is finished") == 2
        assert run.model_samples("a") == TARGET
        assert "the run 'open' is finished" in await run.carry_out(code=16, a=Job())

    play(story)


@pytest.mark.slow
def test_a_node_continues_an_open_run_beside_one_that_stays() -> None:
    async def story(run: Run) -> None:
        staying, leaving = run.start("a", Job(most_steps=20), stay=True), run.start("b", Job(most_steps=25))
        assert await leaving.ended(300.0)
        assert "training is finished" in await run.carry_out(b=Job())
        assert_each_sample_is_trained_once_per_epoch(run)
        staying.terminate()
        assert await staying.ended(60.0)

    play(story)


def test_a_script_with_fewer_epochs_than_the_run_is_told_that_it_trains_nothing_more() -> None:
    async def story(run: Run) -> None:
        await run.carry_out(a=Job(epochs=2))
        assert "This node has trained nothing since its start" in await run.carry_out(a=Job(epochs=2))
        assert run.model_samples("a") == 2 * DATASET
        assert "training is finished" in await run.carry_out(a=Job())
        assert_each_sample_is_trained_once_per_epoch(run)

    play(story)


def test_nodes_wait_for_one_that_has_said_that_it_is_busy_for_longer_than_the_finish_timeout() -> None:
    async def story(run: Run) -> None:
        log = await run.carry_out(a=Job(), b=Job(last_validation_s=15.0))
        assert "waits for nodes whose scripts are busy: b" in log
        assert log.count("training is finished") == 2

    play(story)


def test_steps_end_the_run_and_only_more_steps_train_it_longer() -> None:
    async def story(run: Run) -> None:
        assert "training is finished" in await run.carry_out(steps=25, a=Job())
        assert "with --steps above 25" in await run.carry_out(steps=25, code=16, a=Job())
        assert len(run.trained) == 25 * BATCH
        assert "training is finished" in await run.carry_out(steps=40, a=Job())
        assert Counter(Counter(run.trained).values()) == {2: DATASET}

    play(story)


def test_a_retyped_target_shortens_an_open_run() -> None:
    async def story(run: Run) -> None:
        assert "The run stays open" in await run.carry_out(steps=60, a=Job(most_steps=10))
        log = await run.carry_out(steps=30, a=Job())
        assert "another target than at its previous start" in log
        assert "training is finished" in log
        assert 30 * BATCH <= len(run.trained) <= 32 * BATCH

    play(story)

"""A late script holds no node back, and one that has failed after its loop runs again: whole nodes in virtual time."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader

import adpsgd_node
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from adpsgd_node.daemon.status import hang_detector
from adpsgd_node.trainer.data import assigned_samples
from adpsgd_node.trainer.node import noticed_pause
from lifecycle.machine import Machine, virtual_machine
from lifecycle.memory_life import MemoryLife

pytestmark = pytest.mark.extended

EPOCHS = 4
ADDRESSES = {"a": "127.0.0.1:7400", "b": "127.0.0.1:7401"}


@dataclass(frozen=True)
class Job:
    """What one start of a script does."""

    hangs_in: str = ""
    """Where it hangs in its second epoch: in a "step", a "validation", or a validation of "other weights"."""
    hang_s: float = 35.0
    epochs: int = EPOCHS
    fails: bool = False
    keeps_best: bool = False
    dtype: torch.dtype = torch.float32


class Run:
    """The nodes a and b, which can be started several times."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.saved: dict[str, list[float]] = {}
        """The model that each script has had after its loop."""
        self.steps: dict[str, int] = {}

    def start(self, name: str, job: Job, *arguments: str, **options: object) -> MemoryLife:
        given = {
            "membership": "local",
            "epochs": EPOCHS,
            "max_restarts": 0,
            "finish_timeout_s": 10,
            "listen": ADDRESSES[name],
            "seeds": None if name == "a" else ADDRESSES["a"],
            "output": self.machine.folder / name,
        }
        script = [__file__, *arguments]
        return MemoryLife(self.machine, name, given | options, script, main=lambda *_: self._train(name, job))

    def model(self, name: str) -> list[float]:
        return load_file(self.machine.folder / name / "model.safetensors")["weight"].tolist()

    def said(self, text: str) -> int:
        return sum(text in line for line in self.machine.log)

    def _train(self, name: str, job: Job) -> None:
        model = torch.nn.ParameterDict({"weight": torch.nn.Parameter(torch.ones(4, dtype=job.dtype))})
        optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
        with adpsgd_node.join(model, optimizer) as node:
            loader = node.loader(DataLoader(range(160), batch_size=8, shuffle=True))
            for epoch in range(job.epochs):
                hangs_in = job.hangs_in * (epoch == 1)
                for index, batch in enumerate(loader):
                    optimizer.zero_grad()
                    (model["weight"] - batch.float().mean()).square().sum().backward()
                    time.sleep(job.hang_s if (hangs_in, index) == ("step", 2) else 0.2)  # stands for computation
                    optimizer.step()
                with noticed_pause(node, "validation"), contextlib.ExitStack() as undo:
                    if hangs_in == "other weights":
                        undo.callback(model.load_state_dict, {"weight": model["weight"].detach().clone()})
                        model.load_state_dict({"weight": torch.full((4,), -50.0)})
                    time.sleep(job.hang_s if hangs_in in ("validation", "other weights") else 0.1)
                if job.keeps_best:  # the first epoch is the best, except for evaluations that come too late
                    node.keep_best(epoch - 100 * bool(self.saved))
        if job.fails:
            raise OSError("the script cannot save")
        self.saved[name], self.steps[name] = model["weight"].tolist(), node.step


async def code_of(life: MemoryLife) -> int | None:
    await life.ended(300.0)
    return life.code


def play(story: Callable[[Run], Awaitable[None]]) -> None:
    with virtual_machine() as machine, patch.object(assigned_samples, "POLL_S", 0.1):  # saves processor time
        try:
            machine.loop.run_until_complete(story(Run(machine)))
        finally:
            print(*machine.log, sep="\n")  # pytest shows this if the test fails
    assert not machine.defects


@pytest.mark.parametrize(
    "late",
    [
        Job("step"),
        Job("other weights"),
        Job("validation", keeps_best=True),
        pytest.param(Job("validation"), marks=pytest.mark.slow),
        pytest.param(Job("step", dtype=torch.bfloat16), marks=pytest.mark.slow),
    ],
    ids=["step", "other weights", "best", "validation", "copied model"],
)
def test_a_node_ends_without_a_late_script_which_then_gets_the_same_model(late: Job) -> None:
    async def story(run: Run) -> None:
        a, b = run.start("a", Job(keeps_best=late.keeps_best, dtype=late.dtype)), run.start("b", late)
        assert await code_of(a) == 0
        assert list(run.saved) == ["a"]
        result = pytest.approx(run.saved["a"], rel=1e-3)
        assert run.model("b") == result
        assert min(run.saved["a"]) > 1, "the loaded weights are not in the run's model"
        assert await code_of(b) == 0
        assert (run.saved["b"], run.model("b")) == (result, result)

    play(story)


def test_a_hang_in_a_validation_is_named_on_all_nodes_and_leaves_a_run_before_its_target_open(monkeypatch) -> None:
    monkeypatch.setattr(hang_detector, "explain_hang", lambda *_: "")  # the script has no process of its own

    async def story(run: Run) -> None:
        a, b = run.start("a", Job(epochs=2)), run.start("b", Job("validation", hang_s=80.0))
        assert await code_of(a) == 0
        assert run.said("the script hangs on b") == 2
        assert await code_of(b) == 0
        assert run.said("The run stays open") == 2

    play(story)


@pytest.mark.slow
def test_a_script_that_validates_before_the_target_trains_on_although_another_has_left_its_loop() -> None:
    async def story(run: Run) -> None:
        a, b = run.start("a", Job(epochs=2)), run.start("b", Job("validation", hang_s=20.0))
        assert (await code_of(a), await code_of(b)) == (0, 0)
        assert run.said("training is finished") == 2

    play(story)


@pytest.mark.parametrize(
    ("first", "options"),
    [
        (Job(fails=True, keeps_best=True), {}),
        (Job("step", hang_s=1000.0), {}),
        pytest.param(Job(fails=True), {"max_restarts": 1}, marks=pytest.mark.slow),
        pytest.param(Job(fails=True), {"algorithm": "d-psgd"}, marks=pytest.mark.slow),
    ],
    ids=["failed", "hung and stopped", "failed twice", "d-psgd"],
)
def test_a_script_that_has_not_ended_well_runs_once_more_without_any_other_node(first: Job, options: dict) -> None:
    async def story(run: Run) -> None:
        sound = Job(keeps_best=first.keeps_best)
        a, b = run.start("a", sound, **options), run.start("b", first, **options)
        assert await code_of(a) == 0
        if first.hangs_in:
            b.terminate()
        assert await code_of(b) == (1 if first.fails else UNFINISHED_EXIT_CODE)
        assert run.said("the same command runs it again") == 1
        written = (model := run.machine.folder / "b" / "model.safetensors").stat().st_mtime_ns

        assert await code_of(run.start("b", sound, "--fold=1", **options)) == 16
        assert await code_of(run.start("b", sound, **options)) == 0
        assert (run.saved.pop("b"), run.steps["b"]) == (pytest.approx(run.saved["a"], rel=1e-3), 0)
        assert model.stat().st_mtime_ns == written
        assert await code_of(run.start("b", sound, **options)) == 16
        assert "b" not in run.saved

    play(story)


def test_a_first_machine_that_returns_to_nobody_warns_that_the_run_may_be_finished() -> None:
    async def story(run: Run) -> None:
        a, b = run.start("a", Job()), run.start("b", Job())
        await a.ended(5.0)
        a.terminate()
        assert (await code_of(a), await code_of(b)) == (UNFINISHED_EXIT_CODE, 0)
        assert await code_of(run.start("a", Job(), cold_start_timeout_s=2)) == 0
        assert run.said("none of the run's other nodes answers (b)") == 1

    play(story)

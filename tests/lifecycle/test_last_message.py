"""However a node ends, its last message says what the user has and what to type next: whole nodes, in virtual time."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import signal
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
import torch

import adpsgd_node
from adpsgd_cli.node.ended import last_ended, what_is_left
from adpsgd_cli.node.lookup import NodeSelector
from adpsgd_node import errors
from adpsgd_node.config import runtime_dir
from adpsgd_node.daemon.app import App
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from adpsgd_node.daemon.control import node_files
from adpsgd_node.daemon.run.next_commands import StartCommand
from adpsgd_node.daemon.status.verdict import judge_end
from lifecycle import memory_life
from lifecycle.machine import LIFE, Machine, ProcessEnd, virtual_machine
from lifecycle.memory_life import MemoryLife

pytestmark = pytest.mark.extended

COMMAND = "adpsgd-node up --name a train.py"
BATCH, STEPS = 10, 20
CONTINUE, FIX = f"To continue the run, type: {COMMAND}", f"After you have fixed the cause, type: {COMMAND}"
LONGER = f"To train longer, raise the run's target (the script's length, or --epochs), and type: {COMMAND}"
ERRORS = {
    kind.exit_code: kind
    for _, kind in inspect.getmembers(errors, inspect.isclass)
    if "exit_code" in vars(kind) and kind.exit_code
}
"""An error for each exit code."""


def train(most_steps: int = STEPS, *, finishes: bool = True) -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with adpsgd_node.join(model, optimizer, batch_size=BATCH) as node:
        while not node.should_stop and node.step < most_steps:
            optimizer.zero_grad()
            model(torch.ones(BATCH, 1)).square().mean().backward()
            optimizer.step()
            time.sleep(0.2)  # stands for computation
        if not finishes:
            node.detach()


class Lone:
    """A node that trains alone, and can be started several times."""

    def __init__(self, machine: Machine) -> None:
        self.output = machine.folder / "a"
        self._machine = machine
        self._life: MemoryLife

    def start(self, script: Callable[[], object] = train, *arguments: str, **options: object) -> Lone:
        given = {"membership": "local", "samples": BATCH * STEPS, "listen": "127.0.0.1:7400", "output": self.output}
        given |= {"max_restarts": 0, **options}

        async def begin() -> MemoryLife:
            return MemoryLife(self._machine, "a", given, [__file__, *arguments], main=lambda *_: script())

        self._life = self._machine.loop.run_until_complete(begin())
        node_files.begin(runtime_dir(), "default", "a")
        node_files.note_log(runtime_dir(), "default", "a", self.output / "node.log")
        return self

    def do(self, action: Callable[[App], object], phase: str = "TRAINING") -> None:
        """Wait until the node has been in a phase for a second, and then call `action` as if in its process."""

        async def wait() -> None:
            async with asyncio.timeout(60):
                while self._life.phase != phase:
                    await asyncio.sleep(0.1)  # virtual time
            await asyncio.sleep(1.0)
            context = contextvars.copy_context()
            context.run(LIFE.set, self._life)
            try:
                context.run(action, self._life.app)
            except ProcessEnd:
                await self._life.kill()

        self._machine.loop.run_until_complete(wait())

    def kill(self) -> None:
        self._machine.loop.run_until_complete(self._life.kill())

    def end(self) -> tuple[int, str]:
        """Wait for the node's end; return its exit code and its last message."""
        self._machine.loop.run_until_complete(self._life.ended(120.0))
        assert self._life.code is not None
        return self._life.code, [line for line in self._machine.log if " app: " in line][-1]

    def explain(self) -> str:
        ended = last_ended(NodeSelector("a"))
        assert ended is not None
        return f"{judge_end(ended, time.time())} {what_is_left(ended)}"


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Lone]:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setattr(memory_life, "App", partial(App, again=StartCommand(COMMAND, COMMAND)))
    with virtual_machine() as machine:
        yield Lone(machine)
        print(*machine.log, sep="\n")  # pytest shows this if the test fails


def signals(*numbers: signal.Signals) -> Callable[[App], object]:
    return lambda app: [app._stop._on_signal(number) for number in numbers]


@pytest.mark.parametrize(
    ("stop", "code"),
    [
        pytest.param(signals(signal.SIGINT), 130, id="Ctrl-C"),
        pytest.param(signals(signal.SIGTERM), UNFINISHED_EXIT_CODE, id="SIGTERM"),
        pytest.param(lambda app: app._stop._on_hangup(), UNFINISHED_EXIT_CODE, id="SIGHUP"),
        pytest.param(
            lambda app: app._stop._on_user_signal(signal.SIGUSR1, lambda _: False), UNFINISHED_EXIT_CODE, id="SIGUSR1"
        ),
        pytest.param(lambda app: app._admin_host().drain(0.0), UNFINISHED_EXIT_CODE, id="drain"),
    ],
)
def test_a_stopped_node_names_its_progress_its_checkpoint_and_the_command_that_continues(node, stop, code) -> None:
    node.start().do(stop)
    ended, message = node.end()
    assert ended == code
    (checkpoint,) = node.output.glob("checkpoints/0*")
    samples = next(n for n in range(BATCH, BATCH * STEPS, BATCH) if f"at {n} of 200 samples" in message)
    for text in (message, node.explain()):
        assert f"at {samples} of 200 samples ({samples // 2}%) in this node's newest checkpoint, {checkpoint};" in text
        assert "`adpsgd-node export a`" in text
        assert text.endswith(CONTINUE)
        assert "fix" not in text


@pytest.mark.parametrize("count", [2, 3])
def test_a_node_that_ends_at_once_names_the_command_too(node, count) -> None:
    node.start().do(signals(*[signal.SIGINT] * count))
    assert node.end()[1].endswith(CONTINUE)
    assert node.explain().endswith(CONTINUE)
    assert "killed" not in node.explain()


def test_explain_speaks_for_a_killed_node_also_in_another_directory(node, monkeypatch, tmp_path) -> None:
    node.start(checkpoint_interval_s=0.3).do(lambda _: None)
    node.kill()
    assert "newest checkpoint" in node.explain()
    assert node.explain().endswith(CONTINUE)
    before = Path.cwd()
    monkeypatch.chdir(tmp_path)
    assert node.explain().endswith(f"type: cd {before} && {COMMAND}")


@pytest.mark.parametrize("code", sorted(ERRORS))
def test_each_error_is_followed_by_the_command(node, code) -> None:
    node.start().do(lambda app: app._node.fail(ERRORS[code]("something has failed")))
    ended, message = node.end()
    assert ended == code
    assert message.endswith(f"this node has no checkpoint of the run. {FIX}")
    assert node.explain().endswith(FIX)


def test_the_command_in_an_error_is_the_last_one(node) -> None:
    node.start().do(lambda app: app._node.fail(errors.JoinError("type: adpsgd-node up --invite train.py")))
    assert COMMAND not in node.end()[1] + node.explain()


def test_a_bug_is_followed_by_the_command(node) -> None:
    node.start().do(lambda app: app._fault("a task", KeyError()))
    code, message = node.end()
    assert code == 70
    assert message.endswith(FIX)


@pytest.mark.parametrize(("script", "code"), [(lambda: 1 / 0, 1), (lambda: None, 9)], ids=["fails", "never joins"])
def test_a_script_that_does_not_train_is_followed_by_the_command(node, script, code) -> None:
    ended, message = node.start(script).end()
    assert ended == code
    assert message.endswith(FIX)


@pytest.mark.parametrize(("steps", "code", "step"), [(STEPS // 4, UNFINISHED_EXIT_CODE, CONTINUE), (STEPS, 9, FIX)])
def test_a_script_that_ends_without_the_final_model_is_no_success(node, steps, code, step) -> None:
    ended, message = node.start(partial(train, steps, finishes=False)).end()
    assert ended == code
    assert message.endswith(step)
    assert not (node.output / "model.safetensors").exists()


def test_a_node_that_finds_nobody_is_told_that_the_run_may_have_finished(node) -> None:
    code, message = node.start(seeds="127.0.0.1:7401", join_timeout_s=3).end()
    assert code == 4
    assert message.endswith(FIX)
    assert "may also have finished" in node.explain()


def test_each_end_with_a_model_names_the_model_and_a_command(node) -> None:
    def check(code: int, step: str) -> None:
        ended, message = node.end()
        assert ended == code
        for text in (message, node.explain()):
            assert str(node.output / "model.safetensors") in text
            assert text.endswith(step)

    node.start(partial(train, STEPS // 4))  # the script ends before the target
    check(0, CONTINUE)
    node.start(stay=True).do(signals(signal.SIGTERM), "FINISHED")
    check(0, LONGER)
    node.start(allow_finished=True)  # nothing is left to train
    check(0, LONGER)
    node.start()
    check(16, LONGER)
    node.start(train, "--other")
    check(16, FIX)
    node.start(samples=2 * BATCH * STEPS)
    check(0, LONGER)

"""A script whose node leaves writes its last state between two steps, and makes none after that."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import textwrap
import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

from adpsgd_node import join
from adpsgd_node.checkpoint.extra_files import STATE_FILE
from adpsgd_node.model_buffer import Command, TrainerState
from adpsgd_node.model_buffer.header import SAVE_SIGNAL
from adpsgd_node.trainer.checkpoint.state import capture
from adpsgd_node.trainer.checkpoint.state_saver import LeavingCallbacks, StateSaver, UrgentSave
from adpsgd_node.trainer.loop_steps import LoopSteps
from support.fake_daemon import FakeDaemon
from support.joined_script import Start, Training, fake_daemons, new_header, until

pytestmark = pytest.mark.extended


@pytest.fixture
def daemon(start: Start, tmp_path: Path) -> FakeDaemon:
    return start(state_folder=str(tmp_path))


start = pytest.fixture(fake_daemons)


def adam_steps(path: Path) -> set[int]:
    stored = torch.load(path, weights_only=True)["optimizers"][0]["state"]["state"]
    return {int(entry["step"]) for entry in stored.values()}


def end_once_saved(daemon: FakeDaemon, seen: list[tuple[int, int]]) -> threading.Thread:
    """Do as a daemon that leaves: ask for the state, note the steps and what is published then, and say stop."""

    def wait() -> None:
        try:
            until(lambda: header.state_saved == header.save_state)
            seen.append((header.step, daemon.model_buffer.published_progress()[0]))
        finally:
            header.command = Command.STOP
            os.eventfd_write(daemon.wake_event, 1)

    header, thread = daemon.model_buffer.header, threading.Thread(target=wait)
    header.final_save = header.save_state = 1
    thread.start()
    return thread


@pytest.mark.parametrize("staged", [False, True], ids=["shared", "staged"])
def test_no_step_follows_the_one_whose_state_is_written(daemon: FakeDaemon, staged: bool, tmp_path: Path) -> None:
    script, seen = Training(nn.Linear(4, 3), torch.optim.Adam), []
    with script.join(staged=staged) as node:
        script.train(3)
        ending = end_once_saved(daemon, seen)
        while not node.should_stop:
            script.train()
        ending.join()
        assert seen[0][0] == seen[0][1] == node.step, "all that was trained is published, and nothing more was"
        assert adam_steps(tmp_path / STATE_FILE.format(1)) == {node.step}


@pytest.mark.parametrize("staged", [False, True], ids=["shared", "staged"])
def test_a_step_that_does_not_end_is_interrupted_for_the_state_before_it(
    daemon: FakeDaemon, staged: bool, tmp_path: Path
) -> None:
    script, seen = Training(nn.Linear(4, 3), torch.optim.Adam), []
    with script.join(staged=staged) as node:
        script.train(3)
        assert daemon.model_buffer.header.save_signal == SAVE_SIGNAL
        loss = script.model(torch.randn(4, 4)).square().mean()
        ending = end_once_saved(daemon, seen)
        os.kill(os.getpid(), SAVE_SIGNAL)
        loss.backward()
        ending.join()
        assert seen == [(3, 3)]
        assert adam_steps(tmp_path / STATE_FILE.format(1)) == {3}
        assert node.should_stop
    assert signal.getsignal(SAVE_SIGNAL) is signal.SIG_IGN


class Script:
    """A saver without a node, and a note of what it had the script do."""

    def __init__(self, folder: Path, user: Any = None) -> None:
        folder.mkdir(exist_ok=True)
        self.optimizer = torch.optim.Adam(nn.Linear(4, 3).parameters())
        self.header, self.did = new_header(), []
        self.header.trainer_state = TrainerState.STEPPING
        stop = LeavingCallbacks(lambda: self.did.append("publishes"), lambda: self.did.append("stands still"))
        self.saver = StateSaver(str(folder), self.header, [self.optimizer], -1, None, user, stop)

    def ask(self) -> None:
        self.header.final_save = self.header.save_state = 1


def test_an_optimizer_in_the_middle_of_its_step_is_not_interrupted(tmp_path: Path) -> None:
    script = Script(tmp_path)
    script.saver.before_step()
    script.ask()
    script.saver.save_interrupted_step()
    assert script.did == []
    script.saver.after_step()
    assert script.did == ["publishes", "stands still"]
    assert script.header.state_saved == 1
    script.saver.save_interrupted_step()
    assert len(script.did) == 2, "once is enough"


SCHEDULE = SimpleNamespace(capture=dict)
"""The state of a script that has one of its own."""


def test_a_step_that_is_computed_when_the_node_is_to_leave_is_made_and_kept(tmp_path: Path) -> None:
    script = Script(tmp_path, user=SCHEDULE)
    script.saver.loop_checked_stop()
    script.ask()
    script.saver.before_step()
    assert script.did == []
    script.saver.after_step()
    script.saver.loop_checked_stop()
    assert script.did == ["publishes", "stands still"]


def test_a_schedule_that_has_not_moved_yet_is_waited_for(tmp_path: Path) -> None:
    script = Script(tmp_path, user=SCHEDULE)
    script.saver.before_step()
    script.saver.after_step()
    script.ask()
    script.saver.save_interrupted_step()
    assert script.did == []
    script.saver.loop_checked_stop()
    assert script.did == ["publishes", "stands still"]


def test_a_script_that_leaves_its_node_gives_what_was_asked_for_and_unasked_what_it_has(tmp_path: Path) -> None:
    asked = Script(tmp_path / "asked")
    asked.ask()
    asked.saver.close()
    assert asked.header.state_saved == 1
    unasked = Script(tmp_path / "unasked")
    unasked.saver.close()
    assert unasked.header.state_saved == 0
    unasked.saver.close(unasked=True)
    assert (tmp_path / "unasked" / STATE_FILE.format(1)).exists()
    stepping = Script(tmp_path / "stepping")
    stepping.saver.before_step()
    stepping.saver.close(unasked=True)
    assert stepping.header.state_saved == 0, "an optimizer that failed in its step has half a state"


def test_the_last_state_is_not_copied_unless_it_is_part_of_something_larger() -> None:
    run = Training(nn.Linear(4, 3), torch.optim.Adam)
    run.train()
    run.optimizer.state[run.model.bias]["exp_avg"] = torch.zeros(1000)[:3]
    state = capture([run.optimizer], lent=True)["optimizers"][0]["state"]["state"]
    assert state[0]["exp_avg"].data_ptr() == run.optimizer.state[run.model.weight]["exp_avg"].data_ptr()
    assert state[1]["exp_avg"].untyped_storage().nbytes() == 3 * 4


def test_a_signal_that_the_script_uses_itself_is_left_to_it() -> None:
    header, heard = new_header(), []
    signal.signal(SAVE_SIGNAL, lambda *_: heard.append("script"))
    try:
        UrgentSave(header, lambda: heard.append("save")).close()
        os.kill(os.getpid(), SAVE_SIGNAL)
        assert (header.save_signal, heard) == (0, ["script"])
    finally:
        signal.signal(SAVE_SIGNAL, signal.SIG_DFL)


ENDS = """
    import importlib.util, os, signal, sys
    package = importlib.util.find_spec("adpsgd_node.trainer")  # its __init__ imports torch, which takes seconds
    sys.modules[package.name] = importlib.util.module_from_spec(package)
    from adpsgd_node.trainer.interruptions.exit_handlers import ExitHandlers
    end = ExitHandlers(lambda: print("leaves", flush=True))
"""


def run(program: str) -> tuple[int, str]:
    command = [sys.executable, "-c", textwrap.dedent(ENDS) + textwrap.dedent(program)]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    return ended.returncode, ended.stdout


@pytest.mark.parametrize(
    ("program", "ended"),
    [
        ("os.kill(os.getpid(), signal.SIGTERM)", (143, "leaves\n")),
        ("raise RuntimeError('the script fails')", (1, "leaves\n")),
        ("", (0, "leaves\n")),
        ("end.close(); os.kill(os.getpid(), signal.SIGTERM)", (-signal.SIGTERM, "")),
        ("end.close()", (0, "")),
        (
            """
            if not (child := os.fork()):
                os.kill(os.getpid(), signal.SIGTERM)
            print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
            """,
            (0, f"{-signal.SIGTERM}\nleaves\n"),
        ),
    ],
    ids=["SIGTERM", "error", "end", "left before SIGTERM", "left before", "worker"],
)
def test_a_script_leaves_its_own_daemon_however_it_ends(program: str, ended: tuple[int, str]) -> None:
    assert run(program) == ended


def test_a_script_that_handles_sigterm_keeps_its_handler() -> None:
    program = """
        heard = []
        end.close()
        signal.signal(signal.SIGTERM, lambda *_: heard.append("script"))
        end = ExitHandlers(lambda: print("leaves", flush=True))
        os.kill(os.getpid(), signal.SIGTERM)
        print(heard, flush=True)
    """
    assert run(program) == (0, "['script']\nleaves\n")


@pytest.mark.parametrize("staged", [False, True], ids=["shared", "staged"])
@pytest.mark.parametrize(
    ("moment", "steps"),
    [("begin", [3, 3]), ("first", [4, 3]), ("between", [4, 3]), ("last", [4, 4]), ("no-op", [3, 3])],
)
def test_sigterm_at_any_moment_of_a_step_keeps_the_optimizers(
    daemon: FakeDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moment: str, steps: list[int], staged: bool
) -> None:
    model = nn.Linear(4, 3)
    first, last = optimizers = [torch.optim.Adam([one], lr=0.01) for one in model.parameters()]

    def train() -> None:
        with join(model, optimizers, batch_size=4, staged=staged) as node:

            def at(*moments: str) -> None:
                if moment in moments and node.step == 3:
                    signal.raise_signal(signal.SIGTERM)

            begin = LoopSteps.begin
            monkeypatch.setattr(LoopSteps, "begin", lambda counter: at("begin") or begin(counter))
            for _ in range(5):
                if moment == "no-op" and node.step == 3:
                    node._loop.no_ops.skip_next(catching_up=False)
                model(torch.randn(4, 4)).square().mean().backward()
                first.step(lambda: at("first"))
                at("between")
                last.step(lambda: at("last", "no-op"))

    with pytest.raises(SystemExit, match="143"):
        train()
    saved = [one["state"] for one in torch.load(tmp_path / STATE_FILE.format(1), weights_only=True)["optimizers"]]
    assert [int(entry["step"]) for one in saved for entry in one["state"].values()] == steps
    assert [one["param_groups"][0]["lr"] for one in saved] == [0.01, 0.01]


@pytest.mark.parametrize("wrapped", [False, True], ids=["subclass", "wrapper"])
def test_sigterm_waits_for_the_outer_one_of_two_nested_steps(daemon: FakeDaemon, tmp_path: Path, wrapped: bool) -> None:
    class Counting(torch.optim.Adam):
        def step(self, closure: Callable[[], None]) -> None:
            inner.step(closure) if wrapped else super().step(closure)
            self.param_groups[0]["ended"] = self.param_groups[0].get("ended", 0) + 1

    model = nn.Linear(4, 3)
    inner, outer = torch.optim.Adam(model.parameters()), Counting(model.parameters())

    def train() -> None:
        with join(model, [outer, inner] if wrapped else outer, batch_size=4) as node:
            for _ in range(5):
                model(torch.randn(4, 4)).square().mean().backward()
                outer.step(lambda: signal.raise_signal(signal.SIGTERM) if node.step == 3 else None)

    with pytest.raises(SystemExit, match="143"):
        train()
    saved = torch.load(tmp_path / STATE_FILE.format(1), weights_only=True)["optimizers"]
    assert saved[0]["state"]["param_groups"][0]["ended"] == 4
    assert {int(entry["step"]) for entry in saved[-1]["state"]["state"].values()} == {4}

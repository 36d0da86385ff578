"""A script whose node leaves ends without a result, unless the run is over: then it finishes as ever."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from torch import nn

import adpsgd_node
from adpsgd_node.errors import PoisonedError, TrainerError
from adpsgd_node.model_buffer import Command, TrainerState
from adpsgd_node.trainer.node import Node
from adpsgd_node.wire.trainer import Failed, FinalConsensus
from support.fake_daemon import FakeDaemon


@pytest.fixture
def daemon(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[FakeDaemon]:
    daemon = FakeDaemon(output=str(tmp_path))
    monkeypatch.setenv("ADPSGD_TRAINER_FD", str(daemon.start()))
    yield daemon
    daemon.join()


class Script:
    def __init__(self) -> None:
        self.model = nn.Linear(2, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        self.node: Node = adpsgd_node.join(self.model, self.optimizer)

    def step(self) -> None:
        self.optimizer.zero_grad()
        self.model(torch.ones(1, 2)).sum().backward()
        self.optimizer.step()


def leave(daemon: FakeDaemon, exit_code: int = 0) -> None:
    assert daemon.model_buffer is not None
    header = daemon.model_buffer.header
    header.exit_code, header.leaving, header.command = exit_code, 1, Command.STOP


def test_no_step_follows_and_every_way_to_the_end_of_the_block_exits(daemon: FakeDaemon, tmp_path: Path) -> None:
    script = Script()
    script.step()
    leave(daemon, exit_code=130)
    assert script.node.should_stop
    for end in (script.step, script.node.finish, lambda: script.node.__exit__(None, None, None)):
        with pytest.raises(SystemExit) as ended:
            end()
        assert ended.value.code == 130
    assert daemon.model_buffer.header.step == 1
    assert daemon.model_buffer.header.trainer_state is TrainerState.NONE
    assert not any(isinstance(frame, FinalConsensus) for frame in daemon.frames)
    assert list(tmp_path.iterdir()) == []


def test_a_script_goes_on_to_its_end_when_the_run_has_reached_its_target(daemon: FakeDaemon) -> None:
    script = Script()
    script.step()
    header = daemon.model_buffer.header
    header.target_samples = header.global_samples = 100
    leave(daemon)
    script.node.leave_if_told()
    assert script.node.should_stop
    result = script.node.finish()
    assert result.path is not None
    assert result.path.exists()


def test_a_script_that_has_detached_by_itself_lives_on(daemon: FakeDaemon) -> None:
    script = Script()
    with script.node:
        leave(daemon)
        script.node.detach()
        script.step()
    script.node.leave_if_told()
    with pytest.raises(TrainerError, match="has left the run"):
        script.node.finish()


def test_what_the_daemon_has_said_goes_before_its_leaving(daemon: FakeDaemon) -> None:
    script = Script()
    leave(daemon)
    daemon.send(Failed("PoisonedError", "its parameters are not finite"))
    with pytest.raises(PoisonedError, match="not finite"):
        script.node.finish()
    assert daemon.model_buffer.header.trainer_state is TrainerState.NONE


def test_a_script_told_to_leave_while_it_waits_for_the_others_writes_no_model(
    daemon: FakeDaemon, tmp_path: Path
) -> None:
    """The run goes on without it, so the model that its daemon gives it is half trained."""
    script = Script()
    script.step()
    daemon.before_agreed = lambda _: leave(daemon, exit_code=130)
    with pytest.raises(SystemExit) as ended:
        script.node.finish()
    assert ended.value.code == 130
    assert daemon.model_buffer.header.trainer_state is TrainerState.NONE
    assert list(tmp_path.iterdir()) == []

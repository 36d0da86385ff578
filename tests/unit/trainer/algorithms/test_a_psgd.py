"""A-PSGD's steps: momentum is told to the servers and left out here, and the next step waits for them."""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

import pytest
import torch

from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import Header
from adpsgd_node.trainer.algorithms.baselines.a_psgd import APsgdStrategy
from adpsgd_node.trainer.algorithms.step_strategy import DaemonWait
from adpsgd_node.trainer.device.replica import Replica
from support.joined_script import new_header


class Recorder:
    """Stands for the replica and the daemon_wait: notes what is asked of them, in order."""

    def __init__(self) -> None:
        self.calls: list[str] = []

    def flush(self) -> None:
        self.calls.append("flush")

    def catch_up(self) -> None:
        self.calls.append("catch up")

    def wait(self, opened: Callable[[], bool]) -> None:
        self.calls.append(f"wait, {'open' if opened() else 'shut'}")


@pytest.fixture
def header() -> Header:
    return new_header()


def made(header: Header, *optimizers: torch.optim.Optimizer) -> tuple[APsgdStrategy, Recorder]:
    recorder = Recorder()
    return APsgdStrategy(header, cast(Replica, recorder), cast(DaemonWait, recorder), optimizers), recorder


def parameter() -> torch.nn.Parameter:
    one = torch.nn.Parameter(torch.ones(4))
    one.grad = torch.full((4,), 2.0)
    return one


def test_a_step_with_momentum_is_plain_here_and_the_servers_are_told(header: Header) -> None:
    weight, later = parameter(), parameter()
    optimizer = torch.optim.SGD([weight], lr=0.1, momentum=0.9, nesterov=True)
    push_pull, _ = made(header, optimizer)
    optimizer.load_state_dict(optimizer.state_dict())
    optimizer.add_param_group({"params": [later]})  # groups that come later count too
    for steps in (1, 2, 3):
        push_pull.before_step()
        optimizer.step()
        push_pull.after_step()
        torch.testing.assert_close(torch.cat([weight.data, later.data]), torch.full((8,), 1.0 - 0.2 * steps))
    assert (header.momentum, header.nesterov) == (0.9, 1)
    assert optimizer.param_groups[0]["momentum"] == 0.9, "the script sees its own"


@pytest.mark.parametrize("end", [APsgdStrategy.after_step, APsgdStrategy.stop])
def test_a_step_that_was_begun_and_not_ended_costs_no_momentum(header: Header, end) -> None:
    optimizer = torch.optim.SGD([parameter()], lr=0.1, momentum=0.9)
    push_pull, _ = made(header, optimizer)
    push_pull.before_step()
    push_pull.before_step()
    end(push_pull)
    assert (header.momentum, optimizer.param_groups[0]["momentum"]) == (0.9, 0.9)


def test_an_optimizer_with_a_state_of_its_own_keeps_it(header: Header) -> None:
    weight = parameter()
    optimizer = torch.optim.Adam([weight], lr=0.1)
    push_pull, _ = made(header, optimizer)
    push_pull.before_step()
    optimizer.step()
    push_pull.after_step()
    assert header.momentum == 0.0
    torch.testing.assert_close(weight.data, torch.full((4,), 0.9))


def test_a_step_is_published_then_waited_for_then_what_came_is_taken_in(header: Header) -> None:
    push_pull, recorder = made(header, torch.optim.SGD([parameter()], lr=0.1))
    push_pull.before_step()
    push_pull.after_step()
    header.step, header.released_step = 3, 2
    push_pull.between_steps()
    header.released_step = 3
    push_pull.between_steps()
    assert recorder.calls == ["flush", "wait, shut", "catch up", "wait, open", "catch up"]
    assert push_pull.take_waited_s() >= 0.0
    assert push_pull.take_waited_s() == 0.0


def test_a_step_of_an_earlier_life_that_is_not_pulled_yet_is_waited_for_before_the_next(header: Header) -> None:
    push_pull, recorder = made(header, torch.optim.SGD([parameter()], lr=0.1))
    header.step, header.released_step = 3, 2
    push_pull.before_step()
    assert recorder.calls == ["wait, shut", "catch up"]


@pytest.mark.parametrize(
    "groups",
    [
        [{"momentum": 0.9}, {"momentum": 0.5}],
        [{"momentum": 0.9, "nesterov": True}, {"momentum": 0.9}],
        [{"momentum": 0.9, "dampening": 0.1}],
    ],
)
def test_momentum_that_no_server_can_apply_is_refused(header: Header, groups: list[dict[str, object]]) -> None:
    optimizer = torch.optim.SGD([{"params": [parameter()], **group} for group in groups], lr=0.1)
    with pytest.raises(ConfigError, match="give all parameter groups of .* the same"):
        made(header, optimizer)

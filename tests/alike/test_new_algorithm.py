"""An algorithm that the program does not have is two entries: nothing else asks which one it is."""

from __future__ import annotations

import dataclasses

import pytest

from adpsgd_node.daemon.algorithms import choice
from adpsgd_node.daemon.algorithms.algorithm import Algorithm
from adpsgd_node.daemon.config.settings import AlgorithmName
from adpsgd_node.model_buffer import Header
from adpsgd_node.trainer.algorithms import choice as trainer_choice
from adpsgd_node.trainer.algorithms.step_strategy import DaemonWait, StepStrategy
from alike import memory
from alike.case import Case

NAME = AlgorithmName.D_PSGD
"""Whose place it takes: what `--algorithm` offers is a list of its own."""


class Counted(Algorithm):
    """Every step waits until the daemon has counted it; nodes average as with AD-PSGD."""

    steps_wait = True
    counted = 0

    def stepped(self, step: int) -> None:
        Counted.counted += bool(step)
        self._context.resume_trainer(step)

    def paused(self, step: int) -> None:
        self._context.resume_trainer(step)


class WaitsToBeCounted(StepStrategy):
    def __init__(self, header: Header, daemon_wait: DaemonWait) -> None:
        self._header = header
        self._daemon_wait = daemon_wait

    def between_steps(self) -> None:
        self._daemon_wait.wait(lambda: self._header.released_step >= self._header.step)


def test_two_nodes_train_by_an_algorithm_that_was_only_registered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(choice.ALGORITHMS, NAME, Counted)
    monkeypatch.setitem(
        trainer_choice.STRATEGIES, "d-psgd", lambda around: WaitsToBeCounted(around.header, around.daemon_wait)
    )
    monkeypatch.setitem(memory.OPTIONS, "algorithm", "d-psgd")
    monkeypatch.setattr(Counted, "counted", 0)
    wrong, log = memory.carry_out(dataclasses.replace(Case(0), norm="0.1"))
    assert not wrong, "\n".join(log)
    assert Counted.counted >= memory.STEPS

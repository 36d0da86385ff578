"""A failed node of `up --per-gpu` is restarted while the others run. Shell scripts stand in for the nodes."""

from __future__ import annotations

import os
from collections.abc import Callable

import pytest

from adpsgd_cli.per_gpu import local_node
from adpsgd_cli.per_gpu.local_node import NodeCommand, run_together

pytestmark = pytest.mark.timeout(60)


@pytest.fixture(autouse=True)
def without_pauses(monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(local_node, "RESTART_PAUSE_S", 0.0)
    monkeypatch.setattr(local_node, "POLL_INTERVAL_S", 0.005)
    monkeypatch.chdir(tmp_path)


def node(name: str, script: str, progress: Callable[[], int] = lambda: 0) -> NodeCommand:
    """Return a node that adds a line to the file of its name at each start."""
    arguments = ["sh", "-c", f"echo >> {name}; {script}"]
    return NodeCommand(
        name=name,
        arguments=arguments,
        environment=os.environ,
        max_restarts=2,
        unfinished_exit_code=75,
        progress=progress,
    )


def until_started(name: str, times: int) -> str:
    return f'until [ "$(cat {name} 2>/dev/null | wc -l)" -ge {times} ]; do sleep 0.01; done'


def test_a_killed_node_is_restarted_while_another_runs(tmp_path, capsys) -> None:
    killed_once = node("a", "[ $(wc -l < a) -gt 1 ] || kill -9 $$")
    assert run_together([killed_once, node("b", until_started("a", 2))]) == 0
    assert (tmp_path / "a").read_text() == "\n" * 2
    assert "a ended with exit code 137; it is started again" in capsys.readouterr().err


@pytest.mark.parametrize(("code", "starts"), [(1, 3), (0, 1), (2, 1), (130, 1)])
def test_restarts_are_limited_and_only_follow_errors_that_may_pass(tmp_path, code, starts) -> None:
    assert run_together([node("a", f"exit {code}"), node("b", until_started("a", starts) + "; sleep 0.2")]) == code
    assert (tmp_path / "a").read_text() == "\n" * starts


@pytest.mark.parametrize(("samples", "starts"), [([9, 9, 9], 3), ([1, 2, 3, 3, 3], 5)])
def test_the_count_of_restarts_begins_again_only_if_the_run_has_advanced(monkeypatch, tmp_path, samples, starts):
    monkeypatch.setattr(local_node, "HEALTHY_S", 0.0)
    fails = node("a", "exit 1", iter(samples).__next__)
    assert run_together([fails, node("b", until_started("a", starts) + "; sleep 0.2")]) == 1
    assert (tmp_path / "a").read_text() == "\n" * starts


@pytest.mark.parametrize(("other", "code"), [(0, 0), (75, 75)])
def test_a_node_that_was_stopped_alone_stays_down_and_counts_only_if_the_run_is_unfinished(tmp_path, other, code):
    assert run_together([node("a", "exit 75"), node("b", f"{until_started('a', 1)}; sleep 0.2; exit {other}")]) == code
    assert (tmp_path / "a").read_text() == "\n"


def test_the_last_node_is_not_restarted(tmp_path) -> None:
    assert run_together([node("a", "exit 1")]) == 1
    assert (tmp_path / "a").read_text() == "\n"


def test_a_signal_reaches_the_nodes_and_ends_their_restarts(tmp_path) -> None:
    wait = "while :; do sleep 0.01; done"
    fails = node("a", f"trap 'exit 1' TERM; echo >> ready; {wait}")
    slow = node("b", f"trap 'sleep 0.2; exit 0' TERM; {until_started('ready', 1)}; kill -TERM $PPID; {wait}")
    assert run_together([fails, slow]) == 1
    assert (tmp_path / "a").read_text() == "\n"


def test_a_user_signal_reaches_the_nodes_and_does_not_end_their_restarts(tmp_path) -> None:
    wait = "while :; do sleep 0.01; done"
    fails_once = node("a", f"[ $(wc -l < a) -gt 1 ] && exit; trap 'exit 1' USR1; echo >> ready; {wait}")
    other = node("b", f"trap : USR1; {until_started('ready', 1)}; kill -USR1 $PPID; {until_started('a', 2)}")
    assert run_together([fails_once, other]) == 0
    assert (tmp_path / "a").read_text() == "\n" * 2

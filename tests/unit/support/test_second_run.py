"""A test that ran out of time gets a second run; one that failed in another way does not."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.second_run import MOST, OUT_OF_TIME

pytestmark = pytest.mark.extended

FAILS_ONCE = """
import pathlib

def test_it():
    file = pathlib.Path("seen")
    seen = file.exists()
    file.touch()
    if not seen:
        raise {}
"""
MANY = f"""
import pytest

@pytest.mark.parametrize("n", range({MOST + 1}))
def test_it(n, pytestconfig):
    if hasattr(pytestconfig, "cache"):  # the second run has none
        raise TimeoutError
"""
KINDS = """
import asyncio, os, subprocess, time, pytest
from adpsgd_node.errors import DeadlineError

@pytest.fixture
def wrong_at_the_end():
    yield
    assert False

@pytest.fixture
def late_at_the_end():
    yield
    raise TimeoutError

@pytest.mark.timeout(0.1, func_only=True)
def test_late_alarm(): time.sleep(600)
def test_late_wait(): asyncio.run(asyncio.wait_for(asyncio.Event().wait(), 0))
def test_late_process(): raise subprocess.TimeoutExpired("a program", 1)
def test_late_call(): raise DeadlineError("no answer")
def test_late_tasks(): raise ExceptionGroup("tasks", [TimeoutError()])
def test_late_teardown(late_at_the_end): pass

def test_words(): pytest.fail("Timeout (>1s) from pytest-timeout.")
def test_tasks(): raise ExceptionGroup("tasks", [TimeoutError(), AssertionError()])
def test_wrong_then_late(late_at_the_end): assert False
def test_late_then_wrong(wrong_at_the_end): raise TimeoutError
def test_crash(): os._exit(1)
def test_cleaning_up():
    try:
        assert False
    finally:
        raise TimeoutError
"""


def run(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    command = [sys.executable, "-m", *arguments]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)


def first_run(folder: Path, text: str, *options: str) -> None:
    (folder / "test_one.py").write_text(text)
    first = run(folder, "pytest", "-p", "support.second_run", "-o", "cache_dir=first", *options, "test_one.py")
    assert first.returncode == 1, first.stdout + first.stderr


@pytest.mark.parametrize(
    ("text", "code"),
    [
        (FAILS_ONCE.format("TimeoutError"), 0),
        (FAILS_ONCE.format("AssertionError"), 1),
        ("def test_it(): raise TimeoutError", 1),
        (MANY, 1),
    ],
    ids=["busy", "wrong once", "hangs", "too many"],
)
def test_only_tests_that_ran_out_of_time_run_once_more(tmp_path: Path, text: str, code: int) -> None:
    first_run(tmp_path, text)
    again = run(tmp_path, "support.second_run", "none", "first")
    assert again.returncode == code, again.stdout
    assert ("passed only in the second run:\n  test_one.py::test_it" in again.stdout) == (code == 0)


def test_the_type_of_a_failure_decides_also_in_a_worker(tmp_path: Path) -> None:
    first_run(tmp_path, KINDS, "-n", "1")
    late = json.loads((tmp_path / "first" / "v" / OUT_OF_TIME).read_text())
    kinds = ("alarm", "wait", "process", "call", "tasks", "teardown")
    assert set(late) == {f"test_one.py::test_late_{kind}" for kind in kinds}
    again = run(tmp_path, "support.second_run", "first")
    assert again.returncode == 1
    assert "no second run" in again.stdout
    assert again.stdout.count("test_one.py::") == KINDS.count("def test_") - len(kinds)


def test_the_tests_of_this_project_have_their_timeouts_noted(pytestconfig: pytest.Config) -> None:
    assert "TimeoutRecorder" in {type(plugin).__name__ for plugin in pytestconfig.pluginmanager.get_plugins()}

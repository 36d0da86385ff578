"""The program behind `make test`, in a project whose pytest and helpers only note how they were called."""

from __future__ import annotations

import itertools
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support import run_suite

STAND_IN = """
import json, os, pathlib, signal, sys
name = pathlib.Path(sys.argv[0]).stem
name = next((word.rpartition("/")[2] for word in sys.argv if word.startswith("cache_dir=")), name)
with open("calls", "a") as calls:
    calls.write(json.dumps([name, sys.argv[1:], os.environ.get("PYTHONPATH")]) + "\\n")
print(name, "speaks", flush=True)
if "HOLD" in os.environ:
    signal.pause() if name == "without" else sys.stdin.read()
sys.exit(json.loads(os.environ["CODES"]).get("campaign" if name == "pytest" and "-n" not in sys.argv else name, 0))
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    for folder in ("chaos", "integration", "released", "support", "oracle", "unit", "brand_new", ".hidden"):
        (tmp_path / "tests" / folder).mkdir(parents=True)
    (tmp_path / "tests/support/__init__.py").touch()
    for module in ("pytest", "tests/support/outcome_count", "tests/support/second_run"):
        (tmp_path / f"{module}.py").write_text(STAND_IN)
    return tmp_path


def start(project: Path, selection: str, codes: dict[str, int], **variables: str) -> subprocess.Popen[str]:
    environment = {"PATH": os.environ["PATH"], "CODES": json.dumps(codes), **variables}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    return subprocess.Popen(
        [sys.executable, run_suite.__file__, selection], cwd=project, env=environment, text=True, **pipes
    )


def calls(project: Path) -> dict[str, tuple[list[str], str | None]]:
    lines = map(json.loads, (project / "calls").read_text().splitlines())
    return {name: (words, path) for name, words, path in lines}


def test_every_folder_is_in_one_group_and_those_without_nodes_print_last(project: Path) -> None:
    (old := project / "build/tests/quick/few.xml").parent.mkdir(parents=True)
    old.touch()
    suite = start(project, "quick", {})
    assert suite.communicate()[0].split()[::2] == ["many", "few", "without", "outcome_count"]
    assert suite.returncode == 0
    assert not old.exists()
    called = calls(project)
    assert {name: [word for word in called[name][0] if word.startswith("tests/")] for name in run_suite.GROUPS} == {
        "many": ["tests/chaos"],
        "few": ["tests/integration", "tests/released"],
        "without": ["tests/brand_new", "tests/unit", "tests/chaos/test_twin.py"],
    }
    assert "--ignore=tests/chaos/test_twin.py" in called["many"][0]
    for words, path in (called[name] for name in run_suite.GROUPS):
        assert words[words.index("-m") + 1] == "not extended and not slow and not campaign"
        assert path is None, "the scripts that tests start would inherit it"
    assert called["outcome_count"][0] == [f"build/tests/quick/{name}.xml" for name in run_suite.GROUPS]


def test_every_test_is_in_one_selection_whatever_its_marks() -> None:
    for given in itertools.product([False, True], repeat=3):
        marks = dict(zip(("extended", "slow", "campaign"), given, strict=True))
        chosen = {name: eval(rule, {}, marks) for name, rule in run_suite.MARKS.items()}
        assert chosen["quick"] + chosen["extended"] + chosen["slow"] == chosen["all"] == (not marks["campaign"])


@pytest.mark.parametrize(
    ("codes", "again", "code"),
    [
        ({"many": 1, "second_run": 1}, True, 1),
        ({"few": 1, "second_run": 1}, True, 1),
        ({"without": 1, "second_run": 1}, True, 1),
        ({"few": 1, "without": 1}, True, 0),
        ({"few": 1, "many": 2}, False, 1),
        ({"without": 5}, False, 1),
    ],
    ids=str,
)
def test_only_the_second_run_can_mend_a_failure_and_only_one_of_tests(
    project: Path, codes: dict[str, int], again: bool, code: int
) -> None:
    suite = start(project, "all", codes)
    suite.communicate()
    assert suite.returncode == code
    assert calls(project).keys() == {*run_suite.GROUPS, "outcome_count", *["second_run"] * again}


@pytest.mark.parametrize(("codes", "code"), [({}, 0), ({"campaign": 1}, 1), ({"pytest": 1}, 1)], ids=str)
def test_campaign_runs_both_of_its_parts_and_fails_with_either(project: Path, codes: dict[str, int], code: int) -> None:
    suite = start(project, "campaign", codes)
    assert suite.communicate()[0].split()[::2] == ["pytest", "pytest"]
    assert suite.returncode == code


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_ends_the_group_without_nodes_and_begins_no_other(project: Path, number: signal.Signals) -> None:
    suite = start(project, "slow", {}, HOLD="1")
    assert suite.stdout is not None
    assert suite.stdout.readline() == "many speaks\n"
    suite.send_signal(number)
    assert suite.communicate()[0] == ""  # lets that group end; the one without nodes would never end by itself
    assert suite.returncode == run_suite.INTERRUPTED
    assert "few" not in calls(project)

"""Each guarantee of the guide has a test with real nodes that CI runs, and the internals name that test."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
FOLDER = "tests/integration"
PROMISES = (ROOT / "docs/guide/guarantees.md").read_text().partition("## What is guaranteed")[2].partition("\n## ")[0]
TABLE = (ROOT / "docs/internals/guarantee-tests.md").read_text().partition("## Guarantees")[2].partition("\n## ")[0]
ROWS = [line.strip("| ").split(" | ") for line in TABLE.splitlines() if line.startswith("| ")][1:]
CITED = {row[0][:40]: re.findall(r"`(\w+\.py::\w+)`", row[1]) for row in ROWS}
FRAMEWORKS = "test_frameworks.py::test_two_nodes_train_one_model"


def run_by_ci() -> list[str]:
    """Return the ids of the tests that have the mark `guarantee`, and that CI does not leave out."""
    tests = [FRAMEWORKS, *(test for cited in CITED.values() for test in cited)]
    files = {f"{FOLDER}/{test.partition('::')[0]}" for test in tests}
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "guarantee and not slow and not campaign"]
    listed = subprocess.run([*command, *files], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    return re.findall(rf"^{FOLDER}/(.+::.+)$", listed, re.MULTILINE)


def test_the_table_of_tests_has_the_guarantees_of_the_guide() -> None:
    promised = re.findall(r"^- \*\*(.+?)\.?\*\*", PROMISES, re.MULTILINE)
    assert len(promised) == PROMISES.count("\n- ")
    assert [row[0] for row in ROWS] == promised


def test_each_guarantee_and_each_framework_has_a_test_that_ci_runs() -> None:
    assert len(CITED) == len(ROWS) > 0
    assert [guarantee for guarantee, cited in CITED.items() if not cited] == []
    ids = run_by_ci()
    running = {test.partition("[")[0] for test in ids}
    assert [test for cited in CITED.values() for test in cited if test not in running] == []
    assert {f"{FRAMEWORKS}[{name}]" for name in ("Transformers", "Lightning", "Accelerate")} <= set(ids)

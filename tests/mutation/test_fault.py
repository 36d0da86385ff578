"""A fault changes one line, only while it is on, and the tests that reach it are recorded."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from mutation.fault import build_in, draw

SOURCE = """
LIMIT = 1 < 2
def sign(value, notes):
    assert value != 0
    notes.append("é")
    return "é" and ("minus" if value < 0 else "plus")
"""


@pytest.fixture
def product(tmp_path: Path) -> Path:
    (tmp_path / "adpsgd_node").mkdir()
    (tmp_path / "adpsgd_node/__init__.py").write_text(SOURCE)
    return tmp_path


def test_each_fault_acts_only_while_it_is_on(product: Path) -> None:
    faults = sorted(draw(product, 2, seed=0))
    assert [fault.original for fault in faults] == ['notes.append("é")', "value < 0"]
    build_in(product, faults)

    def result(**variables: str) -> str:
        command = [sys.executable, "-c", "from adpsgd_node import sign; print(sign(1, notes := []), len(notes))"]
        return subprocess.check_output(command, cwd=product, env=os.environ | variables, text=True).strip()

    assert [result(FAULT_ON=number) for number in ("-1", "0", "1")] == ["plus 1", "plus 0", "minus 1"]
    result(FAULT_HITS=str(product / "hits"), PYTEST_CURRENT_TEST="test_a.py::test_b[a (b)] (call)")
    assert (product / "hits").read_text() == "0 test_a.py::test_b[a (b)]\n1 test_a.py::test_b[a (b)]\n"


def test_a_line_that_has_changed_is_refused(product: Path) -> None:
    faults = draw(product, 2, seed=0)
    (product / "adpsgd_node/__init__.py").write_text("\n" + SOURCE)
    with pytest.raises(ValueError, match="has changed"):
        build_in(product, faults)

"""Check that lives that leave one after the other are compared."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from adpsgd_node.ids import NodeId
from chaos.launch import REPORT_FILE, ROUNDING_FILE
from chaos.leavers import Leavers
from chaos.ledger import FileLedger
from chaos.life import Life

DELTA = np.array([3.0, -4.0], np.float32)


def life_of(name: str, folder: Path, taken: dict[str, float], *, received_error: float = 0.0) -> Life:
    """Return a life that is over and has taken a multiple of `DELTA` from each peer."""
    ledger = FileLedger(folder / name)
    ledger.name(NodeId(name, 1))
    ledger.begin(len(DELTA))
    for peer, factor in taken.items():
        ledger.add(NodeId(peer, 1), 0, np.float32(factor) * DELTA)
    np.save(folder / name / ROUNDING_FILE, np.array([received_error, 0.0]))
    report = {
        "name": name,
        "boot": 1,
        "norm": 10.0,
        "unattributed": 0.0,
        "received_error": received_error,
        "unsettled": [],
        "final": True,
    }
    (folder / name / REPORT_FILE).write_text(json.dumps(report))
    process = subprocess.Popen([sys.executable, "-c", ""])
    process.wait()
    return Life(name, "chaos", folder / name, folder, process, host=0, number=1)


def test_a_delta_that_only_one_of_two_leavers_took_is_found(tmp_path: Path) -> None:
    a, b = life_of("a", tmp_path, {"b": 1.0}), life_of("b", tmp_path, {})
    leavers = Leavers()
    leavers.ended(a, [a, b])
    leavers.ended(b, [a, b])
    assert leavers.drift == pytest.approx(0.5)
    assert leavers.where == "a#1 and b#1"
    assert leavers.sum_drift(8) == pytest.approx(0.5 / 8)


def test_rounding_in_one_life_counts_too(tmp_path: Path) -> None:
    leavers = Leavers()
    leavers.ended(life_of("a", tmp_path, {}, received_error=1e-6), [])
    assert leavers.drift == pytest.approx(1e-7)
    assert leavers.where == "a (life 1)"
    assert leavers.sum_drift(4) == pytest.approx(1e-7 / 4)
    leavers.ended(life_of("b", tmp_path, {}, received_error=-1e-6), [])
    assert leavers.sum_drift(4) == 0.0, "in the sum of both models, the errors cancel"

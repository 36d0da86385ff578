"""Check that lives that leave one after the other are compared, and that their ledgers are deleted soon."""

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
from chaos.ledger import SUMS_FILE, FileLedger
from chaos.life import Life

DELTA = np.array([3.0, -4.0], np.float32)


def life_of(
    name: str,
    folder: Path,
    taken: dict[str, float],
    *,
    code: int = 0,
    unsettled: tuple[str, ...] = (),
    received_error: float = 0.0,
) -> Life:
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
        "unsettled": [[peer, 1] for peer in unsettled],
        "final": True,
    }
    (folder / name / REPORT_FILE).write_text(json.dumps(report))
    process = subprocess.Popen([sys.executable, "-c", f"raise SystemExit({code})"])
    process.wait()
    return Life(name, 0, 1, folder / name, folder / "socket", folder / "log", process)


def has_ledger(life: Life) -> bool:
    return (life.folder / SUMS_FILE).exists()


def test_ledgers_are_kept_until_all_lives_that_the_leaver_met_are_over(tmp_path: Path) -> None:
    a = life_of("a", tmp_path, {"b": 1.0, "c": 2.0})
    b = life_of("b", tmp_path, {"a": -1.0})
    c = life_of("c", tmp_path, {"a": -2.0}, code=1)
    later = life_of("later", tmp_path, {})
    leavers = Leavers()
    leavers.ended(a, [a, b, c])
    leavers.ended(b, [later, b, c])
    assert has_ledger(a)
    assert has_ledger(b)
    leavers.ended(c, [later, b, c])
    assert not has_ledger(a), "nobody is left that it met"
    assert not has_ledger(c), "it was killed"
    assert has_ledger(b)
    leavers.ended(later, [later])
    assert not has_ledger(b)
    assert leavers.drift == 0.0


def test_a_delta_that_only_one_of_two_leavers_took_is_found(tmp_path: Path) -> None:
    a, b = life_of("a", tmp_path, {"b": 1.0}), life_of("b", tmp_path, {})
    leavers = Leavers()
    leavers.ended(a, [a, b])
    leavers.ended(b, [a, b])
    assert leavers.drift == pytest.approx(0.5)
    assert leavers.where == "a#1 and b#1"
    assert leavers.sum_drift(8) == pytest.approx(0.5 / 8)


def test_an_exchange_that_a_leaver_could_not_settle_is_no_drift(tmp_path: Path) -> None:
    a, b = life_of("a", tmp_path, {"b": 1.0}, unsettled=("b",)), life_of("b", tmp_path, {})
    leavers = Leavers()
    leavers.ended(a, [a, b])
    leavers.ended(b, [a, b])
    assert leavers.drift == 0.0


def test_rounding_in_one_life_counts_too(tmp_path: Path) -> None:
    leavers = Leavers()
    leavers.ended(life_of("a", tmp_path, {}, received_error=1e-6), [])
    assert leavers.drift == pytest.approx(1e-7)
    assert leavers.where == "a (life 1)"
    assert leavers.sum_drift(4) == pytest.approx(1e-7 / 4)
    leavers.ended(life_of("b", tmp_path, {}, received_error=-1e-6), [])
    assert leavers.sum_drift(4) == 0.0, "in the sum of both models, the errors cancel"

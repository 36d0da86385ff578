"""The table of what a script has logged, as its daemon reads it."""

from __future__ import annotations

import math

import numpy as np

from adpsgd_node.core.logged_values import MAX_LOGGED, MAX_LOGGED_NAME_BYTES, Logged
from adpsgd_node.model_buffer.header import HEADER_BYTES, LOGGED_BYTES, STEP_SECONDS_ENTRIES, Header, LoggedTable


def memory() -> np.ndarray:
    return np.zeros(LOGGED_BYTES, np.uint8)


def test_the_other_side_reads_the_last_value_of_each_name_with_its_step() -> None:
    shared = memory()
    trainer, daemon = LoggedTable(shared), LoggedTable(shared)
    assert daemon.entries() == ()
    assert trainer.put("eval/loss", 0.5, 10)
    assert trainer.put("Genauigkeit für Wörter", -math.inf, 10)
    assert trainer.put("eval/loss", 0.25, 20)
    assert daemon.entries() == (Logged("eval/loss", 0.25, 20), Logged("Genauigkeit für Wörter", -math.inf, 10))


def test_a_script_that_is_started_again_goes_on_with_the_names_of_the_one_before() -> None:
    shared = memory()
    LoggedTable(shared).put("a", 1.0, 1)
    again = LoggedTable(shared)
    again.put("b", 2.0, 2)
    again.put("a", 3.0, 3)
    assert again.entries() == (Logged("a", 3.0, 3), Logged("b", 2.0, 2))


def test_names_beyond_the_limits_are_refused_and_change_nothing() -> None:
    table = LoggedTable(memory())
    longest = "é" * (MAX_LOGGED_NAME_BYTES // 2)
    assert table.put(longest, 0.0, 0)
    assert not table.put(longest + "x", 1.0, 0)
    assert all(table.put(str(number), number, 0) for number in range(MAX_LOGGED - 1))
    assert not table.put("one more", 1.0, 0)
    assert table.put(longest, 5.0, 1)
    assert len(table.entries()) == MAX_LOGGED
    assert table.entries()[0] == Logged(longest, 5.0, 1)


def test_a_full_table_leaves_the_rest_of_the_header_alone() -> None:
    header = Header(np.zeros(HEADER_BYTES, np.uint8))
    header.step_seconds[STEP_SECONDS_ENTRIES - 1] = 7
    for number in range(MAX_LOGGED):
        header.logged.put(f"{number:0{MAX_LOGGED_NAME_BYTES}}", 1.0, 1)
    assert header.step_seconds[STEP_SECONDS_ENTRIES - 1] == 7
    assert not header.memory[:4096].any()

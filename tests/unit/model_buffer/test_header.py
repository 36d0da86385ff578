from __future__ import annotations

import ctypes
import itertools
import math

import numpy as np

from adpsgd_node.core.run.logged_values import MAX_LOGGED, MAX_LOGGED_NAME_BYTES, Logged
from adpsgd_node.model_buffer import header as header_module
from adpsgd_node.model_buffer.header import (
    HEADER_BYTES,
    LOGGED_BYTES,
    REMARKS_BYTES,
    Command,
    Header,
    LoggedTable,
    TrainerState,
)


def header() -> Header:
    fresh = Header(np.zeros(HEADER_BYTES, np.uint8))
    fresh.reset()
    return fresh


def test_a_fresh_header_says_that_nothing_happened_yet() -> None:
    fresh = header()
    assert fresh.trainer_state is TrainerState.NONE
    assert fresh.command is Command.RUN
    assert math.isnan(fresh.loss)
    assert math.isnan(fresh.accuracy)
    assert (fresh.step, fresh.samples, fresh.target_samples, fresh.redo_commit) == (0, 0, 0, 0)


def test_every_field_keeps_its_own_value() -> None:
    first = header()
    names = [
        "trainer_pid", "step", "samples", "non_finite", "redo_commit",
        "global_steps", "global_samples", "target_samples", "exchanges",
    ]  # fmt: skip
    for ordinal, name in enumerate(names):
        setattr(first, name, 1 + ordinal)
    first.trainer_state = TrainerState.SETTLING
    first.command = Command.STOP
    first.loss, first.accuracy = 0.25, 0.5
    first.step_seconds[0] = 7
    first.step_seconds[1023] = 8
    assert [getattr(first, name) for name in names] == list(range(1, 1 + len(names)))
    assert (first.trainer_state, first.command) == (TrainerState.SETTLING, Command.STOP)
    assert (first.loss, first.accuracy) == (0.25, 0.5)
    assert first.step_seconds.tolist()[::1023] == [7, 8]
    first.samples = (1 << 63) + 1
    assert Header(first.memory).samples == (1 << 63) + 1


def test_no_two_parts_of_the_header_share_a_byte() -> None:
    first = header()
    start = first.memory.ctypes.data
    spans: dict[str, range] = {}
    for name, field in vars(Header).items():
        if isinstance(field, header_module._Text):
            spans[name] = range(field._slot.start, field._slot.stop)
        elif isinstance(field, header_module._Plateau | header_module._StepSize):
            spans[name] = range(8 * field._words.start, 8 * field._words.stop)
        elif hasattr(field, "offset") and not name.startswith("_"):
            spans[name] = range(field.offset, field.offset + 8)
    assert len(spans) > 90
    for name in ("step_seconds", "gradient", "_digests"):
        array = getattr(first, name)
        spans[name] = range(array.ctypes.data - start, array.ctypes.data - start + array.nbytes)
    tables = {
        "_LOGGED": header_module.LOGGED_BYTES,
        "_ASSIGNED": header_module.ASSIGNED_TABLE_BYTES,
        "_OWN_LANE": header_module.LANE_TABLE_BYTES,
        "_PEER_LANE": header_module.LANE_TABLE_BYTES,
        "_AGREEMENT": ctypes.sizeof(first.agreement),
    }
    for name, size in tables.items():
        spans[name] = range(getattr(header_module, name), getattr(header_module, name) + size)

    in_order = sorted(spans, key=lambda name: spans[name].start)
    assert [pair for pair in itertools.pairwise(in_order) if spans[pair[0]].stop > spans[pair[1]].start] == []
    assert spans[in_order[-1]].stop <= HEADER_BYTES


def test_what_a_script_is_busy_with_is_kept_as_text_and_cut() -> None:
    first = header()
    assert first.busy == ""
    first.busy = "validation"
    assert first.busy == "validation"
    first.busy = 63 * "x" + "é" + "cut"  # its last letter has two bytes, and only one fits
    assert first.busy == 63 * "x"
    assert (first.nesterov, first.command) == (0, Command.RUN)
    first.busy = ""
    assert first.busy == ""


def test_remarks_are_kept_once_each_and_cut_before_the_next_field() -> None:
    first = header()
    for remark in ("one thing happened", "another did", "one thing happened"):
        first.add_remark(remark)
    assert first.remarks == "one thing happened; and another did"
    first.add_remark(2 * REMARKS_BYTES * "x")
    assert len(first.remarks) == REMARKS_BYTES
    first.remarks = ""
    assert np.array_equal(first.memory, header().memory)


def test_the_other_side_reads_the_last_value_of_each_name_with_its_step() -> None:
    shared = np.zeros(LOGGED_BYTES, np.uint8)
    trainer, daemon = LoggedTable(shared), LoggedTable(shared)
    assert daemon.entries() == ()
    assert trainer.put("eval/loss", 0.5, 10)
    assert trainer.put("Genauigkeit für Wörter", -math.inf, 10)
    assert LoggedTable(shared).put("eval/loss", 0.25, 20)  # a script that was started again
    assert daemon.entries() == (Logged("eval/loss", 0.25, 20), Logged("Genauigkeit für Wörter", -math.inf, 10))


def test_names_beyond_the_limits_are_refused_and_change_nothing() -> None:
    whole = Header(np.zeros(HEADER_BYTES, np.uint8))
    whole.step_seconds[-1] = 7
    table = whole.logged
    longest = "é" * (MAX_LOGGED_NAME_BYTES // 2)
    assert table.put(longest, 0.0, 0)
    assert not table.put(longest + "x", 1.0, 0)
    assert all(table.put(f"{number:0{MAX_LOGGED_NAME_BYTES}}", number, 0) for number in range(MAX_LOGGED - 1))
    assert not table.put("one more", 1.0, 0)
    assert table.put(longest, 5.0, 1)
    assert len(table.entries()) == MAX_LOGGED
    assert table.entries()[0] == Logged(longest, 5.0, 1)
    assert whole.step_seconds[-1] == 7, "a full table leaves the rest of the header alone"
    assert not whole.memory[:4096].any()

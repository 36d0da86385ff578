from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from adpsgd_node.checkpoint.run_file import RUN_FILE, RunRecord, decode_run, encode_run, read_run, write_run
from adpsgd_node.core.gain.signal import Mode
from adpsgd_node.core.run.best import Best, Choice
from adpsgd_node.core.run.run_state import Buffers, Finish, RunState, Target
from adpsgd_node.errors import CheckpointError
from adpsgd_node.ids import RunId

STATE = RunState(
    generation=2,
    begun_ms=5,
    target=Target(3, 4000),
    finish=Finish(3, 4002, 130, "a", "0f" * 32),
    dataset_size=100,
    buffers=Buffers.OWN,
    best=(Best(0.5, 2000, "b", (1 << 64) - 1),),
    best_since=7,
    order_seed=44,
    target_steps=125,
    choice=Choice(3, (Best(0.5, 2000, "b", 4),)),
)
RECORD = RunRecord(
    run_id=RunId("r"), state=STATE, samples=4002, steps=130, script="cd" * 32, finished_revision=3, model_samples=4001
)


def test_a_record_is_read_as_it_was_written(tmp_path: Path) -> None:
    assert read_run(tmp_path) is None
    for record in (RECORD, RunRecord(run_id=RunId("r")), replace(RECORD, samples=9, open_revision=0)):
        write_run(tmp_path, record)
        assert read_run(tmp_path) == record
    assert [path.name for path in tmp_path.iterdir()] == [RUN_FILE]


def test_what_a_later_version_adds_is_passed_over_and_what_an_earlier_left_out_reads_as_not_said() -> None:
    fields = json.loads(encode_run(RECORD)) | {"version": 9, "colour": "red"}
    assert decode_run(json.dumps(fields).encode()) == RECORD
    del fields["buffers"]
    assert decode_run(json.dumps(fields).encode()).state == replace(STATE, buffers=Buffers.AVERAGED)


@pytest.mark.parametrize(("stored", "mode"), [(0, Mode.OFF), (1, Mode.ON), (2, Mode.ON)])
def test_a_stored_run_goes_on_with_the_modes_with_which_it_began(stored: int, mode: Mode) -> None:
    fields = json.loads(encode_run(RECORD)) | {"adascale": stored, "divide": stored}
    assert decode_run(json.dumps(fields).encode()).state == replace(STATE, adascale=mode, divide=mode)


@pytest.mark.parametrize(
    "change",
    [
        {"run": "../x"},
        {"generation": -1},
        {"target": 3},
        {"finish": {"samples": "many"}},
        {"script": "x" * 65},
        {"buffers": 3},
        {"best": [[1.0, 2, "a"]]},
        {"choice": {"revision": 1, "best": [[1.0, 2, "a"]]}},
        {"best": [[1e999, 2, "a", 3]]},
        {"best": [[1.0, 2, "a", -3]]},
    ],
    ids=str,
)
def test_a_damaged_record_is_refused_by_field(change: dict[str, object], tmp_path: Path) -> None:
    (tmp_path / RUN_FILE).write_text(json.dumps(json.loads(encode_run(RECORD)) | change))
    with pytest.raises(CheckpointError, match=r"run\.json is damaged"):
        read_run(tmp_path)


@pytest.mark.parametrize("data", [b"", b"{", b"[]", b"\xff", b"[" * 60_000])
def test_anything_else_is_refused_too(data: bytes) -> None:
    with pytest.raises(CheckpointError):
        decode_run(data)

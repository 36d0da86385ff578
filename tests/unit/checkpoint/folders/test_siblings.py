"""A node reads only those folders beside its own that hold the same training."""

from __future__ import annotations

from pathlib import Path

import pytest

from adpsgd_node.checkpoint.folders.siblings import find_siblings
from adpsgd_node.checkpoint.run_file import RUN_FILE, RunRecord, write_run
from adpsgd_node.core.run.run_state import RunState
from adpsgd_node.daemon.checkpoint.script_checkpoint import ScriptCheckpoint
from adpsgd_node.resume.saves import SAVES_FILE, Save, add_save
from adpsgd_node.wire.trainer import Ready

RUN = "default"
BEGUN = RunState(begun_ms=5)


def names(output: Path, state: RunState) -> list[str]:
    return [sibling.path.name for sibling in find_siblings(output, RUN, state)]


def add_node(folder: Path, *saves: Save, state: RunState = BEGUN, run: str = RUN) -> None:
    write_run(folder, RunRecord(run_id=run, state=state))
    (script_folder := folder / "checkpoints/script-state").mkdir(parents=True)
    for save in saves:
        add_save(script_folder, save)


def loaded(output: Path, weights: str, optimizer: str) -> int | None:
    """Return the samples at which a script with these digests resumes."""
    checkpoint = ScriptCheckpoint(output / "checkpoints/script-state")
    checkpoint.siblings = lambda: find_siblings(output, RUN, BEGUN)
    checkpoint.read(Ready(weights=weights, optimizer=optimizer))
    return checkpoint.loaded and checkpoint.loaded.samples


def test_other_runs_starts_and_resets_are_no_siblings(tmp_path: Path) -> None:
    add_node(tmp_path / "own")
    add_node(tmp_path / "same")
    add_node(tmp_path / "other-run", run="other")
    add_node(tmp_path / "other-start", state=RunState(begun_ms=6))
    add_node(tmp_path / "reset", state=RunState(begun_ms=5, generation=1))
    assert names(tmp_path / "own", BEGUN) == ["same"]
    assert names(tmp_path / "own", RunState(begun_ms=5, generation=1)) == ["reset"]


def test_a_node_that_has_not_heard_of_the_run_has_no_siblings(tmp_path: Path) -> None:
    add_node(tmp_path / "begun")
    add_node(tmp_path / "waiting", state=RunState())
    assert names(tmp_path / "new", RunState()) == []


@pytest.mark.parametrize("content", [b"", b'{"run": "defa', b"[]", b"\xff" * 100_000])
def test_a_folder_with_a_damaged_record_is_passed_over(tmp_path: Path, content: bytes) -> None:
    add_node(tmp_path / "damaged")
    add_node(tmp_path / "sound")
    (tmp_path / "damaged" / RUN_FILE).write_bytes(content)
    (tmp_path / "a-file").touch()
    (tmp_path / "odd" / RUN_FILE).mkdir(parents=True)
    assert names(tmp_path / "own", BEGUN) == ["sound"]
    assert names(tmp_path / "missing" / "own", BEGUN) == []


def test_a_script_resumes_from_the_save_of_another_nodes_script(tmp_path: Path) -> None:
    initial, save = Save(weights=["w0"], optimizer=[]), Save(weights=["w1"], optimizer=["o1"], samples=100)
    add_node(tmp_path / "own", initial)
    add_node(tmp_path / "other", initial, save)
    add_node(tmp_path / "foreign", Save(weights=["w2"], optimizer=["o2"], samples=200), state=RunState(begun_ms=6))
    with (tmp_path / "other/checkpoints/script-state" / SAVES_FILE).open("a") as file:
        file.write('\n{"format":1,"weights":["w1"],"opti')  # that node is writing
    assert loaded(tmp_path / "own", "w1", "o1") == 100
    assert loaded(tmp_path / "own", "w0", "") is None
    assert loaded(tmp_path / "own", "w2", "o2") is None


def test_the_optimizer_shows_whose_save_of_an_agreed_model_was_loaded(tmp_path: Path) -> None:
    add_node(tmp_path / "own", Save(weights=["w"], optimizer=["ours"], samples=100))
    add_node(tmp_path / "other", Save(weights=["w"], optimizer=["theirs"], samples=104))
    assert [loaded(tmp_path / "own", "w", optimizer) for optimizer in ("ours", "theirs", "")] == [100, 104, 100]


def test_a_save_counts_although_another_node_has_taken_it_for_initial_values(tmp_path: Path) -> None:
    add_node(tmp_path / "saver", Save(weights=["w"], optimizer=["o"], samples=100))
    add_node(tmp_path / "loader", Save(weights=["w"], optimizer=["o"]))
    assert loaded(tmp_path / "saver", "w", "o") == loaded(tmp_path / "loader", "w", "o") == 100

"""What `adpsgd-node runs` finds in output folders, and what a reset leaves."""

from __future__ import annotations

import json
import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from adpsgd_node.checkpoint.folders.lease import Claim
from adpsgd_node.checkpoint.run_file import RunRecord, read_run, write_run
from adpsgd_node.checkpoint.store import Store
from adpsgd_node.core.run.run_state import Finish, RunState, Target
from support.checkpoints import RUN, manifest_of, model_buffer_of, write


@pytest.fixture
def output(tmp_path: Path) -> Path:
    """An output folder whose run has a checkpoint of 200 samples and a record that it finished."""
    folder = tmp_path / "runs" / RUN / "n0"
    store = Store(folder / "checkpoints", keep=2)
    store.open()
    write(store, model_buffer_of(1.0), manifest_of(100))
    store.close()
    (folder / "boot").write_text("7\n")
    (folder / "history.jsonl").write_text("{}\n")
    state = RunState(begun_ms=1, target=Target(1, 200), dataset_size=50, finish=Finish(1, 200, 20, "n0", ""))
    write_run(folder, RunRecord(run_id=RUN, state=state))
    return folder


def test_a_folder_is_listed_wherever_one_looks_from(cli, output: Path, tmp_path: Path) -> None:
    for folder in (output, output.parent, tmp_path / "runs"):
        entry = json.loads(cli("runs", "--folder", folder, "--json"))
        assert (entry["run"], entry["state"], entry["samples"], entry["target"]) == (RUN, "finished", 200, 200)
        assert entry["checkpoint"].endswith("000001")
    assert "finished" in cli("runs", "--folder", output)
    assert "no run has written to" in cli("runs", "--folder", tmp_path / "nowhere") + cli.err


def test_the_length_of_the_scripts_loop_is_the_target_if_no_option_gave_one(cli, output: Path) -> None:
    write_run(output, RunRecord(run_id=RUN, state=RunState(begun_ms=1), script_target=300))
    assert json.loads(cli("runs", "--folder", output, "--json"))["target"] == 300


def test_the_table_has_the_progress_in_the_scripts_unit(cli, output: Path) -> None:
    assert "epoch 4 of 4 (100%)" in cli("runs", "--folder", output)
    write_run(output, RunRecord(run_id=RUN, state=RunState(begun_ms=1), script_target=300, script_steps=30))
    assert "step 20 of 30 (66%)" in cli("runs", "--folder", output)


def test_what_an_earlier_version_wrote_is_listed_too(cli, output: Path) -> None:
    (output / "run.json").unlink()
    entry = json.loads(cli("runs", "--folder", output, "--json"))
    assert (entry["run"], entry["samples"]) == (RUN, 200)


def test_a_reset_sets_aside_all_but_what_is_the_nodes_own(cli, output: Path) -> None:
    assert "begins again" in cli("runs", "reset", RUN, "--folder", output)
    assert {path.name for path in output.iterdir()} == {"boot", "checkpoints", "earlier", "run.json"}
    assert (output / "earlier/000001/history.jsonl").exists()
    assert (output / "checkpoints/earlier/000001/000001/model.safetensors").exists()
    assert read_run(output).state == RunState(generation=1)
    cli("runs", "reset", RUN, "--folder", output)
    assert read_run(output).state.generation == 2


@pytest.mark.parametrize(("place", "stay"), [(shutil.copytree, True), (shutil.move, False)], ids=["copied", "moved"])
def test_the_reset_of_a_copy_leaves_the_originals_checkpoints(cli, output: Path, tmp_path: Path, place, stay) -> None:
    apart = (output / "checkpoints").rename(tmp_path / "apart")
    write_run(output, replace(read_run(output), checkpoints=str(apart), output=str(output)))
    place(output, tmp_path / "elsewhere")
    for _ in range(2):
        cli("runs", "reset", RUN, "--folder", tmp_path / "elsewhere")
        assert (apart / "000001").exists() == stay


def test_a_run_that_is_not_there_or_that_a_node_uses_is_not_reset(cli, output: Path) -> None:
    assert "no run 'other'" in cli.error("runs", "reset", "other", "--folder", output, code=1)
    with closing(Claim(output / "checkpoints").acquire()):
        assert f"node of run 'run' uses {output}:" in cli.error("runs", "reset", RUN, "--folder", output, code=1)
    assert (output / "history.jsonl").exists()


def test_a_folder_that_is_given_before_reset_is_the_one_that_is_reset(cli, output, tmp_path, monkeypatch) -> None:
    default = shutil.copytree(output, tmp_path / "here/runs")
    monkeypatch.chdir(default.parent)
    cli("runs", "--folder", output, "reset", RUN)
    assert (read_run(output).state.generation, read_run(default).state.generation) == (1, 0)

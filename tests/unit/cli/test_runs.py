"""What `adpsgd-node runs` finds in output folders, and what a reset leaves."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from adpsgd_cli.main import build
from adpsgd_node.checkpoint.lock import lock_file
from adpsgd_node.checkpoint.run_file import RunRecord, read_run, write_run
from adpsgd_node.checkpoint.store import Store
from adpsgd_node.core.run_state import Finish, RunState, Target
from adpsgd_node.errors import AdpsgdError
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


def call(*arguments: object) -> str:
    result = CliRunner().invoke(build(), ["runs", *map(str, arguments)], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def test_a_folder_is_listed_wherever_one_looks_from(output: Path, tmp_path: Path) -> None:
    for folder in (output, output.parent, tmp_path / "runs"):
        (entry,) = [json.loads(line) for line in call("--folder", folder, "--json").splitlines()]
        assert (entry["run"], entry["state"], entry["samples"], entry["target"]) == (RUN, "finished", 200, 200)
        assert entry["checkpoint"].endswith("000001")
    assert "finished" in call("--folder", output)


def test_what_an_earlier_version_wrote_is_listed_too(output: Path) -> None:
    (output / "run.json").unlink()
    (entry,) = [json.loads(line) for line in call("--folder", output, "--json").splitlines()]
    assert (entry["run"], entry["samples"]) == (RUN, 200)


def test_no_run_is_no_error(tmp_path: Path) -> None:
    assert "no run has written to" in call("--folder", tmp_path / "nowhere")


def test_a_reset_sets_aside_all_but_what_is_the_nodes_own(output: Path) -> None:
    assert "begins again" in call("reset", RUN, "--folder", output)
    assert {path.name for path in output.iterdir()} == {"boot", "checkpoints", "earlier", "run.json"}
    assert (output / "earlier/000001/history.jsonl").exists()
    assert (output / "checkpoints/earlier/000001/000001/model.safetensors").exists()
    record = read_run(output)
    assert record is not None
    assert record.state == RunState(generation=1)
    call("reset", RUN, "--folder", output)
    again = read_run(output)
    assert again is not None
    assert again.state.generation == 2


def test_a_run_that_a_node_uses_is_not_reset(output: Path) -> None:
    lock = lock_file(output / "checkpoints/.lock")
    assert lock is not None
    with pytest.raises(AdpsgdError, match=r"a running node of run 'run' uses .*n0: stop this node first"):
        call("reset", RUN, "--folder", output)
    lock.close()
    assert (output / "history.jsonl").exists()


def test_a_run_that_is_not_there_is_named(output: Path) -> None:
    with pytest.raises(AdpsgdError, match="no run 'other' has written to"):
        call("reset", "other", "--folder", output)

"""`export` writes the whole model of a stopped node from its newest intact checkpoint."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from adpsgd_node.checkpoint.extra_files import SPEC_FILE, encode_specs
from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.model_file import read_header, read_metadata, read_tensors
from adpsgd_node.checkpoint.models.frozen_file import REST_FILE, FrozenTensors, WholeTensor
from adpsgd_node.checkpoint.models.model_buffer_file import model_header, model_parts
from adpsgd_node.checkpoint.store import Checkpoint, Store
from support.checkpoints import LAYOUT, SPECS, manifest_of, model_buffer_of


@pytest.fixture(autouse=True)
def _empty_machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.chdir(tmp_path)


def checkpoint(output: str, value: int, run: str = "run", *, described: bool = True) -> Checkpoint:
    """Write a checkpoint of 2 * `value` samples whose tensors begin with `value`, with a frozen one if `described`."""
    store = Store(Path(output, "checkpoints").absolute(), keep=9)
    store.folder.mkdir(parents=True, exist_ok=True)
    draft, model_buffer = store.draft(), model_buffer_of(value)
    parts = (bytes(piece) for part in model_parts(model_buffer) for piece in part)
    draft.add(draft.write(MODEL_FILE, [model_header(LAYOUT, {}), *parts]))
    model_buffer.close()
    if described:
        tensors = (*FrozenTensors.all_exchanged(SPECS).tensors, WholeTensor("frozen", "float32", (1,)))
        draft.add_extra(REST_FILE, FrozenTensors(tensors=tensors, small={"frozen": np.float32(7).tobytes()}).encode())
        draft.add_extra(SPEC_FILE, encode_specs(SPECS))
    return draft.commit(manifest_of(value, run))


def test_the_newest_checkpoint_becomes_a_whole_model_with_its_own_dtypes(cli) -> None:
    checkpoint("runs/run/n0", 1)
    checkpoint("runs/run/n0", 2)
    path = Path(cli("export").strip())
    assert path == Path("runs/run/n0/export-4-samples.safetensors").absolute()
    tensors = read_tensors(path)
    assert tensors["weight"].tolist() == (2 + np.arange(35)).reshape(5, 7).tolist()
    assert (tensors["scale"], tensors["frozen"], tensors["mean"].tolist()) == (2, 7, [2, 3, 4])
    assert read_header(path)[0]["scale"]["dtype"] == "BF16"
    assert cli("export", "n0").strip() == str(path), "an earlier export is replaced"


def test_a_damaged_checkpoint_is_named_and_the_one_before_is_exported(cli) -> None:
    older, newer = checkpoint("out", 1, described=False), checkpoint("out", 2)
    newer.model.write_bytes(newer.model.read_bytes()[:-1] + b"\xff")
    assert read_metadata(Path(cli("export", "--folder=out").strip()))["samples"] == "2"
    assert f"{newer.model} is damaged" in cli.err
    older.model.unlink()
    cli("export", "--folder=out", code=1)
    assert "is intact" in cli.err


def test_export_neither_guesses_the_run_nor_overwrites_a_file(cli) -> None:
    assert "give its output folder with --folder" in cli.error("export", code=1)
    checkpoint("runs/one/n0", 1, "one")
    checkpoint("runs/two/n0", 2, "two")
    assert "several runs, one, two: choose one with --run" in cli.error("export", code=1)
    assert read_metadata(Path(cli("export", "--run=one").strip()))["run"] == "one"
    Path("mine").write_text("the user's")
    assert "not an earlier export" in cli.error("export", "--run=one", "-o", "mine", code=1)

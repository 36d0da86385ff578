"""A checkpoint is whole or not used: what is wrong with it is named, and the one before it is used."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from safetensors.numpy import load_file

from adpsgd_node.checkpoint import disk
from adpsgd_node.checkpoint.manifest import LIST_FILE, MANIFEST_FILE, MODEL_FILE, TRAINER_FILE, encode_manifest
from adpsgd_node.checkpoint.models.model_buffer_file import load_model
from adpsgd_node.checkpoint.store import Checkpoint, Store
from adpsgd_node.daemon.checkpoint.restore import Restorer
from adpsgd_node.errors import CheckpointError, ConfigError
from adpsgd_node.ids import SchemaHash
from support.checkpoints import LAYOUT, RUN, Crash, CrashingDisk, flip, manifest_of, model_buffer_of, usable, write

FILES = (MODEL_FILE, TRAINER_FILE, MANIFEST_FILE)


@pytest.fixture
def store(tmp_path: Path) -> Store:
    store = Store(tmp_path / "checkpoints", keep=3)
    store.open()
    return store


@pytest.fixture
def two(store: Store) -> Store:
    """Two checkpoints: 000001 and, newer, 000002."""
    write(store, model_buffer_of(1.0), manifest_of(100))
    write(store, model_buffer_of(2.0), manifest_of(200))
    return store


def loaded(checkpoint: Checkpoint) -> np.ndarray:
    live = np.zeros(LAYOUT.elements, np.float32)
    load_model(checkpoint.model, LAYOUT, live)
    return live


def assert_falls_back(store: Store, file: Path, reason: str) -> None:
    found, refused = usable(store)
    assert [checkpoint.path.name for checkpoint in found] == ["000001"]
    (message,) = refused
    assert str(file) in message
    assert reason in message


def test_what_is_written_comes_back(two: Store) -> None:
    found, refused = usable(two)
    assert [checkpoint.path.name for checkpoint in found] == ["000002", "000001"]
    assert refused == []
    newest = found[0]
    assert newest.manifest.run_progress == manifest_of(200).run_progress
    assert newest.manifest.progress == manifest_of(200).progress
    assert newest.manifest.members == manifest_of(200).members
    assert newest.trainer is not None
    assert newest.trainer.read_bytes() == b"optimizer"
    assert np.array_equal(loaded(newest), model_buffer_of(2.0).live)
    assert newest.size_bytes == sum((newest.path / name).stat().st_size for name in (MODEL_FILE, TRAINER_FILE))
    tensors = load_file(newest.model)  # others can read it
    assert {name: value.shape for name, value in tensors.items()} == {
        each.spec.name: each.spec.shape for each in LAYOUT.placements
    }
    assert tensors["weight"].tolist() == (2 + np.arange(35, dtype=np.float32)).reshape(5, 7).tolist()
    assert newest.extra_files() == ()
    assert not (newest.path / LIST_FILE).exists()


def test_a_delta_that_the_trainer_has_not_applied_is_in_the_model(store: Store) -> None:
    model_buffer = model_buffer_of(1.0)
    for chunk, (start, stop) in enumerate(LAYOUT.chunks):
        model_buffer.add_delta(chunk, np.full(stop - start, 0.5, np.float32))
    assert np.array_equal(loaded(write(store, model_buffer, manifest_of())), model_buffer_of(1.5).live)


@pytest.mark.parametrize("name", [MODEL_FILE, TRAINER_FILE])
@pytest.mark.parametrize("where", [0.0, 0.3, 0.9])
def test_a_flipped_bit_is_found_whatever_file_it_is_in(two: Store, name: str, where: float) -> None:
    file = two.paths()[0] / name
    flip(file, int(where * file.stat().st_size))
    assert_falls_back(two, file, "SHA-256")


def test_every_single_flipped_byte_of_a_manifest_is_found(two: Store) -> None:
    file = two.paths()[0] / MANIFEST_FILE
    whole = file.read_bytes()
    for at in range(len(whole)):
        file.write_bytes(whole)
        flip(file, at)
        found, refused = usable(two)
        assert [checkpoint.path.name for checkpoint in found] == ["000001"], f"byte {at}"
        assert len(refused) == 1


@pytest.mark.parametrize("name", FILES)
def test_a_missing_file_is_named(two: Store, name: str) -> None:
    file = two.paths()[0] / name
    file.unlink()
    assert_falls_back(two, file, "No such file")


@pytest.mark.parametrize("name", [MODEL_FILE, TRAINER_FILE])
def test_a_torn_file_is_named(two: Store, name: str) -> None:
    file = two.paths()[0] / name
    size = file.stat().st_size
    file.write_bytes(file.read_bytes()[: size // 2])
    assert_falls_back(two, file, f"is damaged: it has {size // 2} bytes instead of {size}")


@pytest.mark.parametrize(("kept", "reason"), [(0, "JSON"), (1, "JSON"), (40, "JSON"), (-1, "its digest")])
def test_a_torn_manifest_is_named(two: Store, kept: int, reason: str) -> None:
    file = two.paths()[0] / MANIFEST_FILE
    file.write_bytes(file.read_bytes()[:kept])
    assert_falls_back(two, file, reason)


def test_a_later_version_is_refused_and_says_what_to_use(two: Store) -> None:
    file = two.paths()[0] / MANIFEST_FILE
    file.write_bytes(file.read_bytes().replace(b'"version": 1', b'"version": 2'))
    assert_falls_back(two, file, "has format version 2, but this adpsgd-node reads only up to 1")


def test_a_checkpoint_of_another_run_is_refused(two: Store) -> None:
    checkpoint = write(two, model_buffer_of(3.0), manifest_of(300, run="other"))
    found, refused = usable(two)
    assert [c.path.name for c in found] == ["000002", "000001"]
    assert refused == [f"{checkpoint.path} is a checkpoint of run 'other', not of run 'run'"]


def test_a_checkpoint_of_another_model_is_refused(two: Store) -> None:
    checkpoint = write(two, model_buffer_of(3.0), manifest_of(300, schema=SchemaHash(bytes(32))))
    restorer = Restorer(two, RUN)
    restorer.open()
    assert restorer.newest(LAYOUT.schema).path.name == "000002"
    assert restorer.newest(None) == checkpoint
    assert len(usable(two)[0]) == 3, "before the model is known nothing speaks against it"


def test_a_manifest_cannot_name_files_elsewhere(two: Store) -> None:
    path = two.paths()[0]
    manifest = usable(two)[0][0].manifest
    secret = path.parent / "secret"
    secret.write_bytes(b"x")
    for name in ("../secret", str(secret)):
        lines = encode_manifest(manifest).replace(TRAINER_FILE.encode(), name.encode())
        (path / MANIFEST_FILE).write_bytes(lines)
        assert_falls_back(two, path / MANIFEST_FILE, "which is not a file of a checkpoint")


def test_a_manifest_without_a_model_is_refused(two: Store) -> None:
    draft = two.draft()
    checkpoint = draft.commit(manifest_of(300))
    (refused,) = usable(two)[1]
    assert f"{checkpoint.path / MANIFEST_FILE} lists no {MODEL_FILE}" in refused


def test_only_the_newest_are_kept_and_those_of_other_runs_stay(store: Store) -> None:
    other = write(store, model_buffer_of(0.0), manifest_of(1, run="other"))
    for number in range(5):
        write(store, model_buffer_of(number), manifest_of(100 * number))
        store.prune(RUN)
    assert [path.name for path in store.paths()] == ["000006", "000005", "000004", other.path.name]


def test_the_newest_part_of_a_trainer_outlives_checkpoints_written_without_one(tmp_path: Path) -> None:
    store = Store(tmp_path / "checkpoints", keep=2)
    store.open()
    for number in range(1, 7):
        write(store, model_buffer_of(number), manifest_of(100 * number), trainer=b"optimizer" if number < 3 else None)
        store.prune(RUN)
    assert [path.name for path in store.paths()] == ["000006", "000002"]
    write(store, model_buffer_of(7.0), manifest_of(700))
    store.prune(RUN)
    assert [path.name for path in store.paths()] == ["000007", "000006"]


def test_only_what_is_superseded_is_removed(store: Store) -> None:
    further = write(store, model_buffer_of(9.0), manifest_of(900)).path
    half = write(store, model_buffer_of(8.0), manifest_of(800)).path
    (half / TRAINER_FILE).unlink()
    other_model = write(store, model_buffer_of(5.0), manifest_of(5, schema=SchemaHash(bytes(32)))).path
    for number in range(1, 6):
        write(store, model_buffer_of(number), manifest_of(100 * number))
        store.prune(RUN)
    kept = [path.name for path in store.paths()]
    assert {further.name, half.name, other_model.name} < set(kept), "started over, a run is behind what it had"
    assert len(kept) == 6
    write(store, model_buffer_of(10.0), manifest_of(1000))
    store.prune(RUN)
    assert [path.name for path in store.paths()] == ["000009", "000008", "000007", other_model.name]


def test_a_damaged_checkpoint_takes_no_whole_ones_place(two: Store) -> None:
    store = Store(two.folder, keep=1)
    (two.paths()[0] / MANIFEST_FILE).unlink()
    assert [path.name for path in store.prune(RUN)] == []
    assert [c.path.name for c in usable(two)[0]] == ["000001"]


def test_numbers_grow_beyond_six_digits_in_order(store: Store) -> None:
    first = write(store, model_buffer_of(1.0), manifest_of(100))
    first.path.rename(store.folder / "999999")
    write(store, model_buffer_of(2.0), manifest_of(200))
    assert [path.name for path in store.paths()] == ["1000000", "999999"]


def test_an_abandoned_draft_is_removed_at_the_next_start(two: Store) -> None:
    before = sorted(two.folder.iterdir())
    draft = two.draft()
    draft.create(MODEL_FILE).write([b"half"])
    draft.discard()
    assert sorted(two.folder.iterdir()) == before, "a discarded one leaves nothing"
    two.draft().create(MODEL_FILE).write([b"half"])
    (two.trainer_folder / "state-9.pt").write_bytes(b"left behind")
    with pytest.raises(ConfigError, match="another node"):
        Store(two.folder, keep=3).open()
    two.close()
    again = Store(two.folder, keep=3)
    (removed,) = again.open()
    assert not removed.exists()
    assert list(again.trainer_folder.iterdir()) == []
    assert len(usable(again)[0]) == 2


def test_a_folder_that_cannot_be_made_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="--checkpoints"):
        Store(tmp_path / "file" / "checkpoints", keep=3).open()


def test_a_model_that_is_not_finite_is_not_kept(store: Store) -> None:
    model_buffer = model_buffer_of(1.0)
    model_buffer.live[3] = np.nan
    with pytest.raises(CheckpointError, match=r"this node's parameters contain NaN or infinity \(in weight\)"):
        write(store, model_buffer, manifest_of())


def test_a_crash_between_any_two_operations_leaves_one_checkpoint_or_the_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = CrashingDisk(monkeypatch)

    def attempt(folder: Path) -> Store:
        store = Store(folder, keep=1)
        store.open()
        write(store, model_buffer_of(1.0), manifest_of(100))
        disk.done.clear()
        disk.crash_at = attempted
        try:
            write(store, model_buffer_of(2.0), manifest_of(200))
            store.prune(RUN)
        finally:
            disk.crash_at = None
            store.close()  # as the kernel does for a process that is gone
        return store

    attempted: int | None = None
    attempt(tmp_path / "whole")
    operations = list(disk.done)
    assert operations.count("sync_folder") == 2
    assert "rmtree" in operations
    seen = set()
    for attempted in range(len(operations)):
        folder = tmp_path / str(attempted)
        with pytest.raises(Crash):
            attempt(folder)
        store = Store(folder, keep=1)
        store.open()
        found, refused = usable(store)
        assert refused == [], operations[attempted]
        assert not [path for path in folder.iterdir() if path.name.startswith(".tmp-")]
        live = loaded(found[0])
        assert live[0] in (1.0, 2.0)
        assert found[0].manifest.samples == 100 * live[0]
        seen.add(float(live[0]))
        write(store, model_buffer_of(3.0), manifest_of(300))
        assert usable(store)[0][0].manifest.samples == 300
        store.close()
    assert seen == {1.0, 2.0}


def write_with_beside(store: Store, large: Path) -> Checkpoint:
    """Write a checkpoint with a small and a large file that the manifest does not know."""
    draft = store.draft()
    writer = draft.create(MODEL_FILE)
    writer.write([b"model"])
    draft.add(writer.close())
    draft.add_extra("run.json", b"{}")
    draft.link_extra(large, disk.digest_of(large))
    return draft.commit(manifest_of(300))


@pytest.mark.parametrize("linked", [True, False], ids=["linked", "copied"])
def test_files_that_the_manifest_does_not_know_are_vouched_for_beside_it(
    store: Store, linked: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    large = tmp_path / "frozen-1-0.safetensors"
    large.write_bytes(b"many gigabytes")
    if not linked:
        monkeypatch.setattr(os, "link", Mock(side_effect=PermissionError(1, "Operation not permitted")))
    write_with_beside(store, large)
    (checkpoint,) = store.usable(RUN, lambda error: pytest.fail(str(error)))
    assert [file.name for file in checkpoint.manifest.files] == [MODEL_FILE], "format 1 knows of no other"
    assert [file.name for file in checkpoint.extra_files()] == ["run.json", large.name]
    assert checkpoint.read_extra("run.json", 100) == b"{}"
    assert checkpoint.read_extra("other", 100) is None
    assert (checkpoint.path / large.name).samefile(large) is linked
    assert checkpoint.read_extra(large.name, 100) == b"many gigabytes"


def test_what_is_damaged_beside_the_manifest_is_named(store: Store, tmp_path: Path) -> None:
    large = tmp_path / "frozen-1-0.safetensors"
    large.write_bytes(b"many gigabytes")
    checkpoint = write_with_beside(store, large)
    flip(checkpoint.path / "run.json", 0)
    with pytest.raises(CheckpointError, match=r"run.json is damaged: its SHA-256"):
        checkpoint.read_extra("run.json", 100)
    with pytest.raises(CheckpointError, match="larger than 5 bytes"):
        checkpoint.read_extra(large.name, 5)
    flip(checkpoint.path / LIST_FILE, 20)
    with pytest.raises(CheckpointError, match=LIST_FILE):
        checkpoint.extra_files()

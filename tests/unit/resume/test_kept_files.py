"""Whatever a restarted script does to the files of its earlier start succeeds, and is undone afterwards."""

from __future__ import annotations

import errno
import gzip
import json
import os
import pickle
import shutil
import sys
import tempfile
import threading
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import safetensors.torch
import torch

from adpsgd_node.checkpoint.folders.run_folder import move_aside
from adpsgd_node.resume.files import aside_file, displaced_files
from adpsgd_node.resume.files.file_watch import WATCHED, patch
from adpsgd_node.resume.files.journal import KEPT_FOLDER, put_all_back
from adpsgd_node.resume.files.kept_files import KeptFiles
from adpsgd_node.resume.files.written_files import SCRIPT_FOLDER, WrittenFiles, written_files
from adpsgd_node.resume.snapshot import Snapshot, write_snapshot

as_node = eval("lambda call, *given, **named: call(*given, **named)", {"__name__": "adpsgd_node.resume.test"})


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    """Return a function that starts the script again, as after a kill."""
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setattr(WATCHED, "files", None)

    def start(*, skips: bool = True) -> KeptFiles:
        assert as_node(put_all_back, tmp_path / SCRIPT_FOLDER) == []
        files = WATCHED.files = as_node(KeptFiles, tmp_path / SCRIPT_FOLDER)
        if skips:
            skip(files)
        return files

    with patch(os, torch.serialization, safetensors.torch):
        yield start


def skip(files: KeptFiles) -> None:
    as_node(files.joined, leads=True)
    as_node(files.set_stage, repeats=True, skips=True)


def contents() -> dict[str, object]:
    files = (one for one in Path().rglob("*") if not one.is_dir())
    return {str(one): one.readlink() if one.is_symlink() else one.read_bytes() for one in files}


def written(value, mode="w", name="file"):
    with open(name, mode) as file:
        print(value, file=file)


def by_temporary_file(value):
    with tempfile.NamedTemporaryFile(dir=".", delete=False) as file:
        torch.save(value, file)
    shutil.move(file.name, "file")


def by_rotation(value):
    for one in (value, -value):
        if os.path.exists("last"):
            os.rename("last", "previous")
        torch.save(one, "last")


def by_folder(value):
    os.mkdir("draft")
    written(value, name="draft/file")
    os.rename("draft", "epoch")


def by_appended_array(value):
    with open("file", "ab") as file:
        np.save(file, np.full(4, value))


def by_hard_link(value, mode):
    if value == 1:
        written(value)
    else:
        os.link("file", "best")
        written(value, mode, "best")


WAYS = {
    "torch": lambda value: torch.save(obj=value, f=Path("file")),
    "safetensors": lambda value: safetensors.torch.save_file({"w": torch.tensor([value])}, "file"),
    "numpy": lambda value: np.savez("file", value),
    "text": written,
    "append": lambda value: written(value, "a"),
    "append and overwrite": lambda value: (written(value, "a"), written(value)),
    "update": lambda value: (Path("file").touch(), written(value, "r+")),
    "exclusive": lambda value: written(value, "x"),
    "copy": lambda value: (written(value), shutil.copy("file", "best")),
    "temporary file": by_temporary_file,
    "rotation": by_rotation,
    "new folder": lambda value: (os.mkdir("epoch"), written(value, name="epoch/file")),
    "renamed folder": by_folder,
    "link": lambda value: (Path("best").unlink(missing_ok=True), Path("best").symlink_to(f"epoch_{value}")),
    "update by a hard link": lambda value: by_hard_link(value, "r+"),
    "append by a hard link": lambda value: by_hard_link(value, "a"),
    "appended array": by_appended_array,
    "removal": lambda value: written(value) if value == 1 else os.remove("file"),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("other_disk", [False, True])
def test_each_file_is_as_it_was_also_after_a_further_kill(start, monkeypatch, way, other_disk) -> None:
    if other_disk:

        class OtherDisk:
            def __getattr__(self, name):
                if name in ("rename", "replace", "link"):
                    raise OSError(errno.EXDEV, "another file system")
                return getattr(os, name)

        monkeypatch.setattr(aside_file, "os", OtherDisk())
    start()
    WAYS[way](1)
    before = contents()
    for value in (2, 3):
        files = start()
        assert contents() == before
        WAYS[way](value)
        assert contents() != before
    as_node(files.release)
    assert (contents(), files.problems, os.listdir(files.folder / "aside")) == (before, [], [])


@pytest.mark.parametrize("mode", ["w", "a"])
@pytest.mark.parametrize("clears", [False, True])
def test_a_log_that_stays_open_goes_on_after_its_earlier_lines(start, mode, clears) -> None:
    for number in (1, 2):
        files = start(skips=False)
        if clears:
            shutil.rmtree("out", ignore_errors=True)
        os.makedirs("out", exist_ok=True)
        written(number, name="out/settings")
        with open("out/log", mode) as log:
            skip(files)
            log.write("skipped\n" * (number - 1))
            as_node(files.release)
            print(number, file=log)
            written(number, name=f"out/{number}")
    assert contents() == {"out/log": b"1\n2\n", "out/settings": b"2\n", "out/1": b"1\n", "out/2": b"2\n"}


def test_a_compressed_stream_that_is_written_again_is_kept_beside_the_new_one(start) -> None:
    for text in ("first", "second"):
        files = start()
        with gzip.open("log.gz", "wt") as log:
            as_node(files.release)
            log.write(text)
    found = {name: gzip.decompress(data) for name, data in contents().items()}
    assert found == {"log.gz": b"second", "log.before-restart.gz": b"first"}
    assert "log.before-restart.gz" in files.problems[0]


@pytest.mark.parametrize(("run", "expected"), [("new", 2), ("reset", 2), ("without a record", 1)])
def test_a_model_of_an_earlier_experiment_is_not_protected(start, tmp_path, run, expected) -> None:
    if run == "reset":
        start()
    torch.save(1, "best")
    written(1)
    if run != "new":
        (tmp_path / "000001").mkdir()
    if run == "reset":
        as_node(move_aside, tmp_path, tmp_path)
    files = start()
    torch.save(2, "best")
    written(2)
    as_node(files.release)
    assert (torch.load("best"), Path("file").read_text()) == (expected, f"{expected}\n")


def test_a_script_that_ends_without_joining_keeps_its_results_and_the_earlier_files(start) -> None:
    start()
    for name in ("result", "same", "removed"):
        written(1, name=name)
    start(skips=False)
    written(2, name="result")
    written(1, name="same")
    os.remove("removed")
    WATCHED.script_succeeded()
    assert contents() == {"result": b"2\n", "result.before-restart": b"1\n", "same": b"1\n", "removed": b"1\n"}


def test_a_half_written_model_is_written_again(start) -> None:
    start()
    torch.save(1, "cut.pt")
    os.truncate("cut.pt", 100)
    files = start()
    torch.save(2, "cut.pt")
    as_node(files.release)
    assert torch.load("cut.pt") == 2


def test_a_file_that_cannot_be_set_aside_is_named_and_the_script_goes_on(start) -> None:
    (start().folder / "aside").touch()
    written(1)
    files = start()
    written(2)
    assert f"cannot set {Path.cwd()}/file aside" in files.problems[0]
    assert contents() == {"file": b"2\n", "file.before-restart": b"1\n"}


def test_the_record_has_the_scripts_files_and_outlasts_a_damaged_line(start) -> None:
    files = start()
    written(1, name="first")
    as_node(written, '\n["/cut', "a", files.record.path)
    for name in ("second", os.devnull):
        written(1, name=name)
    assert written_files(files.folder) == {os.path.realpath("first"), os.path.realpath("second")}


def test_patched_functions_can_be_pickled_and_kept_in_a_class(start) -> None:
    assert pickle.loads(pickle.dumps([open, os.rename, torch.save])) == [open, os.rename, torch.save]
    type("Accessor", (), {"opener": open})().opener(file="made", mode="w").close()
    assert os.listdir() == ["made"]


def restart(start, *names: str) -> KeptFiles:
    """Write these files in a first start, and begin the replay of a second one."""
    start()
    for name in names or ["file"]:
        Path(name).parent.mkdir(exist_ok=True)
        written(1, name=name)
    return start()


def test_a_result_from_after_a_kill_stays_and_the_earlier_file_is_named(start, tmp_path) -> None:
    files = restart(start)
    written(2)
    as_node(written, "by plain Python")
    (warning,) = put_all_back(files.folder)
    kept = tmp_path / KEPT_FOLDER / "1/file"
    assert (contents(), kept.read_text(), str(kept) in warning) == ({"file": b"by plain Python\n"}, "1\n", True)


def test_a_file_that_a_power_cut_has_damaged_does_not_pass_for_a_newer_result(start, monkeypatch) -> None:
    files = restart(start)
    written(2)
    as_node(os.truncate, "file", 0)
    monkeypatch.setattr(aside_file, "_boot", lambda: "another")
    assert (len(put_all_back(files.folder)), contents()) == (1, {"file": b"1\n"})


def test_the_lines_of_another_program_stay_in_a_shared_log(start) -> None:
    files = restart(start)
    written(2, "a")
    as_node(written, "foreign", "a")
    written(3, "a")
    as_node(files.release)
    assert contents() == {"file": b"1\n2\nforeign\n3\n"}
    assert "another program" in files.problems[0]


def test_ranks_that_write_the_same_files_do_not_take_each_other_for_another_program(start) -> None:
    ranks = [restart(start, "file", "log"), start()]
    for number, WATCHED.files in enumerate(ranks * 2):
        written(number)
        written(number, "a", "log")
    for files in ranks:
        as_node(files.release)
        assert (contents(), files.problems) == ({"file": b"1\n", "log": b"1\n"}, [])


@pytest.mark.parametrize("was_moved", [False, True])
def test_a_note_of_format_1_is_put_back_and_the_unsealed_version_is_kept(start, tmp_path, was_moved) -> None:
    folder, path = tmp_path / SCRIPT_FOLDER, os.path.realpath("file")
    (note := aside_file.note_of(folder, path)).parent.mkdir(parents=True)
    note.write_text(json.dumps({"format": 1, "path": path, "size": 2, "modified_ns": 5}))
    if was_moved:
        note.with_suffix(".content").write_text("1\n")
    written(present := "2" if was_moved else "1\n2")
    assert (len(put_all_back(folder)), contents()) == (1, {"file": b"1\n"})
    assert (tmp_path / KEPT_FOLDER / "1/file").read_text() == f"{present}\n"


def test_a_copy_is_synced_before_the_file_is_removed(start, monkeypatch) -> None:
    restart(start)
    as_node(os.link, "file", "other name")  # so the file is copied, as it is to another disk
    synced = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append((Path(f"/proc/self/fd/{fd}").readlink(), contents())))
    written(2)
    assert [path.suffix or path.name for path, _ in synced] == [".json", ".partial", "aside", SCRIPT_FOLDER]
    assert all(found["file"] == b"1\n" for _, found in synced)


@pytest.mark.parametrize("before_loop", [False, True])
def test_a_memory_map_keeps_its_entries_and_gets_the_later_ones(start, before_loop) -> None:
    for number in (1, 2):
        files = start(skips=not before_loop)
        table = np.lib.format.open_memmap("table.npy", "w+", "i4", (2,))
        skip(files)
        table[: number - 1] = -1
        as_node(files.release)
        table[number - 1] = number
        as_node(files.flush)
        del table
    assert (np.load("table.npy").tolist(), files.problems) == ([1, 2], [])


def test_a_new_binary_log_that_a_thread_appends_to_gets_no_replayed_entries(start) -> None:
    def append(entry: bytes) -> None:
        def write() -> None:
            with open("events", "ab") as file:
                file.write(entry)

        (thread := threading.Thread(target=write)).start()
        thread.join()

    restart(start)
    files = start(skips=False)
    append(b"header ")
    skip(files)
    append(b"replayed ")
    as_node(files.release)
    append(b"trained")
    assert (contents()["events"], files.problems) == (b"header trained", [])


def test_what_the_replay_has_created_is_gone_until_the_script_needs_it(start) -> None:
    files = restart(start)
    for folder in ("samples", "cache", "epoch"):
        os.mkdir(folder)
        written(2, name=f"{folder}/first")
    as_node(files.release)
    assert (os.listdir(), files.problems) == (["file"], [])
    written(3, name="samples/next")
    os.remove("samples/first")
    shutil.rmtree("epoch")
    assert Path("cache/first").read_text() == "2\n"
    assert sorted(contents()) == ["cache/first", "file", "samples/next"]
    assert "cache/first" in files.problems[0]


@pytest.mark.parametrize(("is_best", "expected"), [(True, "replayed"), (False, "untrained")])
def test_the_best_model_of_a_replay_can_take_the_place_of_an_untrained_one(start, is_best, expected) -> None:
    start()
    torch.save("trained", "first.pt")
    files = start(skips=False)
    torch.save("untrained", "second.pt")
    skip(files)
    torch.save("replayed", "second.pt")
    as_node(files.put_models_back, files.take_recent())
    assert files.created == {os.path.realpath("second.pt")}
    as_node(files.release, keep=files.created if is_best else ())
    assert (torch.load("first.pt"), torch.load("second.pt")) == ("trained", expected)


def test_a_script_that_catches_up_can_remove_again_what_it_had_removed(start) -> None:
    files = restart(start, "epoch/file")
    as_node(shutil.rmtree, "epoch")
    os.remove("epoch/file")
    os.rmdir("epoch")
    shutil.rmtree("epoch")
    with pytest.raises(FileNotFoundError):
        os.remove("never written")
    for folder in ("epoch", "dated"):
        os.mkdir(folder)
    assert files.new_folders == {os.path.realpath("dated")}


def test_a_file_from_before_the_record_is_kept_beside_its_first_new_version(start, tmp_path) -> None:
    torch.save(1, "best.pt")
    (tmp_path / "000001").mkdir()
    for _ in range(2):
        files = start()
        torch.save(2, "best.pt")
        as_node(files.release)
    for value in (3, 4):
        torch.save(value, "best.pt")
    assert {name: torch.load(name) for name in contents()} == {"best.pt": 4, "best.before-restart.pt": 1}
    assert "best.before-restart.pt" in files.problems[0]


def kept_models(tmp_path: Path) -> list[object]:
    return sorted(torch.load(path) for path in (tmp_path / KEPT_FOLDER).rglob("*") if path.is_file())


def record_of_other_node(tmp_path: Path, *names: str) -> list[Path]:
    (tmp_path / "other").mkdir()
    record = as_node(WrittenFiles, tmp_path / "other" / SCRIPT_FOLDER)
    for name in names:
        as_node(record.add, os.path.realpath(name), in_training=True)
    return [record.path.parent]


@pytest.mark.parametrize("way", [way for way in WAYS if way not in ("exclusive", "new folder", "renamed folder")])
@pytest.mark.parametrize("before_join", [False, True])
@pytest.mark.parametrize("is_killed", [False, True])
def test_without_any_record_a_script_that_catches_up_destroys_nothing(start, tmp_path, way, before_join, is_killed):
    WAYS[way](1)
    before = {path.read_bytes() for path in Path().iterdir() if not path.is_symlink()}
    files = start(skips=not before_join)
    for value in (2, 3)[: 1 if "hard link" in way or way == "removal" else 2]:
        WAYS[way](value)
    if not is_killed:
        files.is_behind = True
        as_node(files.release)
    found = [path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()]
    assert all(any(present.startswith(earlier) for present in found) for earlier in before)


@pytest.mark.parametrize("is_behind", [False, True])
def test_an_unrecorded_model_does_not_come_back_and_is_kept_only_for_a_trained_run(start, tmp_path, is_behind) -> None:
    torch.save(1, "best.pt")
    os.chmod("best.pt", 0o600)
    files = start()
    torch.save(2, "best.pt")
    files.is_behind = is_behind
    as_node(files.release)
    assert (torch.load("best.pt"), os.stat("best.pt").st_mode & 0o777) == (2, 0o600)
    assert (kept_models(tmp_path), len(files.problems)) == (([1], 1) if is_behind else ([], 0))
    assert (tmp_path / KEPT_FOLDER).exists() == is_behind


def test_the_files_of_the_scripts_own_setup_do_not_pile_up(start, tmp_path) -> None:
    for number in range(3):
        files = start(skips=False)
        written(number, name="arguments")
        skip(files)
        files.is_behind = True
        as_node(files.release)
    assert not (tmp_path / KEPT_FOLDER).exists()


def test_a_file_beyond_the_limit_for_copies_is_named_if_the_script_changes_it(start, monkeypatch) -> None:
    monkeypatch.setattr(displaced_files, "MAX_COPIED_BYTES", 1)
    for name in ("read", "changed"):
        written(1, name=name)
    files = start()
    open("read", "r+b").close()
    written(100, "r+", "changed")
    files.is_behind = True
    as_node(files.release)
    (warning,) = files.problems
    assert f"has changed {Path.cwd()}/changed while" in warning


def test_the_files_that_another_node_records_come_back_also_from_before_the_join(start, tmp_path) -> None:
    os.mkdir("out")
    torch.save(1, "out/best.pt")
    with open("out/log", "a", 1) as of_other:
        of_other.write("first\n")
        files = start(skips=False)
        shutil.rmtree("out")
        os.mkdir("out")
        with open("out/log", "w") as log:
            as_node(files.joined, leads=True)
            as_node(files.learn, others=record_of_other_node(tmp_path, "out/best.pt", "out/log"))
            torch.save(2, "out/best.pt")
            assert torch.load("out/best.pt") == 1, "the other script may load it at any moment"
            as_node(files.release)
            log.write("own\n")
        of_other.write("last\n")
    assert (Path("out/log").read_text(), files.problems, kept_models(tmp_path)) == ("first\nown\nlast\n", [], [])


def test_the_last_models_of_another_running_script_are_kept_unless_they_are_the_same(start, tmp_path) -> None:
    as_node(start().release)
    torch.save(0, "best.pt")
    for value in range(1, 5):
        as_node(torch.save, -value, "best.pt")
        torch.save(value, "best.pt")
    as_node(torch.save, 5, "best.pt")
    for value in (5, 6):
        torch.save(value, "best.pt")
    assert kept_models(tmp_path) == [-4, -3]


def test_a_model_that_another_script_has_just_removed_can_be_removed_again(start) -> None:
    as_node(start().release)
    for name in ("taken.pt", "own.pt"):
        torch.save(1, name)
    as_node(os.remove, "taken.pt")
    for name in ("taken.pt", "own.pt"):
        os.remove(name)
    with pytest.raises(FileNotFoundError):
        os.remove("own.pt")


@pytest.mark.parametrize("name", [".lease-000001", ".trainer/state", "000001/model", "earlier/000001/model"])
def test_a_script_can_clear_a_folder_that_holds_the_nodes_checkpoints(start, tmp_path, name) -> None:
    (checkpoints := tmp_path / "runs/checkpoints").joinpath(name).parent.mkdir(parents=True)
    written(1, name=checkpoints / name)
    WATCHED.files = as_node(KeptFiles, checkpoints / SCRIPT_FOLDER)
    shutil.rmtree(tmp_path / "runs")
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize("is_reset", [True, False])
def test_a_reset_before_the_join_leaves_no_earlier_files_but_a_lost_record_does(start, tmp_path, is_reset) -> None:
    start(skips=False).joined(leads=True)
    torch.save("earlier", "best.pt")
    as_node((tmp_path / "000001").mkdir)
    files = start(skips=False)
    if is_reset:
        as_node(move_aside, tmp_path, tmp_path, results=False)
    else:
        as_node(os.remove, files.record.path)
    as_node(files.joined, leads=True)
    assert files.earlier == (set() if is_reset else {os.path.realpath("best.pt")})


def test_the_open_that_ipython_has_taken_for_its_cells_is_replaced(monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "IPython.core.interactiveshell", shell := SimpleNamespace(io_open=open))
    monkeypatch.setattr("adpsgd_node.resume.files.file_watch._patched", set())
    with patch(os):
        assert shell.io_open is open


def test_a_kill_keeps_the_replays_best_model_as_its_score_is_unknown(start, tmp_path: Path) -> None:
    start(skips=False).joined(leads=True)
    for name in ("best.pt", "last.pt"):
        torch.save("earlier", name)
    snapshot = Snapshot(best_files={"best": [os.path.realpath("best.pt")]})
    as_node(write_snapshot, tmp_path / SCRIPT_FOLDER, snapshot, has_new_best=False)
    start()
    for name in ("best.pt", "last.pt"):
        torch.save("replayed", name)
    start()
    assert torch.load("best.pt") == torch.load("last.pt") == "earlier"
    assert {path.name: torch.load(path) for path in (tmp_path / KEPT_FOLDER).glob("*/*")} == {"best.pt": "replayed"}


def test_the_files_of_a_renamed_folder_stay_the_scripts_own(start) -> None:
    files, names = start(skips=False), ("model.pt", "optimizer.pt", "trainer.pt")
    os.mkdir("draft")
    for name in names:
        torch.save(torch.ones(3), f"draft/{name}")
    os.replace("draft", "checkpoint")
    paths = [os.path.realpath(f"checkpoint/{name}") for name in names]
    assert all(files.own.is_unchanged(path) and files.own.has_saved_model(path) for path in paths)

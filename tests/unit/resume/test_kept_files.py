"""Whatever a restarted script does to the files of its earlier start succeeds, and is undone afterwards."""

from __future__ import annotations

import errno
import gzip
import os
import pickle
import shutil
import tempfile
from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch

from adpsgd_node.checkpoint.run_folder import move_aside
from adpsgd_node.resume.files import aside_file
from adpsgd_node.resume.files.file_watch import WATCHED, patch
from adpsgd_node.resume.files.kept_files import KeptFiles
from adpsgd_node.resume.files.written_files import SCRIPT_FOLDER, written_files

as_node = eval("lambda call, *given, **named: call(*given, **named)", {"__name__": "adpsgd_node.resume.test"})


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    """Return a function that starts the script again, as after a kill."""
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setattr(WATCHED, "files", None)

    def start(*, skips: bool = True) -> KeptFiles:
        assert as_node(aside_file.put_all_back, tmp_path / SCRIPT_FOLDER) == []
        files = WATCHED.files = as_node(KeptFiles, tmp_path / SCRIPT_FOLDER)
        if skips:
            skip(files)
        return files

    with patch(os, torch.serialization, safetensors.torch):
        yield start


def skip(files: KeptFiles) -> None:
    as_node(files.joined, leads=True)
    as_node(files.guard_appends)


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
    assert (torch.load("best"), Path("file").read_text()) == (expected, "2\n")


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

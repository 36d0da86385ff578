"""Of two scripts in one folder, one writes each log, and the other goes on where that one has ended."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

import pytest

from adpsgd_node.resume.files import shared_files
from adpsgd_node.resume.files.file_claims import FileClaims
from adpsgd_node.resume.files.shared_files import SharedFiles
from adpsgd_node.resume.files.written_files import SCRIPT_FOLDER, WrittenFiles


class Script:
    """The calls of one node's script, as `file_watch` makes them."""

    def __init__(self, folder: Path, node: str, run: str = "job") -> None:
        (folder / "train.py").touch()
        self.state = folder / "runs" / node / "checkpoints" / SCRIPT_FOLDER
        self.state.mkdir(parents=True, exist_ok=True)
        self.claims = FileClaims(run, node, str(folder), str(folder / "train.py"))
        self.files = SharedFiles(self.claims, self.state, 0, lambda _: None)
        self.files.look_for_company()

    def open(self, path: Path, mode: str):
        if not (copy := self.files.to_write(str(path), mode)):
            return path.open(mode)
        self.files.opened_copy(str(path), file := Path(copy).open(mode))  # noqa: SIM115
        return file

    def append(self, path: Path, *lines: object) -> None:
        for line in lines:
            with self.open(path, "a") as file:
                print(line, file=file)

    def sees(self, path: Path) -> list[str] | None:
        seen = Path(self.files.to_read(str(path)) or path)
        return seen.read_text().split() if seen.exists() else None

    def end(self) -> None:
        os.close(self.claims._locked)


@pytest.fixture
def log(tmp_path: Path) -> Path:
    return tmp_path / "log.csv"


@pytest.mark.parametrize("earlier", [[], ["old"]])
def test_a_script_sees_a_log_as_it_was_before_the_other_script_and_then_with_its_own_entries(log, earlier) -> None:
    if earlier:
        log.write_text("old\n")
    a, b = Script(log.parent, "a"), Script(log.parent, "b")
    a.append(log, "a0", "a1")
    assert b.sees(log) == (earlier or None)
    b.append(log, "b0")
    assert (a.sees(log), b.sees(log)) == ([*earlier, "a0", "a1"], [*earlier, "b0"])


@pytest.mark.parametrize("written", [1, 2, 4], ids=["behind", "level", "ahead"])
@pytest.mark.parametrize("stays_open", [False, True])
def test_a_log_has_each_entry_once_wherever_its_writer_has_ended(log, monkeypatch, written, stays_open) -> None:
    monkeypatch.setattr(shared_files, "LOG_AFTER_S", 0)
    a, b = Script(log.parent, "a"), Script(log.parent, "b")
    a.append(log, *(f"a{at}" for at in range(written)))
    with log.open("a") as file:
        file.write("half")
    with b.open(log, "w" if stays_open else "a") as kept:
        for at in range(6):
            if at == 2:
                a.end()
            print(f"b{at}", file=kept, flush=True) if stays_open else b.append(log, f"b{at}")
    assert log.read_text().split() == [f"{'a' if at < written else 'b'}{at}" for at in range(6)]


def test_a_result_that_the_other_script_has_appended_before_its_exit_is_not_added_again(log) -> None:
    a, b = Script(log.parent, "a"), Script(log.parent, "b")
    a.append(log, "a")
    os.utime(log, (4e9, 4e9))  # the file system's clock may lag
    WrittenFiles(a.state).add(str(log), in_training=True)
    a.end()
    b.append(log, "b", "b")
    assert log.read_text() == "a\n"


@pytest.mark.parametrize(("node", "run"), [("a", "job"), ("b", "another")], ids=["one node", "another run"])
def test_only_the_scripts_of_a_runs_other_nodes_give_way(log, node, run) -> None:
    Script(log.parent, "a").append(log, 0)
    Script(log.parent, node, run).append(log, 1)
    assert log.read_text().split() == ["0", "1"]


def test_renaming_and_removing_a_copy_leave_the_writers_file_alone(log) -> None:
    a, b, final = Script(log.parent, "a"), Script(log.parent, "b"), log.with_suffix(".json")
    for script, text in ((a, "a"), (b, "b")):
        with script.open(log, "w") as file:
            file.write(text)
    assert b.files.rename(str(log), str(final))
    assert (b.sees(log), b.sees(final), final.exists()) == (None, ["b"], False)
    assert b.files.remove(str(final))
    assert b.files.remove(str(log))
    assert not a.files.remove(str(log))
    assert (b.sees(final), log.read_text()) == (None, "a")


def test_an_empty_file_that_the_scripts_lock_keeps_them_apart(log) -> None:
    a, b = Script(log.parent, "a"), Script(log.parent, "b")
    with a.open(log, "w") as first, b.open(log, "w") as second:
        fcntl.flock(first, fcntl.LOCK_EX)
        b.files.before_lock(second.fileno())
        with pytest.raises(BlockingIOError):
            fcntl.flock(second, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_a_save_gets_its_name_only_once_it_is_whole(tmp_path) -> None:
    Script(tmp_path, "a")
    b, model = Script(tmp_path, "b"), tmp_path / "last.pt"
    model.write_text("earlier")
    with b.files.saving(str(model)) as draft:
        Path(draft).write_text("later")
        assert (Path(draft).name, model.read_text()) == (model.name, "earlier")
    assert model.read_text() == "later"

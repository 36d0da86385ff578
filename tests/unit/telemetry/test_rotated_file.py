"""A log file never grows beyond its limit, and a disk that is full does not end anything."""

from __future__ import annotations

from pathlib import Path

from adpsgd_node.telemetry.node_output import KEPT_FILES, RotatedFile, rotated


def test_full_file_is_set_aside_and_the_oldest_goes(tmp_path: Path) -> None:
    path = tmp_path / "node.log"
    file = RotatedFile(path, max_bytes=10)
    for number in range(10):
        file.write(b"line %d\n" % number)
    file.close()
    files = rotated(path)
    assert files == [*(tmp_path / f"node.log.{n}" for n in range(KEPT_FILES, 0, -1)), path]
    assert [file.read_text() for file in files] == ["line 6\n", "line 7\n", "line 8\n", "line 9\n"]


def test_next_life_goes_on_in_the_same_file(tmp_path: Path) -> None:
    path = tmp_path / "node.log"
    for number in range(2):
        file = RotatedFile(path)
        file.write(b"life %d\n" % number)
        file.close()
    assert path.read_text() == "life 0\nlife 1\n"
    assert rotated(path) == [path]


def test_lines_that_cannot_be_written_are_counted_where_they_are_missing(tmp_path: Path) -> None:
    path = tmp_path / "folder" / "node.log"
    file = RotatedFile(path)
    assert file.write(b"lost\nlost too\n") == 14
    path.parent.mkdir()
    file.write(b"written\n")
    file.write(b"as usual\n")
    file.close()
    assert path.read_text() == "(2 lines are missing here: writing to this file failed)\nwritten\nas usual\n"

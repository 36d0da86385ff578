"""The copy in a file has every line of the terminal, never grows beyond its limit, and outlasts a full disk."""

from __future__ import annotations

import io
from pathlib import Path

from adpsgd_node.telemetry.node_output import KEPT_FILES, NodeOutput, RotatedFile, rotated
from adpsgd_node.telemetry.output import Channel, LineWriter

PATIENCE_S = 10.0


def test_copy_has_the_lines_from_before_it_was_opened_and_keeps_the_order_of_both_streams(tmp_path: Path) -> None:
    out = io.BytesIO()
    output = NodeOutput(LineWriter(out, io.BytesIO()))
    output.copy("first")
    output.write(Channel.OUT, b"second")
    output.open_copy(tmp_path / "node.log")
    output.write(Channel.ERROR, b"third")
    output.write(Channel.OUT, b"fourth")
    output.redraw(Channel.ERROR, b" 50%")
    output.redraw(Channel.ERROR, b" 51%")
    assert output.close(PATIENCE_S)
    assert (tmp_path / "node.log").read_text() == "first\nsecond\nthird\nfourth\n 50%\n"
    assert out.getvalue() == b"second\nfourth\n"


def test_node_that_never_had_a_folder_ends_without_a_copy(tmp_path: Path) -> None:
    output = NodeOutput(LineWriter(io.BytesIO(), io.BytesIO()))
    output.copy("the name is taken")
    assert output.close(PATIENCE_S)
    assert not list(tmp_path.iterdir())


def test_next_life_goes_on_in_the_same_file_a_full_one_is_set_aside_and_the_oldest_goes(tmp_path: Path) -> None:
    path = tmp_path / "node.log"
    for life in range(4):
        file = RotatedFile(path, max_bytes=5)
        for number in range(3):
            file.write(b"%x\n" % (3 * life + number))
        file.close()
    files = rotated(path)
    assert files == [*(tmp_path / f"node.log.{n}" for n in range(KEPT_FILES, 0, -1)), path]
    assert [file.read_text() for file in files] == ["4\n5\n", "6\n7\n", "8\n9\n", "a\nb\n"]


def test_any_bytes_reach_the_file_unchanged(tmp_path: Path) -> None:
    file = RotatedFile(path := tmp_path / "node.log")
    file.write(text := bytes(range(256)) + "100 %s größe\r\n".encode())
    assert path.read_bytes() == text


def test_a_full_disk_costs_only_the_lines_of_that_time(tmp_path: Path, capsys) -> None:
    (path := tmp_path / "node.log").symlink_to("/dev/full")
    file = RotatedFile(path)
    file.write(b"lost\n")
    path.unlink()
    file.write(b"written\n")
    assert path.read_text() == "(1 lines are missing here: writing to this file failed)\nwritten\n"
    assert capsys.readouterr().err == ""


def test_a_log_that_was_moved_aside_begins_again_under_its_name(tmp_path: Path) -> None:
    file = RotatedFile(path := tmp_path / "node.log")
    file.write(b"before\n")
    earlier = path.rename(tmp_path / "earlier.log")
    file.write(b"after\n")
    file.close()
    assert (earlier.read_text(), path.read_text()) == ("before\n", "after\n")


def test_lines_that_cannot_be_written_are_counted_where_they_are_missing(tmp_path: Path) -> None:
    path = tmp_path / "folder" / "node.log"
    file = RotatedFile(path)
    file.write(b"lost\nlost too\n")
    path.parent.mkdir()
    file.write(b"written\n")
    file.write(b"as usual\n")
    file.close()
    assert path.read_text() == "(2 lines are missing here: writing to this file failed)\nwritten\nas usual\n"

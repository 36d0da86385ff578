"""Each node has a socket of its own, and a note that tells who it is and, later, how it ended."""

from __future__ import annotations

import os
import socket
import tempfile
from pathlib import Path

import pytest

from adpsgd_node.daemon.control import node_files
from adpsgd_node.daemon.control.admin import hold_name
from adpsgd_node.daemon.control.node_files import KILLED, ExitNote, socket_path
from adpsgd_node.ids import MAX_NAME_LENGTH
from adpsgd_node.settings.address import MAX_SOCKET_PATH_BYTES

LONGEST = "x" * MAX_NAME_LENGTH


@pytest.mark.parametrize("name", ["n0", LONGEST])
def test_a_node_that_holds_its_name_lives_and_else_was_killed(tmp_path: Path, name: str) -> None:
    held = hold_name(tmp_path, "r", name)
    node_files.begin(tmp_path, "r", name)
    node_files.write_end(tmp_path, ExitNote(run="r", node=name, exit_code=5, why="its name is in use"))  # of another
    assert [words.node for words in node_files.running_nodes(tmp_path)] == [name]
    assert node_files.ended_nodes(tmp_path) == []
    note = node_files.note_of(socket_path(tmp_path, "r", name))
    assert note is not None
    assert (note.run, note.node) == ("r", name)
    held.close()
    assert node_files.running_nodes(tmp_path) == []
    assert [(words.node, words.exit_code) for words in node_files.ended_nodes(tmp_path)] == [(name, KILLED)]


def test_the_latest_end_comes_first_and_others_are_left_out(tmp_path: Path) -> None:
    for at, (run, node) in enumerate([("r", "a"), ("r", "b"), ("s", "b")]):
        node_files.write_end(tmp_path, ExitNote(run=run, node=node, exit_code=at, at=float(at)))
    assert [words.exit_code for words in node_files.ended_nodes(tmp_path)] == [2, 1, 0]
    assert [words.exit_code for words in node_files.ended_nodes(tmp_path, run="r")] == [1, 0]
    assert [words.exit_code for words in node_files.ended_nodes(tmp_path, node="b")] == [2, 1]


@pytest.mark.parametrize("content", ["", "[]", "{}", '{"run": 1, "node": "n"}', '{"run": "r", "node": "n"', "\x00"])
def test_a_damaged_note_is_no_note(tmp_path: Path, content: str) -> None:
    (tmp_path / "r.n.end").write_text(content)
    assert node_files.ended_nodes(tmp_path) == []


def test_all_names_have_a_socket_of_their_own_that_can_be_bound() -> None:
    # The folder is as long as those in which sessions and containers have sockets.
    with tempfile.TemporaryDirectory(prefix="run-user-1000000000-adpsgd-node-", dir="/tmp") as folder:
        assert socket_path(Path(folder), "digits", "node-0") == Path(folder, "digits.node-0.sock")
        for names in [(LONGEST, LONGEST), (LONGEST, LONGEST[:-1] + "y"), (LONGEST[:-1] + "y", LONGEST), ("r", LONGEST)]:
            path = os.fsencode(socket_path(Path(folder), *names))
            assert len(path) <= MAX_SOCKET_PATH_BYTES
            with socket.socket(socket.AF_UNIX) as server:
                server.bind(path)  # fails if other names have the same path

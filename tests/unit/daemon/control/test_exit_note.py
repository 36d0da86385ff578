"""A node's note outlives it: whoever asks later learns how it ended, and whoever asks now who it is."""

from __future__ import annotations

from pathlib import Path

import pytest

from adpsgd_node.daemon.control import node_files
from adpsgd_node.daemon.control.admin import hold_name
from adpsgd_node.daemon.control.node_files import KILLED, ExitNote, socket_path
from adpsgd_node.ids import MAX_NAME_LENGTH

LONGEST = "x" * MAX_NAME_LENGTH


@pytest.mark.parametrize("name", ["n0", LONGEST])
def test_a_node_that_holds_its_name_lives_and_else_was_killed(tmp_path: Path, name: str) -> None:
    held = hold_name(tmp_path, "r", name)
    node_files.begin(tmp_path, "r", name)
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


def test_a_living_node_of_the_name_is_not_said_to_have_ended(tmp_path: Path) -> None:
    held = hold_name(tmp_path, "r", "n0")
    node_files.begin(tmp_path, "r", "n0")
    node_files.write_end(tmp_path, ExitNote(run="r", node="n0", exit_code=5, why="its name is in use"))
    held.close()
    assert [words.exit_code for words in node_files.ended_nodes(tmp_path)] == [KILLED]


@pytest.mark.parametrize("content", ["", "[]", "{}", '{"run": 1, "node": "n"}', '{"run": "r", "node": "n"', "\x00"])
def test_a_damaged_note_is_no_note(tmp_path: Path, content: str) -> None:
    (tmp_path / "r.n.end").write_text(content)
    assert node_files.ended_nodes(tmp_path) == []

"""Commands find a node for as long as it runs, whatever becomes of the folder of the session that started it."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from adpsgd_node.daemon.control import node_files
from adpsgd_node.daemon.control.admin import AdminHost, hold_name, request_drain
from adpsgd_node.daemon.control.command_files import CommandFiles
from adpsgd_node.daemon.control.node_files import socket_path
from adpsgd_node.errors import NameInUseError, UnreachableError

PATIENCE_S = 20.0


class Folder:
    """Where commands look, as it changes."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.name = "session"

    def __call__(self) -> Path:
        folder = self.home / self.name
        folder.mkdir(mode=0o700, exist_ok=True)
        return folder


@pytest.fixture
def folder() -> Iterator[Folder]:
    with tempfile.TemporaryDirectory(prefix="presence-") as home:  # a socket's path must be short
        yield Folder(Path(home))


@pytest.fixture
async def presence(folder: Folder) -> AsyncIterator[CommandFiles]:
    command_files = CommandFiles("r", "n0", Mock(spec=AdminHost, drain=lambda seconds: seconds), folder)
    command_files.lock_name()
    await command_files.open()
    yield command_files
    await command_files.close()
    command_files.unlock_name()


async def answers(folder: Path) -> bool:
    """Return whether a command that uses this folder reaches the node."""
    try:
        return (await request_drain(socket_path(folder, "r", "n0"), 7.0, PATIENCE_S)).pid == os.getpid()
    except UnreachableError:
        return False


@pytest.mark.parametrize("gone", ["folder", ".sock", ".lock"])
async def test_a_node_whose_files_were_removed_is_found_again(folder: Folder, presence: CommandFiles, gone) -> None:
    path = socket_path(folder(), "r", "n0")
    before = path.stat().st_ino
    await presence.recreate_socket()
    assert path.stat().st_ino == before, "a node that is where it should be is left alone"
    for _ in range(3):
        shutil.rmtree(folder()) if gone == "folder" else path.with_suffix(gone).unlink()
        await presence.recreate_socket()
        assert await answers(folder())
        assert [words.node for words in node_files.running_nodes(folder())] == ["n0"]
        with pytest.raises(NameInUseError):
            hold_name(folder(), "r", "n0")


async def test_a_node_that_no_longer_answers_runs_until_it_unlocks_its_name(folder: Folder, presence: CommandFiles):
    """Its last lines and its note are yet to be written: `logs --follow` must go on, and `explain` not say "killed"."""
    await presence.close()
    assert not await answers(folder())
    assert [note.node for note in node_files.running_nodes(folder())] == ["n0"]
    assert node_files.ended_nodes(folder()) == []
    presence.unlock_name()
    assert [note.node for note in node_files.ended_nodes(folder())] == ["n0"]


async def test_a_node_follows_the_folder_in_which_commands_look(folder: Folder, presence: CommandFiles) -> None:
    session = folder()
    folder.name = "tmp"
    await presence.recreate_socket()
    assert await answers(folder())
    assert node_files.ended_nodes(session) == []  # it has not ended there
    folder.name = "session"  # its user has logged in again
    await presence.recreate_socket()
    assert await answers(session)
    hold_name(folder.home / "tmp", "r", "n0").close()  # it holds its name in one place only


async def test_a_name_that_was_taken_meanwhile_is_not_taken_back(folder: Folder, presence: CommandFiles) -> None:
    shutil.rmtree(folder())
    other = hold_name(folder(), "r", "n0")
    with pytest.raises(NameInUseError):
        await presence.recreate_socket()
    other.close()
    await presence.recreate_socket()
    assert await answers(folder())

"""Commands find a node for as long as it runs, whatever becomes of the folder of the session that started it."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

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
    def never(*_: object) -> Any:
        raise AssertionError("nobody asks for this")

    host = AdminHost(
        status=never,
        drain=lambda seconds: seconds,
        checkpoint=never,
        set_target=never,
        export=never,
        set=never,
        invite=never,
    )
    command_files = CommandFiles("r", "n0", host, folder)
    command_files.lock_name()
    await command_files.open()
    yield command_files
    await command_files.close()


async def answers(folder: Path) -> bool:
    """Return whether a command that uses this folder reaches the node."""
    try:
        return (await request_drain(socket_path(folder, "r", "n0"), 7.0, PATIENCE_S)).pid == os.getpid()
    except UnreachableError:
        return False


async def test_a_node_whose_folder_was_removed_is_found_again(folder: Folder, presence: CommandFiles) -> None:
    for _ in range(3):
        shutil.rmtree(folder())
        assert not socket_path(folder(), "r", "n0").exists()
        await presence.recreate_socket()
        assert await answers(folder())
        assert [words.node for words in node_files.running_nodes(folder())] == ["n0"]
        with pytest.raises(NameInUseError):
            hold_name(folder(), "r", "n0")


@pytest.mark.parametrize("gone", [".sock", ".lock"])
async def test_a_single_file_that_was_removed_is_put_back(folder: Folder, presence: CommandFiles, gone: str) -> None:
    socket_path(folder(), "r", "n0").with_suffix(gone).unlink()
    await presence.recreate_socket()
    assert await answers(folder())
    with pytest.raises(NameInUseError):
        hold_name(folder(), "r", "n0")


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


async def test_a_node_that_is_where_it_should_be_is_left_alone(folder: Folder, presence: CommandFiles) -> None:
    before = socket_path(folder(), "r", "n0").stat().st_ino
    await presence.recreate_socket()
    assert socket_path(folder(), "r", "n0").stat().st_ino == before


async def test_a_name_that_was_taken_meanwhile_is_not_taken_back(folder: Folder, presence: CommandFiles) -> None:
    shutil.rmtree(folder())
    other = hold_name(folder(), "r", "n0")
    with pytest.raises(NameInUseError):
        await presence.recreate_socket()
    other.close()
    await presence.recreate_socket()
    assert await answers(folder())

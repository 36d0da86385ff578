"""The folder of a script's socket: what a killed daemon leaves, the next one removes."""

from __future__ import annotations

import os
import shutil
import socket
import tempfile
from pathlib import Path

import pytest

from adpsgd_node.daemon.script.trainer_link import TrainerSocket


@pytest.fixture
def place(monkeypatch: pytest.MonkeyPatch) -> Path:
    with tempfile.TemporaryDirectory() as folder:  # the path of `tmp_path` may be too long for a socket
        monkeypatch.setattr(tempfile, "tempdir", folder)
        yield Path(folder)


async def test_only_the_folders_of_killed_daemons_are_removed(place: Path) -> None:
    killed, running = TrainerSocket(socket.socket.close), TrainerSocket(socket.socket.close)
    os.close(killed._lock)  # as the kernel does
    other = killed.path.parent.with_name(killed.path.parent.name + "-with-more")
    (other / "daemon").mkdir(parents=True)
    new = TrainerSocket(socket.socket.close)
    assert {*os.listdir(place)} == {each.name for each in (running.path.parent, new.path.parent, other)}
    shutil.rmtree(other)
    for each in (running, new):
        each.close()
    assert not os.listdir(place)
    killed._lock = os.open(place, os.O_RDONLY)
    killed.close()


async def test_a_link_in_place_of_a_folder_is_not_followed(place: Path, tmp_path: Path) -> None:
    first = TrainerSocket(socket.socket.close)
    (tmp_path / "daemon").write_text("the user's own")
    first.path.parent.with_name(first.path.parent.name + "-link").symlink_to(tmp_path)
    TrainerSocket(socket.socket.close).close()
    first.close()
    assert (tmp_path / "daemon").exists()

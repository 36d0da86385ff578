"""Any run and node name that is allowed has a socket, and none that of another."""

from __future__ import annotations

import os
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from adpsgd_node.daemon.control.node_files import socket_path
from adpsgd_node.ids import MAX_NAME_LENGTH, valid_name
from adpsgd_node.settings.address import MAX_SOCKET_PATH_BYTES

LONGEST = "x" * MAX_NAME_LENGTH


@pytest.fixture
def folder() -> Iterator[Path]:
    """Make a folder as long as those in which sessions and containers have sockets."""
    with tempfile.TemporaryDirectory(prefix="run-user-1000000000-adpsgd-node-", dir="/tmp") as path:
        yield Path(path)


def test_short_names_stand_in_the_path_as_they_are(folder: Path) -> None:
    assert socket_path(folder, "digits", "node-0") == folder / "digits.node-0.sock"


def test_longest_names_have_a_socket_that_can_be_bound(folder: Path) -> None:
    assert valid_name(LONGEST)
    path = socket_path(folder, LONGEST, LONGEST)
    assert len(os.fsencode(path)) <= MAX_SOCKET_PATH_BYTES
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(os.fspath(path))


def test_long_names_that_differ_anywhere_have_different_sockets(folder: Path) -> None:
    names = [(LONGEST, LONGEST), (LONGEST, LONGEST[:-1] + "y"), (LONGEST[:-1] + "y", LONGEST), ("run", LONGEST)]
    assert len({socket_path(folder, run, name) for run, name in names}) == len(names)

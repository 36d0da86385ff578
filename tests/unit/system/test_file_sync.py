"""A file system that cannot sync costs a promise, not the file; an error of the disk is one."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable
from pathlib import Path

import pytest

from adpsgd_node.system.file_sync import can_sync, sync_file, sync_folder, write_atomically


def answering(code: int, *, folders_only: bool = False) -> Callable[[int], None]:
    def fsync(fd: int) -> None:
        if not folders_only or stat.S_ISDIR(os.fstat(fd).st_mode):
            raise OSError(code, os.strerror(code))

    return fsync


@pytest.mark.parametrize("code", [errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS])
@pytest.mark.parametrize("folders_only", [True, False])
def test_a_file_system_without_the_call_is_told_apart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, folders_only: bool
) -> None:
    assert can_sync(tmp_path)
    monkeypatch.setattr(os, "fsync", answering(code, folders_only=folders_only))
    assert not can_sync(tmp_path)
    assert not sync_folder(tmp_path)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.EROFS])
def test_an_error_of_the_disk_is_raised(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    monkeypatch.setattr(os, "fsync", answering(code))
    with (tmp_path / "file").open("wb") as file, pytest.raises(OSError, match=os.strerror(code)):
        sync_file(file.fileno())
    with pytest.raises(OSError, match=os.strerror(code)):
        sync_folder(tmp_path)


def test_a_file_is_replaced_whole_or_not_at_all(tmp_path: Path) -> None:
    path = tmp_path / "file"

    def interrupted() -> None:
        with write_atomically(path) as file:
            file.write(b"half")
            raise KeyboardInterrupt

    with write_atomically(path) as file:
        file.write(b"whole")
        assert not path.exists()
    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert path.read_bytes() == b"whole"
    assert list(tmp_path.iterdir()) == [path]


def test_nothing_else_of_the_product_syncs() -> None:
    package = Path(__file__).parents[3] / "adpsgd_node"
    found = [path.name for path in package.rglob("*.py") if "os.fsync(" in path.read_text()]
    assert found == ["file_sync.py"]

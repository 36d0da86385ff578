"""Check on which file systems a missing lock proves that no other machine holds one."""

from __future__ import annotations

from pathlib import Path

import pytest

from adpsgd_node.system import shared_locks

MOUNTS = r"""22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw
30 22 0:40 / /shares/nfs rw shared:5 - nfs4 server:/a rw,vers=4.1,local_lock=none
31 22 0:41 / /shares/old rw - nfs server:/b rw,vers=3,nolock,local_lock=all
32 22 0:42 / /my\040bucket rw - fuse.gcsfuse bucket rw,user_id=0
33 22 0:43 / /covered rw - tmpfs tmpfs rw
34 33 0:44 / /covered rw - virtiofs share rw
"""


@pytest.mark.parametrize(
    ("folder", "is_shared"),
    [
        ("/project/runs", True),
        ("/shares/nfs/runs", True),
        ("/shares/old/runs", False),
        ("/shares/older", True),
        ("/my bucket/runs", False),
        ("/covered/runs", False),
    ],
)
def test_the_innermost_and_latest_mount_decides(tmp_path: Path, monkeypatch, folder: str, is_shared: bool) -> None:
    (tmp_path / "mountinfo").write_text(MOUNTS)
    monkeypatch.setattr(shared_locks, "MOUNTS", tmp_path / "mountinfo")
    assert shared_locks.are_locks_shared(Path(folder)) is is_shared

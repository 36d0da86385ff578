"""A replay is undone, and no content is lost, for any file operations, kills and foreign writes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from support import replayed_files

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(("first", "end"), [(0, 48), pytest.param(48, 400, marks=pytest.mark.slow)])
def test_a_replay_is_undone_and_no_content_is_lost(tmp_path: Path, first: int, end: int) -> None:
    # The trials fork, which is quick and safe only in a process without torch and gRPC.
    command = [sys.executable, "-P", replayed_files.__file__, str(tmp_path), str(first), str(end)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr

"""The smallest form of `make rehearsal`."""

from __future__ import annotations

import importlib.util
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.fork_server import TESTS

pytestmark = [pytest.mark.extended, pytest.mark.timeout(900)]


@pytest.mark.skipif(importlib.util.find_spec("bitsandbytes") is None, reason="needs the extra `dev`")
def test_qlora_in_two_dtypes_survives_a_kill_and_its_counts_grow_no_faster_than_its_layers(tmp_path: Path) -> None:
    # On the CPU, as the simulated device takes as long to compile as the rest takes to run.
    options = ["--stacks=qlora", "--layers=2", "--device=cpu", f"--keep={tmp_path}"]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(TESTS), os.environ["PYTHONPATH"]])}
    ended = subprocess.run(
        [sys.executable, "-m", "rehearsal", *options], env=environment, capture_output=True, text=True
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert json.loads(ended.stdout.splitlines()[-1])["faults"] == {"qlora": []}

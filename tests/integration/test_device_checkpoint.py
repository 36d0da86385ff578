"""A checkpoint of a model on a device takes a few pieces of host memory, whatever the model's size."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from adpsgd_node.trainer.device.reader import PIECES
from support.fork_server import TESTS
from support.sim_device import device_for_tests

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # the first test compiles the device

PIECE_BYTES = 1 << 20


@pytest.mark.parametrize("layers", [3, 12], ids=["48 pieces", "192 pieces"])
def test_saving_and_restoring_adamw_take_a_few_pieces_of_host_memory(tmp_path: Path, layers: int) -> None:
    script = TESTS / "support" / "device_checkpoint.py"
    done = subprocess.run(
        [sys.executable, str(script), device_for_tests(), str(tmp_path), str(PIECE_BYTES), str(layers)],
        env={**os.environ, "MALLOC_MMAP_THRESHOLD_": "65536"},  # so that freed memory cannot hide a copy
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    assert max(json.loads(done.stdout).values()) < 2 * PIECES * PIECE_BYTES, done.stdout

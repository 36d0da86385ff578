"""No usual step waits for the device on the node's account: a GPU if the machine has one, else the simulated device."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from adpsgd_node.trainer.model.copies import FIRST_CHECKS
from support.fork_server import TESTS
from support.sim_device import device_for_tests

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # the first test compiles the device


def waits_of(loop: str, folder) -> dict:
    done = subprocess.run(
        [sys.executable, "-m", "support.wait_counter", device_for_tests(), loop],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(TESTS)},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def test_usual_dry_iterations_do_not_wait(tmp_path) -> None:
    assert waits_of("dry", tmp_path)["waits"] == []


@pytest.mark.parametrize("loop", ["plain", "lightning"])
def test_only_the_first_steps_wait_and_the_loss_arrives_a_step_later(loop: str, tmp_path) -> None:
    found = waits_of(loop, tmp_path)
    assert [FIRST_CHECKS, "trainer/device/readback.py"] in found["waits"], "the counter sees waits"
    assert [[step, place] for step, place in found["waits"] if step > FIRST_CHECKS] == []
    assert (found["steps"], found["losses"], sorted(found["names"])) == (70, [69, 70], ["loss", "norm"])
    assert found["gradients"] == 34, "every second step takes a sample, which arrives in the next step"

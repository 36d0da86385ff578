"""Ask the daemon to begin a new run where the script resumes from a checkpoint of its own."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple

from adpsgd_node.model_buffer.header import Header

POLL_S = 0.02
WAIT_LIMIT_S = 30.0
"""Longest wait for the daemon's answer, which may itself wait for another node."""


class Position(NamedTuple):
    """Where a script's checkpoint has left off, in the steps and samples of one machine."""

    steps: int
    samples: int
    epoch_samples: int
    """Samples in an epoch; 0 if not known."""
    left: int
    """Samples that the script's loop has yet to train; 0 if not known."""


def ask_to_begin(header: Header, position: Position, wake: Callable[[], None]) -> None:
    """Ask the daemon to begin the run at a position, and wait until the header shows the run's progress."""
    header.begin_steps, header.begin_epoch_samples = position.steps, position.epoch_samples
    header.begin_left = position.left
    header.begin_samples = position.samples  # last, as it tells the daemon that there is a request
    until = time.monotonic() + WAIT_LIMIT_S
    while header.begin_answered != position.samples and not header.stopping and time.monotonic() < until:
        wake()
        time.sleep(POLL_S)  # shared memory wakes nobody

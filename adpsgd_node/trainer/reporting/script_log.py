"""Tell the daemon what a script reports about itself: the metrics that it logs, and what it is busy with.

Both go through the header of the model buffer, which is shared memory, so the script never waits for the daemon. A
script is marked as busy so that a long pause between steps, as for a validation, does not look like a stall.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import SupportsFloat

import torch

from adpsgd_node.core.outlier import JUMP, NEGLIGIBLE, WINDOW
from adpsgd_node.core.run.logged_values import MAX_LOGGED, MAX_LOGGED_NAME_BYTES
from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import AFTER_LAST_STEP, Header
from adpsgd_node.text import printable
from adpsgd_node.trainer.reporting.warning import warn


class ScriptLog:
    """Writes the metrics of `node.log` to shared memory, without ever waiting."""

    def __init__(self, header: Header) -> None:
        self._header = header
        self._warned = False
        self._losses, self._highest_loss = 0, 0.0
        """The number of finite losses logged so far, and the largest absolute value among them."""

    def note(self, values: Mapping[str, SupportsFloat | None]) -> None:
        """Record the latest value of each metric; a value of None is skipped.

        Raises `ConfigError` if a value is not a number, and then records none of `values`.
        """
        numbers = {printable(name): plain_number(name, value) for name, value in values.items() if value is not None}
        header = self._header
        if "loss" in numbers:
            loss = header.loss = numbers["loss"]
            header.non_finite = 0 if math.isfinite(loss) else 1
            if math.isfinite(loss):  # jumps are detected here, as the daemon does not see every loss
                if self._losses >= WINDOW and loss > JUMP * self._highest_loss > 0 and loss > NEGLIGIBLE:
                    header.loss_jump = loss
                self._losses, self._highest_loss = self._losses + 1, max(self._highest_loss, abs(loss))
            if header.loss_is_sum:
                del numbers["loss"]
        if "accuracy" in numbers:
            header.accuracy = numbers["accuracy"]
        step = max(header.global_steps, header.step)  # the run's count may lag behind this node's
        left_out = [name for name, number in numbers.items() if not header.logged.put(name, number, step)]
        if left_out and not self._warned:
            self._warned = True
            warn(
                f"node.log() does not show the metrics {', '.join(left_out)}: it takes {MAX_LOGGED} metrics at most, "
                f"with names of up to {MAX_LOGGED_NAME_BYTES} bytes"
            )


def plain_number(name: str, value: SupportsFloat) -> float:
    """Convert a metric, even a tensor that requires a gradient, to float. Raises `ConfigError` if that fails."""
    try:
        return float(value.detach() if isinstance(value, torch.Tensor) else value)
    except (TypeError, ValueError, OverflowError, RuntimeError):
        shown = repr(value)
        shown = shown if len(shown) <= 60 else f"{shown[:60]}..."
        raise ConfigError(f"{name}={shown} is not one number: pass a mean, such as {name}.mean().item()") from None


@contextmanager
def busy(header: Header, what: str) -> Iterator[None]:
    """Show `what` in the node's status while the block runs. The script is neither stalled nor late meanwhile."""
    process, before = os.getpid(), header.busy
    header.awaited += 1
    header.pauses += 1
    header.busy = what or "something else"
    try:
        yield
    finally:
        if os.getpid() == process:  # a worker process forked inside the block also reaches its end
            header.busy, header.awaited = before, max(0, header.awaited - 1)


class NoticedPauses:
    """Shows the pauses that the script has not announced, with their usual length, by which the daemon finds a hang."""

    def __init__(self, header: Header) -> None:
        self._header = header
        self._longest_s: dict[str, float] = {}
        self._usual_s: dict[str, float] = {}
        """`_longest_s` as of the last step. Between two steps, a short validation may precede a long one."""
        self._step = 0

    @contextmanager
    def pause(self, what: str) -> Iterator[None]:
        """Show `what` in the node's status while the block runs."""
        header = self._header
        if header.step != self._step:
            self._step, self._usual_s = header.step, self._longest_s.copy()
        process, before, began = os.getpid(), header.busy, time.monotonic()
        header.pauses += 1
        header.usual_pause_s, header.busy = self._usual_s.get(what, 0.0), what
        try:
            yield
        finally:
            if os.getpid() == process:
                header.busy, header.usual_pause_s = before, 0.0
                self._longest_s[what] = max(self._longest_s.get(what, 0.0), time.monotonic() - began)


def mark_ended(header: Header) -> None:
    """Mark the script as busy after its last step, so that its last validation does not look like a stall."""
    if not header.busy:
        header.busy = AFTER_LAST_STEP

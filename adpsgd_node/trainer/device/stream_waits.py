"""Measure how long the script's stream waits for our copies, and report that to the daemon for `--max-slowdown`.

The training thread does not notice these waits, as it only queues them. So each wait lies between two timing events on
the script's stream, which are read once the device has reached them.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import torch

from adpsgd_node.model_buffer.header import Header

MAX_UNREAD = 1024
"""Most waits of one device that are timed, but not read yet. Further waits are not counted."""

OnWait = Callable[[torch.device, float], None]
"""Called with a device, and the seconds for which the script's stream on that device has waited."""


class WaitTimer:
    """Times the waits of the script's stream on one device. None of its calls waits for the device."""

    def __init__(self, module: Any, device: torch.device, on_wait: OnWait | None) -> None:
        """Use the events of `module`, such as `torch.cuda`. Without `on_wait`, nothing is timed."""
        self._module = module
        self._device = device
        self._on_wait = on_wait
        self._unread: deque[tuple[Any, Any]] = deque()
        """The events before and after each wait."""

    @contextlib.contextmanager
    def timed(self, stream: Any) -> Iterator[None]:
        """Count the time that `stream` takes to get from the start of this block to its end."""
        start = self._mark(stream) if len(self._unread) < MAX_UNREAD else None
        yield
        if start is not None and (end := self._mark(stream)) is not None:
            self._unread.append((start, end))

    def read(self) -> None:
        """Report the waits that are over."""
        # `elapsed_time` raises an error for an event that the device has not reached.
        while self._on_wait is not None and self._unread and self._unread[0][1].query():
            start, end = self._unread.popleft()
            try:
                milliseconds = start.elapsed_time(end)
            except (RuntimeError, ValueError):  # not all devices can time their events
                self._on_wait = None
            else:
                self._on_wait(self._device, milliseconds / 1000)

    def _mark(self, stream: Any) -> Any:
        """Record a timing event on `stream` and return it; None if that is not wanted, or not possible."""
        if self._on_wait is None:
            return None
        try:
            event = self._module.Event(enable_timing=True)
            event.record(stream)
        except (RuntimeError, TypeError):  # a full device, or one without timing: no reason to end the script
            return None
        return event


class WaitCounter:
    """Adds the waits of all devices of a script to `Header.device_wait_s`.

    Devices wait side by side, so of the waits that are reported in one step, only the largest total of a device counts.
    """

    def __init__(self, header: Header) -> None:
        self._header = header
        self._step = -1
        self._waited_s: dict[torch.device, float] = {}
        """For each device, the waits reported during `_step`."""

    def add(self, device: torch.device, seconds: float) -> None:
        if (step := self._header.step) != self._step:
            self._step, self._waited_s = step, {}
        counted_s = max(self._waited_s.values(), default=0.0)
        self._waited_s[device] = self._waited_s.get(device, 0.0) + seconds
        self._header.device_wait_s += max(0.0, self._waited_s[device] - counted_s)

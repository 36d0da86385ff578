"""Mark moments in a script's work, and read the time between them without waiting for the device.

The host's clock cannot time the work of a GPU: the host only queues it, and a later call waits for all that is queued.
So a mark is an event on the script's stream, which is read once the device has reached it.
"""

from __future__ import annotations

import contextlib
import time
from typing import Any, NamedTuple

import torch

from adpsgd_node.trainer.device.copy_engine import has_streams


class Mark(NamedTuple):
    """One moment."""

    host_s: float
    event: Any
    """None if the device has no queue, or cannot time its events."""

    @property
    def is_reached(self) -> bool:
        return self.event is None or bool(self.event.query())

    def seconds_until(self, later: Mark) -> float:
        """Return the time until a later mark, which must be reached."""
        if self.event is not None and later.event is not None:
            with contextlib.suppress(RuntimeError, ValueError):  # not all devices can time their events
                return float(self.event.elapsed_time(later.event)) / 1000
        return later.host_s - self.host_s


class Marker:
    """Makes the marks of one device."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module = torch.get_device_module(device) if has_streams(device) else None

    def now(self) -> Mark:
        event = None
        if self._module is not None:
            try:
                event = self._module.Event(enable_timing=True)
                event.record(self._module.current_stream(self._device))
            except (RuntimeError, TypeError):  # a full device, or one without timing: no reason to end the script
                event = None
        return Mark(time.monotonic(), event)

"""Pause training between two steps while the daemon copies the parameters for an export."""

from __future__ import annotations

import os
import time
from collections.abc import Callable

from adpsgd_node.model_buffer.header import Header

MAX_WAIT_S = 60.0
"""Longest pause, even if the daemon never ends it."""


class Pause:
    """Pauses the trainer when the daemon asks for it; otherwise costs one comparison a step."""

    def __init__(
        self,
        header: Header,
        publish: Callable[[], None],
        wait: Callable[[Callable[[], bool]], None],
        step_event: int,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """publish: returns once the current parameters are in the model buffer. wait: returns once a condition is true.

        step_event: descriptor of the eventfd that wakes the daemon.
        """
        self._header = header
        self._publish = publish
        self._wait = wait
        self._step_event = step_event
        self._clock = clock
        self._served = 0
        """Number of the last request for a pause that was met."""
        header.paused = 0  # an earlier trainer may have ended during a pause

    def check(self) -> float:
        """Pause if the daemon asks for it, until it has copied the parameters; return the seconds paused."""
        header, number = self._header, self._header.pause
        if not number or number == self._served:
            return 0.0
        self._served, began = number, self._clock()
        self._publish()
        header.paused = number
        os.eventfd_write(self._step_event, 1)
        try:
            self._wait(lambda: header.pause != number or self._clock() - began >= MAX_WAIT_S)
        finally:
            header.paused = 0
        return self._clock() - began

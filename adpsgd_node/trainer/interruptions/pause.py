"""Pause training between two steps while the daemon copies the parameters for an export."""

from __future__ import annotations

import os
import time
from collections.abc import Callable

from adpsgd_node.model_buffer.header import Header

MAX_WAIT_S = 60.0
"""Longest pause, even if the daemon never ends it."""


class Pause:
    """Pauses the trainer when the daemon asks for it. Without a request, a step pays only for one comparison.

    The daemon writes the number of its request to `header.pause`. The trainer publishes its parameters, confirms the
    number in `header.paused`, and waits until the daemon changes `header.pause` again.
    """

    def __init__(
        self,
        header: Header,
        publish: Callable[[], None],
        wait: Callable[[Callable[[], bool]], None],
        step_event: int,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Prepare to answer the requests in `header`.

        publish: returns once the current parameters are in the model buffer.
        wait: returns once the condition that it is given is true.
        step_event: descriptor of the eventfd that wakes the daemon.
        """
        self._header = header
        self._publish = publish
        self._wait = wait
        self._step_event = step_event
        self._clock = clock
        self._served = 0
        """Number of the last request that has caused a pause, so that one that has timed out causes no second pause."""
        header.paused = 0  # an earlier trainer may have ended during a pause

    def check(self) -> float:
        """Pause until the daemon has copied the parameters, if it has asked for that; return the seconds paused."""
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

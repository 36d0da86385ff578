"""Measure the time of a script that the run does not shorten, so that the daemon claims no speed-up for it."""

from __future__ import annotations

import time

from adpsgd_node.model_buffer.header import Header


class UnsharedTime:
    """Adds the time of each step that does not advance the run to the header. A usual step does not call it."""

    def __init__(self, header: Header) -> None:
        self._header = header
        self._counted_until = 0.0

    def no_op_step(self) -> None:
        """Count the time since the last step, as this one has changed nothing."""
        self._header.no_op_s += self._span_s()

    def node_finished(self) -> None:
        """Leave out the time in `finish`, which the daemon measures itself."""
        self._counted_until = time.monotonic()

    def _span_s(self) -> float:
        began = max(self._counted_until, self._header.stepped_at)
        self._counted_until = time.monotonic()
        return self._counted_until - began if began else 0.0

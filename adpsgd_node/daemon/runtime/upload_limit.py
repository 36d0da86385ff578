"""Limit the upload rate of a node; the limit may change while it runs."""

from __future__ import annotations

import asyncio

from adpsgd_node.core.budget import ByteBudget

BURST_S = 0.05
"""After a pause, as many bytes may be sent at once as the limit allows in this time."""


class UploadLimit:
    """The upload limit that all streams of a node share."""

    def __init__(self, bytes_per_s: float) -> None:
        """`bytes_per_s`: the limit; 0: none."""
        self.bytes_per_s = 0.0
        self.sent_bytes = 0
        """Of all streams so far, with or without a limit."""
        self._budget: ByteBudget | None = None
        """Created at the first message after each change of the limit."""
        self.change(bytes_per_s)

    def change(self, bytes_per_s: float) -> None:
        """Set a new limit; 0: none."""
        self.bytes_per_s = bytes_per_s
        self._budget = None

    async def wait_to_send(self, count: int) -> None:
        """Wait until `count` more bytes may be sent. A cancelled wait leaves their share of the limit to others."""
        if not (wait_s := self.pause_s(count)):
            return
        budget = self._budget
        assert budget is not None
        try:
            await asyncio.sleep(wait_s)
        except asyncio.CancelledError:
            budget.give_back(count, asyncio.get_running_loop().time())
            raise

    def pause_s(self, count: int) -> float:
        """Record that `count` bytes were sent. Returns the seconds to wait before sending more."""
        self.sent_bytes += count
        if not self.bytes_per_s:
            return 0.0
        now = asyncio.get_running_loop().time()
        if self._budget is None:
            self._budget = ByteBudget(self.bytes_per_s, BURST_S * self.bytes_per_s, now)
        return self._budget.take(count, now)

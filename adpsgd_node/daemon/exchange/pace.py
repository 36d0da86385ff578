"""Time out an exchange that is much slower than earlier ones with the same peer."""

from __future__ import annotations

import asyncio
import math
from dataclasses import replace

from adpsgd_node.core.exchange.rate import PeerRate

OPEN_WAIT_S = 5.0
"""How long the first message of a stream may take, in seconds: until then the peer, and so its speed, is not known."""

SLOW_IDLE_S = 8.0
"""Least time for which a slow peer may be silent between two messages."""


class ExchangeDeadlines:
    """The deadlines of one exchange, derived from `rate`, which in turn learns from this exchange.

    async with pace:
        pace.expect_message()
        message = await stream.receive()
        pace.message_received()
    """

    def __init__(
        self, rate: PeerRate, total_bytes: int, message_bytes: int, *, waits_for_admission: bool = False
    ) -> None:
        """`total_bytes`: most bytes in one direction; `message_bytes`: the longest message.

        `waits_for_admission`: the first message comes when the peer admits the exchange, which may take any time. The
        deadlines count from there.
        """
        self._rate = rate
        self._limits = rate.deadlines(total_bytes, message_bytes)
        if rate.slow:
            self._limits = replace(self._limits, idle_s=max(SLOW_IDLE_S, self._limits.idle_s))
        self._time = asyncio.get_running_loop().time
        self._started = self._last = self._time()
        self._end = self._started + self._limits.whole_s
        self._waits_for_admission = waits_for_admission
        self._deadline = math.inf
        """When the message that is waited for now is late."""
        self._late = False
        """Whether a missed deadline has cancelled the task."""

    async def __aenter__(self) -> None:
        """Enforce the deadlines on the current task. A missed one raises `TimeoutError` on exit; see `deadline_missed`.

        One timer serves all messages: it checks from time to time whether the latest deadline has passed.
        """
        task = asyncio.current_task()
        assert task is not None
        self._task, self._cancelling = task, task.cancelling()
        self._check_deadline()

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        self._timer.cancel()
        # Only the cancellation by `_check_deadline` becomes a `TimeoutError`, as in `asyncio.timeout`.
        if self._late and self._task.uncancel() <= self._cancelling and kind is asyncio.CancelledError:
            raise TimeoutError from error

    def _check_deadline(self) -> None:
        """Cancel the task if its message is late; else check again later."""
        now = self._time()
        if now >= self._deadline:
            self._late = True
            self._task.cancel()
        else:
            at = min(self._deadline, now + self._limits.idle_s)
            self._timer = asyncio.get_running_loop().call_at(at, self._check_deadline)

    def expect_message(self) -> None:
        """Start the deadline of the next message."""
        self._last = self._time()
        if not self._waits_for_admission:
            self._deadline = min(self._end, self._last + self._limits.idle_s)

    def message_received(self) -> None:
        """Stop the deadline: the message has come."""
        self._deadline = math.inf
        self._rate.last_message = self._time()
        if self._waits_for_admission:
            self._waits_for_admission, self._started = False, self._time()
            self._end = self._started + self._limits.whole_s
            return
        self._rate.waited(self._time() - self._last)

    def accepted(self) -> None:
        """Record that the peer's `Accept` has come, which has taken a round trip."""
        self._rate.accepted(self._time() - self._started)

    def completed(self, count: int, throttled_s: float = 0.0) -> None:
        """Record a complete exchange. `count`: bytes received, which codecs and partial exchanges reduce."""
        self._rate.completed(count, self._time() - self._started, throttled_s)

    def deadline_missed(self) -> str:
        """Record that a deadline has passed; return which one, for the log."""
        self._rate.timed_out()
        if self._time() >= self._end:
            return f"the exchange was not finished after {self._limits.whole_s:.3g} s"
        return f"no data arrived from the other node for {self._limits.idle_s:.3g} s"

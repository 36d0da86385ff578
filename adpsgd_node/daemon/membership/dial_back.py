"""Check whether others can reach a node that is about to start: connect once to the address that it calls from.

The answer does not wait for the connection, and does not report it: only the node that listens at that address sees it.
No other address is ever dialed.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque

from adpsgd_node.core.membership.packet import Refusal, RefusalReason
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.ids import PROTOCOL_VERSION, RunId
from adpsgd_node.net.caller import caller_host, check_caller_name
from adpsgd_node.wire.dial_back import (
    DialBackRequest,
    DialBackResponse,
    decode_dial_back_request,
    encode_dial_back_response,
)

CONNECT_TIMEOUT_S = 3.0
WINDOW_S = 60.0
MAX_FOR_ONE = 8
"""Most connections to one address within `WINDOW_S`."""
MAX_IN_ALL = 64
"""Most connections for all callers together within `WINDOW_S`."""


class DialBack:
    """The server side of `Membership/DialBack`."""

    def __init__(self, run_id: RunId, tasks: Tasks) -> None:
        self._run_id = run_id
        self._tasks = tasks
        self._dialed: deque[tuple[float, str]] = deque(maxlen=MAX_IN_ALL)
        """Time and host of each recent connection."""

    async def answer(self, data: bytes) -> bytes:
        """Return the address that the caller is seen at, and begin to connect to its port there."""
        request = decode_dial_back_request(data)
        check_caller_name(request.source)
        host, now = caller_host(), asyncio.get_running_loop().time()
        refusal = self._refusal(request, host, now)
        if refusal is None:
            self._dialed.append((now, host))
            self._tasks.start(f"dial back to {host}", _connect(host, request.port))
        return encode_dial_back_response(
            DialBackResponse(refusal=refusal, caller_address=host, clock_ms=time.time_ns() // 1_000_000)
        )

    def _refusal(self, request: DialBackRequest, host: str, now: float) -> Refusal | None:
        """Return why this node does not connect to the caller's `host`; None: it does."""
        if request.protocol != PROTOCOL_VERSION:
            detail = (
                "it runs another version of adpsgd-node: install the same version on both nodes (protocols "
                f"{PROTOCOL_VERSION} and {request.protocol})"
            )
            return Refusal(RefusalReason.PROTOCOL, detail)
        if request.run_id != self._run_id:
            return Refusal(RefusalReason.RUN, f"it belongs to run {self._run_id!r}, not {request.run_id!r}")
        if not host:
            return Refusal(RefusalReason.FULL, "it sees no address of the caller that it could connect to")
        while self._dialed and now - self._dialed[0][0] >= WINDOW_S:
            self._dialed.popleft()
        if len(self._dialed) >= MAX_IN_ALL or sum(host == other for _, other in self._dialed) >= MAX_FOR_ONE:
            return Refusal(
                RefusalReason.FULL, "it has tested too many connections in the last minute. Try again in a minute"
            )
        return None


async def _connect(host: str, port: int) -> None:
    """Connect, and close at once. The node that listens there sees whether it works."""
    with contextlib.suppress(OSError):  # TimeoutError is one, too
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            _, writer = await asyncio.open_connection(host, port)
            writer.close()

"""Stop a demo cleanly on SIGINT or SIGTERM."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable

SIGNALS = (signal.SIGINT, signal.SIGTERM)


async def cancel_on_signal(work: Awaitable[None]) -> int:
    """Run `work`, and return the exit code: 0, or that of the SIGINT or SIGTERM that cancelled it.

    Signals after the first are ignored, as the nodes are already being stopped.
    """
    loop, task, code = asyncio.get_running_loop(), asyncio.ensure_future(work), 0

    def interrupt(number: int) -> None:
        nonlocal code
        if not code:
            code = 128 + number
            task.cancel()

    for number in SIGNALS:
        loop.add_signal_handler(number, interrupt, number)
    try:
        await task
    except asyncio.CancelledError:
        if not code:
            raise
        return code
    finally:
        for number in SIGNALS:
            loop.remove_signal_handler(number)
    return 0

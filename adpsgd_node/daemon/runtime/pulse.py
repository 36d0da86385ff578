"""Wake once a second for all that has no event, such as a script that hangs, and measure event-loop lag by it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

INTERVAL_S = 1.0


async def pulse(beat: Callable[[float], None]) -> None:
    """Call `beat` now and in each interval until cancelled, with the seconds by which the event loop was late."""
    loop = asyncio.get_running_loop()
    due = loop.time()
    while True:
        beat(max(0.0, loop.time() - due))
        due = loop.time() + INTERVAL_S
        await asyncio.sleep(INTERVAL_S)  # the lag is what this takes longer

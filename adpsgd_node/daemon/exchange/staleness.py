"""Start an exchange with parameters that are at most a few steps old."""

from __future__ import annotations

import asyncio

from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.model_buffer.header import STEP_SECONDS_ENTRIES

MAX_STEPS = 4
"""Most trainer steps to wait for: the trainer publishes at the end of a step, and copies during the next."""
MAX_WAIT_S = 2.0
POLL_INTERVAL_S = 0.002


async def wait_for_recent_parameters(model_buffer: ModelBuffer) -> None:
    """Wait until the trainer has published recent values of the chunks that an exchange reads first, if they are old.

    Later chunks are requested as they are read. Gives up after a while, as an exchange is correct with old values too.
    """
    while model_buffer.process_slots():  # noqa: ASYNC110 - takes what the trainer has published, in turn with other tasks
        await asyncio.sleep(0)
    first = model_buffer.first_read
    if not model_buffer.stale(first):
        return
    model_buffer.request_publication(first)
    header, loop = model_buffer.header, asyncio.get_running_loop()
    step_s = float(header.step_seconds[header.step % STEP_SECONDS_ENTRIES])
    until = loop.time() + min(MAX_WAIT_S, MAX_STEPS * step_s + POLL_INTERVAL_S)
    while model_buffer.stale(first) and loop.time() < until:  # noqa: ASYNC110 - it is another process that publishes
        await asyncio.sleep(POLL_INTERVAL_S)  # poll: a change in shared memory wakes no task

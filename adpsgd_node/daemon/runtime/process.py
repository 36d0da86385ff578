"""Set up the daemon's process for a long run: its memory management, and a periodic wake-up.

`keep_freed_memory` configures malloc to reuse the memory of sent and received messages. `collect_soon` has cyclic
garbage collected early, by excluding the program's own long-lived objects from the search. `pulse` wakes the daemon
once a second to check for what causes no event, such as a script that hangs, and measures event-loop lag as it does so.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
from collections.abc import Callable

KEPT_BYTES = 32 << 20
"""Free memory at the end of the heap that is not returned to the system. It is also the size up to which blocks come
from the heap (glibc's maximum). A window of chunks in each direction fits, with the copies that gRPC makes."""

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8

_THRESHOLDS = (500, 1, 1)
"""For `gc.set_threshold`: generations 0, 1 and 2."""

INTERVAL_S = 1.0


def keep_freed_memory() -> bool:
    """Configure this process's malloc for messages of megabytes. Returns False where the C library is not glibc.

    By default glibc returns megabytes to the system as soon as they are free, so every message pays for new pages:
    40,000 page faults and a third of the processor time in one exchange of 200 MB. With one arena for all threads, the
    event loop reuses what gRPC's threads free, which also needs less memory. Call this before any thread starts.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None:
        return False
    settings = {_M_TRIM_THRESHOLD: KEPT_BYTES, _M_MMAP_THRESHOLD: KEPT_BYTES, _M_ARENA_MAX: 1}
    taken = [mallopt(option, value) for option, value in settings.items()]
    return all(taken)


def collect_soon() -> int:
    """Exclude all present objects from garbage collection, and collect new ones often. Returns how many are excluded.

    gRPC leaves a reference cycle behind for every call that it answers (a function that refers to itself, with the
    call's metadata). Most are freed soon, but a cycle that a young collection meets during its call has to wait for a
    full collection. Python delays that until the waiting objects are a quarter of those that survived the last one.
    With 80,000 permanent objects, mostly modules and classes, that takes an hour, and memory grows by 100 KB a minute.
    Without them a full collection examines about 2,000 objects, so it can run for every 2,000 new ones.

    Call this once the process has loaded what it needs. Excluded objects are still freed when their last reference
    goes; only cycles among them stay.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_THRESHOLDS)
    gc.collect()  # few objects survive this one, so Python does not delay the next full collection
    return gc.get_freeze_count()


async def pulse(beat: Callable[[float], None]) -> None:
    """Call `beat` now and in each interval until cancelled, with the seconds by which the event loop was late."""
    loop = asyncio.get_running_loop()
    due = loop.time()
    while True:
        beat(max(0.0, loop.time() - due))
        due = loop.time() + INTERVAL_S
        await asyncio.sleep(INTERVAL_S)  # the lag is what this takes longer

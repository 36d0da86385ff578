"""Name what the rehearsal counts. The script's process and the rehearsal's own both import this."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

WAITS, KERNELS, COPIES, STATE_DICTS, HOST_BYTES = "waits", "kernels", "copies", "state_dict()", "host bytes"
OTHER_THREADS = "in other threads"
"""Calls of `state_dict()` or of the device that the training thread has not made. They also count as what they are."""
KINDS = (WAITS, KERNELS, COPIES, STATE_DICTS, HOST_BYTES, OTHER_THREADS)

GATE = "REHEARSAL_GATE"
"""Environment variable with the path of the socket at which a script reports its steps."""
COUNTED = "REHEARSAL_COUNTED"
"""Environment variable that is set for the node whose work is counted."""


def key(kind: str, place: str) -> str:
    """Return the key under which something is counted. place: the file and function of adpsgd-node that caused it."""
    return f"{kind}@{place}"


def places(counts: Mapping[str, int], kind: str) -> Counter[str]:
    """Return the counts of one kind, by place."""
    prefix = key(kind, "")
    return Counter({name.removeprefix(prefix): count for name, count in counts.items() if name.startswith(prefix)})

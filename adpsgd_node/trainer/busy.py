"""Mark a script as busy, so that a pause between steps, as for a validation, does not look like a stall."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

from adpsgd_node.model_buffer import Header
from adpsgd_node.model_buffer.header import AFTER_LAST_STEP


@contextmanager
def busy(header: Header, what: str) -> Iterator[None]:
    """Show `what` in the node's status while the block runs; the script does not count as stalled meanwhile."""
    process, before = os.getpid(), header.busy
    header.busy = what or "something else"
    try:
        yield
    finally:
        if os.getpid() == process:  # a worker process forked inside the block also reaches its end
            header.busy = before


def mark_ended(header: Header) -> None:
    """Mark the script as busy because it has made its last step, so that other nodes wait for its last validation."""
    if not header.busy:
        header.busy = AFTER_LAST_STEP

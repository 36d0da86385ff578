"""Read a node's log, even while it is being written and rotated."""

from __future__ import annotations

import contextlib
import itertools
import os
import time
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

from adpsgd_node.telemetry.node_output import rotated

READ_BYTES = 1 << 20
POLL_INTERVAL_S = 0.25


def read_log(path: Path, count: int | None = None, writing: Callable[[], bool] | None = None) -> Iterator[bytes]:
    """Yield the last `count` lines of a log, including its rotated files; all lines if `count` is None.

    With `writing`, follow the log until that function returns False. Raises `OSError`.
    """
    with contextlib.ExitStack() as opened:
        file = opened.enter_context(path.open("rb"))
        # The rotated files before the one that is open now.
        earlier = itertools.takewhile(lambda older: not _is(older, file), rotated(path))
        lines = itertools.chain.from_iterable(map(_lines, [*earlier]))
        yield from deque(itertools.chain(lines, file), maxlen=count) if count is not None else lines
        yield from _rest(file)
        while writing is not None:
            writes = writing()  # call it before reading: lines written just before the end are then read, too
            yield from _rest(file)
            if not _is(path, file) and path.exists():
                yield from _rest(file)  # written just before the file was rotated
                file = opened.enter_context(path.open("rb"))
            elif not writes:
                return
            else:
                time.sleep(POLL_INTERVAL_S)  # poll: a file tells nobody that it has grown


def _lines(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        yield from file


def _rest(file: BinaryIO) -> Iterator[bytes]:
    """Return an iterator over what is left to read in a file."""
    return iter(lambda: file.read(READ_BYTES), b"")


def _is(path: Path, file: BinaryIO) -> bool:
    """Return whether a path names this open file."""
    try:
        return os.path.samestat(path.stat(), os.fstat(file.fileno()))
    except FileNotFoundError:
        return False

"""Decide when a script's training data is read for the comparison with other nodes.

Under `--auto`, the data is read before the script joins, so that the daemon can refuse it. Some scripts change their
data from epoch to epoch, and so rightly begin with other samples after they have resumed. `DataWatch` finds that out by
reading the data again in later passes. A script that calls `join` shows its data only afterwards, and is read once.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import replace
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from adpsgd_node.core.assignment.data_sums import NO_SUMS, DataSums, differ
from adpsgd_node.trainer.data.data_sums import read_sums

READING_PART = 0.005
"""Largest part of the script's time that reading takes, from the third pass on."""

_joining: ContextVar[DataSums | None] = ContextVar("joining", default=None)


@contextlib.contextmanager
def joining_with(loader: object, optimizers: Sequence[Any]) -> Iterator[None]:
    """Read the data of a training loader, for the calls of `join` in this block. A stream is not read."""
    sums = None
    if isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset):
        resumed = any(getattr(optimizer, "state", None) for optimizer in optimizers)
        sums = replace(read_sums(loader.dataset, loader), resumed=resumed)
    token = _joining.set(sums)
    try:
        yield
    finally:
        _joining.reset(token)


def sums_at_join() -> DataSums:
    """Return the sums that `joining_with` has read."""
    return _joining.get() or NO_SUMS


class DataWatch:
    """Sends the daemon the sums of the data, and sends them again if the data turns out to vary between epochs."""

    def __init__(self, send: Callable[[DataSums], None]) -> None:
        """Take over the sums of `joining_with`, if this is called in its block."""
        self._send = send
        self._first = _joining.get()
        self._is_sent = False
        self._reads_again = self._first is not None and bool(self._first.values)
        self._next_read_at = 0.0

    def pass_begins(self, data: Any, loader: DataLoader[Any] | None) -> None:
        """Note a training pass over a data set. For `loader`, see `read_sums`."""
        if not self._is_sent:
            self._is_sent = True
            self._send(self._first or read_sums(data, loader))
        elif self._first is not None and self._reads_again and (began := time.monotonic()) >= self._next_read_at:
            again = read_sums(data, loader)
            self._next_read_at = began + (time.monotonic() - began) / READING_PART
            # The first pass may have had only the rest of an epoch; the next reads then compare whole epochs.
            if self._first.resumed and self._first.size < again.size:
                self._first = again
            elif differ(self._first, again):
                self._reads_again = False
                self._send(replace(self._first, varies=True))

"""Give a dry iteration a copy of the last real batch of the reader that `--batches` names."""

from __future__ import annotations

import threading
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from torch import Tensor

from adpsgd_node.recent import RecentDict
from adpsgd_node.trainer.dry.batch_copies import BatchCopies
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.dry.structures import mapped, outline
from adpsgd_node.trainer.loop import Loop

MAX_READS = 8
"""Most reads in the source whose batches are kept. A script may also make a new reader for each epoch."""

_ARRAY: Any = Tensor | np.ndarray


@dataclass(slots=True)
class _Read:
    copies: BatchCopies = field(default_factory=BatchCopies)
    form: Any = None
    """The kept batch without the values of its arrays."""
    step: int = -2
    """The latest step that has made this read."""


class ReaderCopies:
    """Decides for each read of one script whether it gets a copy."""

    def __init__(self, loop: Loop, first_reads: int) -> None:
        """first_reads: the reads before the script's first step."""
        self._loop, self._first_reads = loop, first_reads
        self._thread = threading.get_ident()
        self._known: RecentDict[Hashable, _Read] = RecentDict(MAX_READS)
        self._step = self._reads = self._last_reads = 0
        """The script's step at the latest read, the reads of that step, and those of the step before."""
        self._iteration = -1
        self._readers: set[int] = set()
        """The readers that the present iteration has read."""

    def replace(self, batch: Any, reader: int, place: Hashable) -> Any:
        """Return what the script gets for a batch. reader: the reader's `id`. place: where the source reads it."""
        if not ITERATIONS.is_on or threading.get_ident() != self._thread or not self._begins_iteration(reader):
            return batch
        if not ITERATIONS.repeats or (self._loop.nodes() == 1 and not ITERATIONS.is_dry):
            return batch
        read = self._known[reader, place] = self._known.get((reader, place)) or _Read()
        is_usual, read.step = self._step - read.step <= 1, self._step
        # A batch may also have a step's number, or lists that belong to its rows. So all but the arrays must be equal.
        form = outline(mapped(batch, lambda array: (array.shape, str(array.dtype)), _ARRAY), [])
        if ITERATIONS.is_dry and is_usual and self._last_reads == self._first_reads and form == read.form:
            return read.copies.copy()
        read.copies.keep(batch)
        read.form = form
        return batch

    def _begins_iteration(self, reader: int) -> bool:
        """Count a read, and return whether it is the first of its reader in an iteration that has called nothing."""
        steps = self._loop.steps
        if (step := steps.tried + steps.dry) != self._step:
            self._last_reads = self._reads if step == self._step + 1 else 0
            self._step, self._reads = step, 0
        self._reads += 1
        if self._iteration != ITERATIONS.calls.events:
            self._iteration, self._readers = ITERATIONS.calls.events, set()
        is_first = reader not in self._readers
        self._readers.add(reader)
        return is_first and ITERATIONS.awaits_call

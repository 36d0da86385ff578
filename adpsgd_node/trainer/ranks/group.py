"""Define what all ranks of a node have in common: the record of a step, and how they wait for each other.

Before each step, rank 0 writes a *record* to shared memory. It holds the run's state as the daemon reports it, and the
number of *orders* that are due. An order tells the ranks to add deltas of exchanges, or to publish chunks of the model.

All ranks, rank 0 included, read the run's state only from their *view*: a private header with the values of the last
record. So no rank sees another learning rate, or leaves the training loop at another step, because it asked a moment
later. The ranks also share each batch that rank 0 draws (`Group.relay`).
"""

from __future__ import annotations

import time
from abc import abstractmethod
from collections.abc import Callable

import numpy as np
import numpy.typing as npt

from adpsgd_node.core.loop.passes import Batch
from adpsgd_node.errors import AdpsgdError
from adpsgd_node.model_buffer.header import (
    HEADER_BYTES,
    PLATEAU_WORDS,
    STEP_SIZE_WORDS,
    Command,
    DataParallelRank,
    Header,
    read_place,
    write_place,
)
from adpsgd_node.model_buffer.rank_memory import RankMemory
from adpsgd_node.trainer.algorithms.step_strategy import StepStrategy
from adpsgd_node.trainer.data.drawing import Decide
from adpsgd_node.trainer.random_numbers.seeds import RunSeed
from adpsgd_node.trainer.ranks.link import CHECK_S, WAIT_LIMIT_S, late_error
from adpsgd_node.trainer.ranks.meeting import Meeting
from adpsgd_node.trainer.ranks.rank import Rank

FIRST_PAUSE_S = 20e-6
"""First pause between two polls of the shared memory; each further pause is twice as long, up to the longest."""
LONGEST_PAUSE_S = 2.5e-4

_FIELDS = (
    "global_steps",
    "global_samples",
    "target_samples",
    "dataset_size",
    "leaving",
    "exit_code",
    "copies",
    "replace",
    "step",
    "samples",
    "extra_samples",
    "weighted_samples",
    "weighted_target",
    "weighs_samples",
    "part",
    "divides",
    "pending_extra",
    "ended_by_votes",
    "gain_until",
)
"""The fields of the header with which a record begins."""
_RATE_FACTOR, _COMMAND, _INDEX, _COUNT = range(len(_FIELDS), len(_FIELDS) + 4)
"""Indices in a record: the factor on the learning rate, the daemon's command, this node's index among the nodes that
train, and the number of these nodes."""
ORDERS, LAST, SAVE = range(_COUNT + 1, _COUNT + 4)
"""Indices in a record.

ORDERS: the number of orders that all ranks carry out before they go on.
LAST: 1 if no record follows.
SAVE: the number of a request for which all ranks save their parts of the optimizer state, or 0.
"""
_PLATEAU = slice(SAVE + 1, SAVE + 1 + PLATEAU_WORDS)
_LOSS = _PLATEAU.stop
"""Index of the last loss that rank 0 has logged, from which all ranks judge a reload of weights."""
_REFERENCE = slice(_LOSS + 1, _LOSS + 1 + STEP_SIZE_WORDS)
_NOISE = _REFERENCE.stop


class Group(StepStrategy):
    """The ranks of a node, as one of them sees them. Rank 0 uses the subclass `Lead`, and the others use `Follow`."""

    def __init__(self, rank: Rank, memory: RankMemory, check: Callable[[], None]) -> None:
        """Set up this rank's side of the shared `memory`.

        check: called during waits; raises if what this rank waits for cannot come any more.
        """
        self.rank = rank
        self.view = new_view()
        """The run's state for the script, as of the last record."""
        self.run_seed: RunSeed | None = None
        """On ranks other than 0, reads the seed of the data's order from rank 0's model buffer; set by `follow`."""
        self.leave_if_told: Callable[[], None] = lambda: None
        """Raises `SystemExit` if the last record says that this node leaves the run; set by the node object."""
        self.sharded = False
        """Whether each rank has only a part of the model."""
        self.save_state: Callable[[Callable[[], bool]], int] = lambda _: 0
        """`StateSaver.save_together` of rank 0; set by the node object."""
        self.samples: Callable[[], int] = lambda: 0
        """Returns the node's samples in the step under way; set by the node object."""
        self.meeting = Meeting(rank.number, memory.meeting, lambda holds: self._wait(holds, "answer"))
        self._memory = memory
        self._check = check
        self._calls = (0, 0)
        """The node's step, and the calls of `hear_of_leaving` since that step."""

    def hear_of_leaving(self) -> None:
        """Update the view if the node leaves during long work between two steps, where no record comes. Never waits.

        All ranks must leave at the same call of this method, or one would be left alone in a collective of the script.
        So the ranks count their calls, and rank 0 announces that they leave at the next call. If a collective lies
        before that call, no rank can be past the call yet, because the collective needs rank 0.
        """
        step, calls = self._calls
        self._calls = self.view.step, 1 + calls * (step == self.view.step)
        notice = self._memory.notice
        if notice[0] and self._calls >= tuple(notice[1:3].tolist()):
            self.view.leaving, self.view.exit_code, self.view.command = 1, int(notice[3]), Command.STOP

    @abstractmethod
    def relay(self, key: tuple[int, int], decide: Decide) -> Batch | None:
        """Return the batch that rank 0 draws by calling `decide`; None if there is no batch.

        key: the number of the pass over the loader, and the number of the batch in that pass.
        """

    def _wait(self, holds: Callable[[], bool], what: str) -> None:
        """Wait until `holds()` is true. Raises `TrainerError` after `WAIT_LIMIT_S`.

        what: what another rank is expected to do, such as "make a step", for the error's message.
        """
        pause_s, began = FIRST_PAUSE_S, time.monotonic()
        check_at = began + CHECK_S
        while not holds():
            time.sleep(pause_s)  # shared memory wakes nobody
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
            if (now := time.monotonic()) >= check_at:
                try:
                    self._check()
                except AdpsgdError:
                    if holds():  # what this rank waits for came just before the other process ended
                        return
                    raise
                check_at = now + CHECK_S
                if now - began > WAIT_LIMIT_S:
                    raise late_error(what, WAIT_LIMIT_S)


def new_view() -> Header:
    """Return an empty header, from which a rank reads the run's state."""
    return Header(np.zeros(HEADER_BYTES, np.uint8))


def write_record(record: npt.NDArray[np.uint64], header: Header, samples: int) -> None:
    """Fill a record from the header that rank 0 shares with the daemon.

    samples: the samples of the step under way, or 0 if there is none. The record counts that step as already made.
    """
    for place, name in enumerate(_FIELDS):
        record[place] = getattr(header, name)
    steps = 1 if samples else 0
    for name, more in (("global_steps", steps), ("global_samples", samples), ("step", steps), ("samples", samples)):
        record[_FIELDS.index(name)] += np.uint64(more)
    # If a sample counts less than 1 toward the run's progress, the rest of the step's samples are "extra".
    extra = int((1 - header.sample_weight) * samples)
    for name, more in (("extra_samples", extra), ("weighted_samples", samples - extra)):
        record[_FIELDS.index(name)] += np.uint64(more)
    if not header.exchange_is_overdue:  # the record's step is one ahead, and would reach the limit too early
        record[_FIELDS.index("gain_until")] = 0
    record.view(np.float64)[_RATE_FACTOR] = header.step_factor
    record.view(np.float64)[_PLATEAU] = header.plateau_words
    record.view(np.float64)[_LOSS] = header.loss
    record.view(np.float64)[_REFERENCE] = header.reference_words
    record.view(np.float64)[_NOISE] = header.noise
    record[_COMMAND] = header.command
    place_in_run = read_place(header)
    record[_INDEX], record[_COUNT] = (0, 0) if place_in_run is None else (place_in_run.index, place_in_run.count)


def read_record(record: npt.NDArray[np.uint64], view: Header) -> None:
    """Set a rank's view to the values in a record."""
    numbers = record.tolist()
    for name, number in zip(_FIELDS, numbers, strict=False):
        setattr(view, name, number)
    view.rate_factor = float(record.view(np.float64)[_RATE_FACTOR])
    view.plateau_words[:] = record.view(np.float64)[_PLATEAU]
    view.loss = float(record.view(np.float64)[_LOSS])
    view.reference_words[:] = record.view(np.float64)[_REFERENCE]
    view.noise = float(record.view(np.float64)[_NOISE])
    view.command = Command(numbers[_COMMAND])
    if numbers[_COUNT]:
        write_place(view, DataParallelRank(numbers[_INDEX], numbers[_COUNT]))

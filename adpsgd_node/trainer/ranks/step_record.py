"""The step record, which rank 0 gives the others: what the daemon says, and the orders to carry out.

All ranks, rank 0 included, read the run's state only from the last record. So none sees another learning rate, or
leaves the training loop at another step, because it asked a moment later.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from adpsgd_node.model_buffer.header import HEADER_BYTES, Command, Header
from adpsgd_node.model_buffer.place import DataParallelRank, read_place, write_place

_FIELDS = (
    "global_steps",
    "global_samples",
    "target_samples",
    "dataset_size",
    "leaving",
    "exit_code",
    "copies",
    "step",
    "samples",
    "extra_samples",
    "weighted_samples",
    "weighted_target",
)
_GAIN, _COMMAND, _INDEX, _COUNT = range(len(_FIELDS), len(_FIELDS) + 4)
ORDERS, LAST, SAVE = range(_COUNT + 1, _COUNT + 4)
"""Places in a record: the number of orders that all ranks carry out before they go on; 1 if no record follows;
the number of a request for which all ranks save their parts of the optimizer state, or 0."""


def new_view() -> Header:
    """Return an empty header, from which a rank reads the run's state."""
    return Header(np.zeros(HEADER_BYTES, np.uint8))


def write_record(record: npt.NDArray[np.uint64], header: Header, samples: int) -> None:
    """Fill a record from the daemon's header. samples: those in the step under way, which counts as made."""
    for place, name in enumerate(_FIELDS):
        record[place] = getattr(header, name)
    steps = 1 if samples else 0
    for name, more in (("global_steps", steps), ("global_samples", samples), ("step", steps), ("samples", samples)):
        record[_FIELDS.index(name)] += np.uint64(more)
    extra = int((1 - (header.weight or 1.0)) * samples)
    for name, more in (("extra_samples", extra), ("weighted_samples", samples - extra)):
        record[_FIELDS.index(name)] += np.uint64(more)
    record.view(np.float64)[_GAIN] = header.gain
    record[_COMMAND] = header.command
    place_in_run = read_place(header)
    record[_INDEX], record[_COUNT] = (0, 0) if place_in_run is None else (place_in_run.index, place_in_run.count)


def read_record(record: npt.NDArray[np.uint64], view: Header) -> None:
    """Set a rank's view to what a record says."""
    numbers = record.tolist()
    for name, number in zip(_FIELDS, numbers, strict=False):
        setattr(view, name, number)
    view.gain = float(record.view(np.float64)[_GAIN])
    view.command = Command(numbers[_COMMAND])
    if numbers[_COUNT]:
        write_place(view, DataParallelRank(numbers[_INDEX], numbers[_COUNT]))

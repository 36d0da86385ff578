"""Store the last value of each name that a script logs, in memory that its daemon reads.

Only the trainer writes. An entry is counted once it is complete, so no reader sees half a name. Value and step are two
words: a reader may see the new step with the old value, until it reads again.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from adpsgd_node.core.logged_values import MAX_LOGGED, MAX_LOGGED_NAME_BYTES, Logged

LOGGED_BYTES = 8192

_ENTRY = np.dtype(
    [("value", np.float64), ("step", np.uint64), ("length", np.uint64), ("name", np.uint8, (MAX_LOGGED_NAME_BYTES,))]
)
_FIRST_ENTRY = 64
"""Offset of the entries in bytes; before them stands their number."""

assert _FIRST_ENTRY + MAX_LOGGED * _ENTRY.itemsize <= LOGGED_BYTES


class LoggedTable:
    """A table in `LOGGED_BYTES` of shared memory. All zeros are an empty table."""

    def __init__(self, memory: npt.NDArray[np.uint8]) -> None:
        self._count: npt.NDArray[np.uint64] = memory[:8].view(np.uint64)
        entries = memory[_FIRST_ENTRY : _FIRST_ENTRY + MAX_LOGGED * _ENTRY.itemsize].view(_ENTRY)
        self._values: npt.NDArray[np.float64] = entries["value"]
        self._steps: npt.NDArray[np.uint64] = entries["step"]
        self._lengths: npt.NDArray[np.uint64] = entries["length"]
        self._names: npt.NDArray[np.uint8] = entries["name"]
        self._places: dict[bytes, int] | None = None
        """Index of each name's entry; None: not read yet. Entries of an earlier script on this model buffer are kept."""

    def put(self, name: str, value: float, step: int) -> bool:
        """Set the last value of a name. Returns False if the name is too long, or there is no room for a new one."""
        if self._places is None:
            self._places = {self._name(place): place for place in range(self._length())}
        stored = name.encode()
        place = self._places.get(stored)
        if place is None:
            if len(stored) > MAX_LOGGED_NAME_BYTES or len(self._places) == MAX_LOGGED:
                return False
            place = self._places[stored] = len(self._places)
            self._names[place, : len(stored)] = np.frombuffer(stored, np.uint8)
            self._lengths[place] = len(stored)
        self._steps[place] = step
        self._values[place] = value
        self._count[0] = len(self._places)
        return True

    def entries(self) -> tuple[Logged, ...]:
        """Return all entries, in the order in which their names were first logged."""
        return tuple(
            Logged(self._name(place).decode("utf-8", "replace"), float(self._values[place]), int(self._steps[place]))
            for place in range(self._length())
        )

    def _length(self) -> int:
        return min(int(self._count[0]), MAX_LOGGED)

    def _name(self, place: int) -> bytes:
        return self._names[place, : int(self._lengths[place])].tobytes()

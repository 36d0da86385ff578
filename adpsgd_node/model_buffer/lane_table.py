"""Pass a report about a reader of a stream between trainer and daemon, through shared memory."""

from __future__ import annotations

from dataclasses import astuple

import numpy as np
import numpy.typing as npt

from adpsgd_node.core.assignment.lanes import MAX_GIFTS, Gift, LaneReport
from adpsgd_node.model_buffer.ordering import ordered

_FIRST_GIFT, _GIFT_WORDS = 8, 5
LANE_TABLE_BYTES = 8 * (_FIRST_GIFT + _GIFT_WORDS * MAX_GIFTS)


class LaneTable:
    """Holds one `LaneReport` in `LANE_TABLE_BYTES`, for one writer and one reader. Zeroed memory holds none."""

    def __init__(self, memory: npt.NDArray[np.uint8]) -> None:
        self._words = ordered(memory.view(np.float64))

    @property
    def version(self) -> int:
        """Grows with each report; 0 before the first. It is odd while a report is being written."""
        return int(self._words[0])

    def write(self, report: LaneReport) -> None:
        numbers = [report.index, report.count, report.head, report.speed, report.pace_s, len(report.gifts), 0]
        numbers += [number for gift in report.gifts for number in astuple(gift)]
        self._words[0] = writing = self.version | 1  # a killed writer may have left it odd
        self._words[1 : 1 + len(numbers)] = numbers
        self._words[0] = writing + 1

    def read(self) -> LaneReport | None:
        """Return the report; None if there is none, or if the writer is just replacing it."""
        version, words = self.version, self._words.copy()
        if not version or version % 2 or version != self.version:
            return None
        index, count, head, speed, pace_s, gifts = words[1:7].tolist()
        rows = words[_FIRST_GIFT:].reshape(MAX_GIFTS, _GIFT_WORDS)[: int(gifts)].astype(np.int64).tolist()
        return LaneReport(int(index), int(count), int(head), speed, pace_s, tuple(Gift(*row) for row in rows))

    def clear(self) -> None:
        """Forget the report. Call this only while no trainer is attached."""
        self._words[0] = 0

"""Find out whether all ranks of a node come to the same place of their script, although none can know that before.

A script may validate on all ranks, or on rank 0 alone. Only in the first case can the ranks change their model there.

Rank 0 *invites* the others, and waits a limited time until all have *accepted*. It alone decides whether the ranks have
met, and a rank that has accepted waits for that decision. So the ranks never differ about the outcome.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable

import numpy as np
import numpy.typing as npt

MEETING_S = 2.0
"""How long a rank waits for the others."""
MAX_FAILURES = 2
"""A rank that has waited in vain so often comes to no further meeting."""
_INVITED, _DECIDED, _MET, _ACCEPTED = range(4)
"""Indices of the shared words. Each has the number of the latest meeting in that state; one `_ACCEPTED` follows for
each rank other than 0."""


class Meeting:
    """One rank's side of the meetings."""

    def __init__(self, rank: int, words: npt.NDArray[np.uint64], wait: Callable[[Callable[[], bool]], None]) -> None:
        """words: see `RankMemory.meeting`. wait: returns once a condition holds."""
        self._rank, self._words, self._wait = rank, words, wait
        self._latest = 0
        self._failed_at: set[Hashable] = set()

    def all_come(self, number: int, place: Hashable) -> bool:
        """Return whether all ranks make this call with the same number at about this time.

        number: must be higher than that of each earlier meeting.
        place: where the script is. A rank does not wait again at a place to which the others have not come.
        """
        if number <= self._latest or place in self._failed_at or len(self._failed_at) == MAX_FAILURES:
            return False
        self._latest = number
        has_met = self._accept(number) if self._rank else self._invite(number)
        if not has_met:
            self._failed_at.add(place)
        return has_met

    def _invite(self, number: int) -> bool:
        words = self._words
        words[_INVITED] = number
        has_met = self._holds_in_time(lambda: bool((words[_ACCEPTED:] == number).all()))
        if has_met:
            words[_MET] = number
        words[_DECIDED] = number  # last: from here on the other ranks read the outcome
        return has_met

    def _accept(self, number: int) -> bool:
        words = self._words
        if not self._holds_in_time(lambda: int(words[_INVITED]) >= number):
            return False
        words[_ACCEPTED + self._rank - 1] = number
        self._wait(lambda: int(words[_DECIDED]) >= number)
        return int(words[_MET]) == number

    def _holds_in_time(self, holds: Callable[[], bool]) -> bool:
        deadline = time.monotonic() + MEETING_S
        self._wait(lambda: holds() or time.monotonic() > deadline)
        return holds()

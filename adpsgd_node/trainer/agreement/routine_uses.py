"""Tell a validation or a save from a use of the model that occurs in most steps, such as a moving average's update."""

from __future__ import annotations

from collections.abc import Hashable

from adpsgd_node.recent import RecentDict

MAX_SITES = 1024
FIRST_STEPS = 2
"""A use after one of so many first steps counts as routine, as nothing shows yet whether it is."""
_LAST_THREE = 0b1110


class RoutineUses:
    """Remembers after which of the last steps the script has used its model at each place of its code."""

    def __init__(self) -> None:
        self._seen: RecentDict[Hashable, tuple[int, int]] = RecentDict(MAX_SITES)
        """For each place: the latest step, and a bit for that step and each of the three before it."""

    def is_routine(self, site: Hashable, step: int, *, may_validate: bool = False) -> bool:
        """Note a use after a step, and return whether that place has had one after two of the three steps before.

        may_validate: whether a validation may be due after one of the first steps, as in the middle of a run.
        """
        last, bits = self._seen.get(site, (0, 0))
        if last != step:
            bits = (bits << min(step - last, 4)) & _LAST_THREE | 1
            self._seen[site] = step, bits
        return step <= (0 if may_validate else FIRST_STEPS) or (bits & _LAST_THREE).bit_count() >= 2

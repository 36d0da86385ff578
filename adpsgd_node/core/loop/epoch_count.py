"""Describe the round of a loop over epochs in which a script has begun; `source/loops.py` reads it."""

from __future__ import annotations

from typing import NamedTuple


class Epochs(NamedTuple):
    """Where a loop over epochs begins."""

    done: int = 0
    """Epochs before the present one."""
    left: int = 0
    """Epochs up to the loop's end, with the present one; 0 if not known."""


class EpochCount(NamedTuple):
    """The present round of a loop over epochs."""

    value: int
    """The value of the loop's variable."""
    left: int
    """See `Epochs.left`."""
    from_one: bool
    """Whether the loop is written to count from 1."""
    has_variable_start: bool
    """Whether the loop is over a range that begins at a variable."""
    is_at_written_start: bool
    """Whether the loop's range is written to begin with `value`, so that no checkpoint has set that."""

    @property
    def last_epoch(self) -> int:
        """The number of the loop's last epoch, counted from 1, if `left` is known."""
        end = self.value + self.left
        return end - 1 if self.from_one else end

    def epochs(self, scheduled: int, *, resumed: bool) -> Epochs:
        """Return where the loop begins, for a script that has loaded a checkpoint of which the run knows nothing.

        Loaded weights, an optimizer's state or a scheduler's position do not show that a script resumes: a whole new
        loop may follow, as in fine-tuning. So the loop itself decides, by the epoch at which it begins.

        scheduled: the position to which the script has put its scheduler; 0 if it has not.
        resumed: whether the script has restored an optimizer or a scheduler.
        """
        if self.value == 1 and not (resumed and self.has_variable_start):  # a new loop may count from 1
            return Epochs()
        from_one = self.from_one or 0 < scheduled == self.value - 1
        done = max(0, self.value - 1 if from_one else self.value)
        return Epochs() if done and self.is_at_written_start and not resumed else Epochs(done, self.left)

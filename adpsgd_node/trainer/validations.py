"""Notice that a script has validated between two steps, from its calls of modules without gradients."""

from __future__ import annotations


class Validations:
    """The validations of one script. A teacher is also called without gradients, but equally often in each step."""

    def __init__(self, calls: int) -> None:
        self.count = 0
        self.calls = calls
        """The script's calls without gradients up to the last call of `note`."""
        self._step = -2
        self._usual_calls = 0

    def note(self, calls: int, *, step: int) -> bool:
        """Return whether a validation has preceded a step. Call it only if there were further calls.

        step: counts all steps, dry ones included.
        """
        new, follows = calls - self.calls, step == self._step + 1
        has_validated = not follows or new > self._usual_calls
        self._usual_calls = min(new, self._usual_calls) if follows else new
        self.calls, self._step = calls, step
        self.count += has_validated
        return has_validated

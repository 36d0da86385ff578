"""Watch the branches of a loop that have not run yet, such as a guard against NaN, and tell whether they stay rare.

The rewritten code reports a branch only at its first run, and after that costs one look-up in `UNSEEN`. A branch that
makes a step inexact is put back among the unseen ones, so that its next run is reported, too.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass

MAX_RUNS = 2
SPAN_STEPS = 100
"""A branch is rare if it runs in at most `MAX_RUNS` of any so many steps, and never in two steps in a row."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Branch:
    """One side of an `if`."""

    file: str
    line: int
    other: str
    """The key of the other side."""


BRANCHES: dict[str, Branch] = {}
"""The branches in all rewritten code, by `source.branches.branch_key`."""
UNSEEN: dict[str, bool] = {}
"""For each of them, whether it has not run. Only the values change, as torch.compile may guard the keys."""
FIRST_RUNS: list[str] = []
"""Those that have had their first run since the last optimizer step."""


class RareBranches:
    """The branches that one loop has not taken, and the steps in which it has taken them after all."""

    def __init__(self) -> None:
        self.dormant: frozenset[str] = frozenset()
        """The branches that had not run at the last `look`, although their tests had.

        Code that torch.compile has traced reports neither side of a test, and so has no such branch.
        """
        self._runs = defaultdict[str, deque[int]](lambda: deque(maxlen=MAX_RUNS))

    def look(self) -> None:
        """Update `dormant`."""
        self.dormant = frozenset(key for key, branch in BRANCHES.items() if UNSEEN[key] and not UNSEEN[branch.other])

    def take_woken(self) -> list[str]:
        """Return the dormant branches that have run since the last call."""
        woken = [key for key in FIRST_RUNS if key in self.dormant]
        FIRST_RUNS.clear()
        return woken

    def watch_again(self, keys: Iterable[str]) -> None:
        """Treat branches as if they had not run."""
        UNSEEN.update(dict.fromkeys(keys, True))
        self.look()

    def count_runs(self, keys: Iterable[str], step: int) -> Branch | None:
        """Note that branches have run in a step; return the first one that is no longer rare, if any."""
        for key in keys:
            runs = self._runs[key]
            is_repeated = bool(runs) and runs[-1] == step - 1
            is_frequent = len(runs) == MAX_RUNS and step - runs[0] < SPAN_STEPS
            if is_repeated or is_frequent:
                return BRANCHES[key]
            runs.append(step)
        return None

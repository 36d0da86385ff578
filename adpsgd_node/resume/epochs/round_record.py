"""Store what the rounds of a script's loop over steps have changed, from one *mark* to the next.

A mark is at the top of a round. The marks of one run of the loop form a *chain*, as each has only the changes since the
mark before it. Each rank appends one line of JSON for each mark to a file of its own. A line replaces the marks of its
chain from its own round on, as after a kill the script trains some rounds a second time.
"""

from __future__ import annotations

import contextlib
import json
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from adpsgd_node.resume.epochs.record import MAX_RECORD_BYTES

FORMAT = 1


@dataclass(kw_only=True)
class Mark:
    """The script's data at the top of one round."""

    chain: str
    """Differs between runs of the loop that begin differently, and after any edit that makes the record useless."""
    round: int
    """Counts the rounds from the chain's beginning."""
    follows: int = 0
    """The round of the mark before; 0 for the first mark."""
    least_progress: int = 0
    """The run's progress from which its model has the steps of all earlier rounds."""
    obstacle: str = ""
    """Why the rounds since the mark before cannot be left; empty if they can."""
    has_failed: bool = False
    """Whether leaving rounds has ended in a `ReplayError`. That holds for the whole chain."""
    changes: list[Any] = field(default_factory=list)
    """The result of `Setup.changes`."""
    loop: dict[str, Any] = field(default_factory=dict)
    """The parameter groups' settings, and what the node knew of the loop."""


class RoundRecord:
    """The record of one rank."""

    def __init__(self, folder: Path, rank: int) -> None:
        """Read the record in a node's `SCRIPT_FOLDER`, without the lines that cannot be used."""
        self.path = folder / f"rounds-{rank}.jsonl"
        self.failures: dict[str, str] = {}
        """The obstacle of each chain that `has_failed`."""
        self.fullness = 0.0
        """The part of `MAX_RECORD_BYTES` that the file takes."""
        self._chains = defaultdict[str, list[Mark]](list)
        usual = vars(Mark(chain="", round=0))
        with contextlib.suppress(OSError), self.path.open("rb") as file:
            for line in file.read(2 * MAX_RECORD_BYTES).splitlines():
                with contextlib.suppress(ValueError, TypeError, RecursionError):
                    version, stored = json.loads(line)
                    mark = Mark(**stored)
                    if version == FORMAT and all(type(vars(mark)[name]) is type(usual[name]) for name in usual):
                        self._note(mark)
            self.fullness = file.tell() / MAX_RECORD_BYTES

    def add(self, mark: Mark) -> None:
        """Append a mark. Raises `OSError`."""
        with self.path.open("a") as file:
            file.write("\n" + json.dumps([FORMAT, vars(mark)], separators=(",", ":")))
            self.fullness = file.tell() / MAX_RECORD_BYTES

    def _note(self, mark: Mark) -> None:
        marks = self._chains[mark.chain]
        while marks and marks[-1].round > mark.follows:
            marks.pop()
        if mark.follows != (marks[-1].round if marks else 0):
            mark.changes, mark.obstacle = [], "its record is damaged"
        marks.append(mark)
        if mark.has_failed:
            self.failures[mark.chain] = mark.obstacle

    def take_trained(self, chain: str, progress: int) -> list[Mark]:
        """Return the marks of a chain that a run with this progress has passed, and forget the chain."""
        marks = [] if chain in self.failures else self._chains.pop(chain, [])
        while marks and marks[-1].least_progress > progress:
            marks.pop()
        return marks

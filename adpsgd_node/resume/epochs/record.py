"""Store what each epoch of a script has changed after its first batch.

Each rank appends one line of JSON for each epoch to a file of its own, so a kill damages at most the last line. A line
replaces the earlier lines of its own and all later epochs, as after a kill the script trains some epochs a second time.
"""

from __future__ import annotations

import contextlib
import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

FORMAT = 2
"""In format 1, a script had made only its own node's steps, and most of its counts had only these."""
MAX_RECORD_BYTES = 64 << 20
"""Largest record of one rank. An epoch usually adds about a kilobyte."""


class ReplayError(BaseException):
    """Ends a script that has gone wrong after leaving its trained epochs. Its node starts it again, to replay them.

    It is no `Exception`, as a script that catches these would train on with the wrong setup.
    """


@dataclass(kw_only=True)
class Epoch:
    """The record of one epoch."""

    number: int
    experiment: str
    """Differs after any edit that makes the record useless."""
    start: str = ""
    """The settings with which the script has started, if this was its first epoch; else empty."""
    at_join: bool = False
    """Whether the changes are those after the first backward pass, at which the script has joined."""
    obstacle: str = ""
    """Why the epoch cannot be left; empty if it can."""
    has_failed: bool = False
    """Whether leaving epochs has ended in a `ReplayError`. That holds for all epochs of the experiment."""
    changes: list[Any] = field(default_factory=list)
    """The result of `Setup.changes`."""
    loop: dict[str, Any] = field(default_factory=dict)
    """The parameter groups' settings, and what the node knew of the loop, at the epoch's end."""
    least_progress: int = 0
    """The run's progress from which its model has all that the epoch has done to it."""
    next_settings: list[Any] = field(default_factory=list)
    """Path and value of each setting that was another at the next epoch's first batch; None for a random one."""


class EpochRecord:
    """The record of one rank."""

    def __init__(self, folder: Path, rank: int) -> None:
        """Read the record in a node's `SCRIPT_FOLDER`, without the lines that cannot be used."""
        self.path = folder / f"epochs-{rank}.jsonl"
        self.epochs: dict[int, Epoch] = {}
        self.failures: dict[str, str] = {}
        """The obstacle of each experiment that `has_failed`."""
        self._own_steps: dict[int, int | None] = {}
        """For each epoch in format 1, the steps that this node had made by its end; None if they are not known."""
        usual = vars(Epoch(number=0, experiment=""))
        with contextlib.suppress(OSError), self.path.open("rb") as file:
            for line in file.read(2 * MAX_RECORD_BYTES).splitlines():
                with contextlib.suppress(ValueError, TypeError, RecursionError):
                    version, stored = json.loads(line)
                    has_counter = version == 1 and dict.pop(stored, "has_counter", False)
                    epoch = Epoch(**stored)
                    is_sound = all(type(vars(epoch)[name]) is type(usual[name]) for name in usual)
                    if version in (1, FORMAT) and is_sound:
                        self._note(epoch)
                        self._own_steps.pop(epoch.number, None)
                        if version == 1:
                            self._own_steps[epoch.number] = None if has_counter else epoch.loop.get("position")

    def add(self, epoch: Epoch) -> bool:
        """Append an epoch, and return whether the record has room for more. Raises `OSError`."""
        with self.path.open("a") as file:
            file.write("\n" + json.dumps([FORMAT, vars(epoch)], separators=(",", ":")))
            self._drop_from(epoch.number)
            return file.tell() < MAX_RECORD_BYTES

    def _note(self, epoch: Epoch) -> None:
        self._drop_from(epoch.number)
        self.epochs[epoch.number] = epoch
        if epoch.has_failed:
            self.failures[epoch.experiment] = epoch.obstacle

    def _drop_from(self, number: int) -> None:
        while self.epochs and next(reversed(self.epochs)) >= number:
            self.epochs.popitem()

    def leavable(self, first: Epoch, progress: int, batches: int) -> tuple[range, str]:
        """Return the epochs that a restarted script can leave, and why it must replay those before them.

        An epoch that is replayed may need what earlier ones have made, such as a file that it removes. So the script
        replays all epochs up to the last one that it cannot leave.

        first: the script's first epoch in this start. progress: that of the run. batches: those of a pass.
        """
        self._drop_partial_counts(first.number, batches)
        own = [epoch for epoch in self.epochs.values() if epoch.number >= first.number]
        if failure := self.failures.get(first.experiment):
            return range(0), failure
        if not (trained := [epoch for epoch in own if epoch.least_progress <= progress]):
            return range(0), ""
        has_other_start = own[0].number == first.number and own[0].start not in ("", first.start)
        if has_other_start or trained[-1].experiment != first.experiment:
            self.epochs.clear()
            return range(0), "the experiment was edited"
        end = trained[-1].number + 1
        for number in reversed(range(first.number, end)):
            epoch = self.epochs.get(number)
            if epoch is None or epoch.experiment != first.experiment:
                obstacle = f"this node has no record of epoch {number}"
            elif not (obstacle := epoch.obstacle) and epoch.at_join != (first.at_join and number == first.number):
                obstacle = "the script has begun at another epoch than before"
            if obstacle:
                return range(number + 1, end), obstacle
        return range(first.number, end), ""

    def _drop_partial_counts(self, first: int, batches: int) -> None:
        """Forget the epochs in format 1 unless this node had made all their steps. Their replay is recorded instead."""
        for number, steps in self._own_steps.items():
            if (epoch := self.epochs.get(number)) is not None and not epoch.obstacle:
                in_epoch = -(-batches // (epoch.loop.get("step_batches") or 1))
                if steps != (number + 1 - first) * in_epoch:
                    del self.epochs[number]

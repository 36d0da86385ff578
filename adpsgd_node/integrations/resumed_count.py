"""Let a restarted Trainer resume at its step, whose number its checkpoints and the entries of its logs have.

After a kill, the run's model may be older than the Trainer's files. The count then goes back with the model, and the
Trainer *repeats* the steps in between, for which it has files already.
"""

from __future__ import annotations

from typing import Any

from adpsgd_node.core.loop.pace import spread_of
from adpsgd_node.integrations.paced_count import PacedCount
from adpsgd_node.resume.snapshot import Snapshot, Value
from adpsgd_node.source.loop_data import Role
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.reporting.warning import inform

_COUNT = ["trainer", "count"]
"""The count, and the position in samples for which it stands."""
_HAS_LEFT = ["trainer", "has_left"]
"""Whether the node was leaving the run, so that the Trainer has made no step after the stored count."""


def stored_data(snapshot: Snapshot | None, place: list[str], default: Any = None) -> Any:
    """Return the data of one of a snapshot's values."""
    values = [] if snapshot is None else snapshot.values
    return next((value.data for value in values if value.place == place), default)


class ResumedCount:
    """Knows which steps of a Trainer its node has been through."""

    def __init__(self, loop: Loop, paced: PacedCount) -> None:
        self.stored = 0
        """The count that an earlier start has reached."""
        self.sees_kept = False
        """Whether the Trainer begins before the run's count, to evaluate the models that the other nodes have kept."""
        self._loop = loop
        self._paced = paced
        self._is_exact = True
        """Whether no earlier start can have gone beyond `stored`."""

    def capture(self, count: int) -> list[Value]:
        """Return what a snapshot keeps of the count."""
        return [
            Value(place=_COUNT, role=Role.HISTORY.value, data=[count, self._paced.position(count)]),
            Value(place=_HAS_LEFT, role=Role.HISTORY.value, data=self._loop.is_leaving),
        ]

    def resume(self, snapshot: Snapshot | None) -> None:
        """Read the stored count. All ranks must call this."""
        loop, paced = self._loop, self._paced
        self._is_exact = bool(stored_data(snapshot, _HAS_LEFT, snapshot is None and loop.has_donor))
        match stored_data(snapshot, _COUNT):
            case [int(count), int(position)]:
                # The steps of the earlier start may have had another size.
                steps = loop.steps.steps_at(position, 1.0)
                self.stored, paced.head_start = max(count, steps), max(0, count - steps)
        if self.stored > (first := paced.run_count()) + 1 and not loop.rank.index:
            inform(
                f"the Trainer had reached step {self.stored}, but the run's model is older. It goes on from step "
                f"{first}, and keeps the checkpoints that it has of the steps in between"
            )

    def first_count(self, count: int) -> int:
        """Return the count at which a Trainer that has `count` makes its first step. All ranks must call this.

        That is usually the run's count. But a script that is only a few steps behind keeps these, and their logs.
        And one that lacks a kept model begins before that.
        """
        loop, paced = self._loop, self._paced

        def choose() -> int:
            level, own = paced.run_count(), max(count, self.stored)
            is_near = 0 <= level - own <= (spread_of(loop.nodes()) if self._is_exact else 0)
            first = own if is_near else level
            # The Trainer ends after a step, with its last evaluation and checkpoint.
            if paced.is_over(first):
                first = min(first, paced.last_count() or first) - 1
            return max(count, first)

        first = loop.ranks.on_all(choose)
        own = max(count, self.stored)
        before_kept = loop.ranks.on_all(lambda: first if (found := paced.before_first_unseen(own)) is None else found)
        self.sees_kept = own <= before_kept < first
        return before_kept if self.sees_kept else first

    def is_repeated(self, count: int) -> bool:
        """Return whether an earlier start has logged, evaluated and saved at this count."""
        return count <= self.stored and self.stored > 0

    def final_count(self, count: int) -> int:
        """Return the count with which the training ends. A new model gets a higher number than all earlier ones."""
        return self.stored + 1 if self.is_repeated(count) and self._loop.steps.made else count

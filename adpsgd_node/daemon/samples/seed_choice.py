"""Fix the seed of a new run's order of samples, and show the run's seed to the trainer."""

from __future__ import annotations

from dataclasses import replace

from adpsgd_node.core.assignment.order_seed import OPEN_SEED
from adpsgd_node.core.run_state import Run
from adpsgd_node.model_buffer.assigned_table import AssignedTable

FOUNDER_S = 5.0
"""How long a node waits for the seed of the node that started the run, before it fixes that of its own script."""


class SeedChoice:
    """The seed as one node knows it. It spreads and is stored as part of the run's state."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._proposed_at: float | None = None
        """When this node's script first waited for the seed."""

    def begin(self, assigned: AssignedTable) -> None:
        """Show the run's seed to a script that is about to train."""
        assigned.run_seed = self._run.state.order_seed

    def follow(self, assigned: AssignedTable, now: float, *, founder: bool) -> None:
        """Answer a script that waits for the seed. founder: whether this node has started or resumed the run."""
        if assigned.run_seed != OPEN_SEED:  # a seed that was shown never changes, so that all ranks read the same one
            return
        if self._run.state.order_seed == OPEN_SEED and (proposed := assigned.proposed_seed):
            self._proposed_at = now if self._proposed_at is None else self._proposed_at
            if founder or now - self._proposed_at >= FOUNDER_S:
                self._run.note(replace(self._run.state, order_seed=proposed))
        assigned.run_seed = self._run.state.order_seed

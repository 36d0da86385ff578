"""Count the outcomes of all exchanges in a simulation."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from adpsgd_node.core.exchange.outcome import Outcome, ReconcileEnd
from adpsgd_node.ids import NodeId


@dataclass(slots=True)
class ExchangeCounters:
    """Counters of exchanges, one object for all nodes."""

    started: int = 0
    outcomes: Counter[Outcome] = field(default_factory=Counter)
    """How exchanges ended, as their initiators saw it."""
    initiator_crashed: int = 0
    """Exchanges whose initiator crashed before they ended."""
    reconciled: Counter[ReconcileEnd] = field(default_factory=Counter)
    evicted: set[frozenset[NodeId]] = field(default_factory=set)
    """Pairs of nodes whose broken exchange can no longer be resolved, because a journal was full or a model was
    replaced: a difference between what the two exchanged is then no error."""
    longest_s: float = 0.0
    """Longest duration of an exchange on either side in seconds, including pauses of the process."""
    faults_over_since: float | None = None
    """Time from which no fault disturbs exchanges; None until then."""
    timed_out_without_fault: int = 0
    """Exchanges that started after `faults_over_since` and still timed out."""

    def ended(self, seconds: float) -> None:
        self.longest_s = max(self.longest_s, seconds)

    def late(self, began: float) -> None:
        """Record that an exchange timed out."""
        if self.faults_over_since is not None and began >= self.faults_over_since:
            self.timed_out_without_fault += 1

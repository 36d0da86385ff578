"""Define what all nodes of a simulated cluster share: the settings of exchanges, and the counters of their outcomes."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from adpsgd_node.core.exchange.frame import Outcome, ReconcileEnd
from adpsgd_node.ids import NodeId


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeSetup:
    """Settings of simulated exchanges, the same for every node."""

    chunk_count: int = 6
    """Chunks of the model."""
    window: int = 2
    """Chunks that an initiator sends before the first answer."""
    max_inbound: int = 2
    """Inbound exchanges that a node serves at a time."""
    topology: str = "complete"
    """Graph over the live members."""
    step_interval_s: float = 1.0
    """Mean seconds between two steps of a node."""
    refusals: float = 0.01
    """Probability that a node refuses a chunk, as it refuses non-finite values."""
    clips: float = 0.1
    """Probability that a responder clips a chunk: it applies only a part of the difference."""
    parts: float = 0.0
    """Probability that an exchange carries only a part of the model."""
    waits: float = 0.0
    """Probability that an inbound exchange waits before it is accepted or declined."""
    undecodable: float = 0.0
    """Probability that a chunk cannot be decoded, so that neither side changes it."""
    replacements: float = 0.0
    """Probability that a node replaces its model by a larger one after a step, while exchanges run."""
    quarantines: bool = False
    """Whether a node avoids a peer for a while after refusing a chunk from it."""
    at_once: int = 1
    """Most exchanges that a node starts at a time, each with a different peer."""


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

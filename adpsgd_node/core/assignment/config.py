"""Define the intervals and timeouts with which samples are assigned to nodes."""

from __future__ import annotations

from dataclasses import dataclass

from adpsgd_node.errors import ConfigError


@dataclass(frozen=True, slots=True, kw_only=True)
class AssignmentConfig:
    """Intervals and timeouts, in seconds and above 0. The defaults suit a local network."""

    ahead_s: float = 20.0
    """A node whose samples last for less than this time asks for more. The margin lets it go on training while a dead
    assigner is noticed and replaced."""
    answer_s: float = 1.0
    """Time after which an unanswered request for samples is repeated."""
    poll_s: float = 0.25
    """Shortest time between two searches for a node to ask for samples."""
    audit_s: float = 1.0
    """Time between two checks of the run's progress, and for lost samples, by the assigner."""
    late_s: float = 8.0
    """Time within which the reservation of a live node reaches all other nodes. Samples that no reservation mentions
    for so long are reassigned. In a run of more than 32 nodes, the assigner waits proportionally longer
    (`Reservations.spread_s`)."""

    def __post_init__(self) -> None:
        for name in ("ahead_s", "answer_s", "poll_s", "audit_s", "late_s"):
            if not getattr(self, name) > 0:
                raise ConfigError(f"AssignmentConfig.{name} = {getattr(self, name)}: expected a number above 0")

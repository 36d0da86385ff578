"""Define the times of assignment."""

from __future__ import annotations

from dataclasses import dataclass

from adpsgd_node.errors import ConfigError


@dataclass(frozen=True, slots=True, kw_only=True)
class AssignmentConfig:
    """Times of assignment, in seconds; the defaults are those of a local network."""

    ahead_s: float = 20.0
    """A node with less work than this asks for more. So it trains on while a dead assigner is noticed and replaced."""
    answer_s: float = 1.0
    """Time after which an unanswered ask is repeated."""
    poll_s: float = 0.25
    """Shortest time between two looks for a node to ask."""
    audit_s: float = 1.0
    """Time between two looks of the assigner at how far the run is."""
    late_s: float = 8.0
    """Time within which the reservations of a live node reach all others. Samples that no reservation mentions for so long are
    reassigned; in a run of more than 32 nodes, after proportionally longer (`Reservations.spread_s`)."""

    def __post_init__(self) -> None:
        for name in ("ahead_s", "answer_s", "poll_s", "audit_s", "late_s"):
            if not getattr(self, name) > 0:
                raise ConfigError(f"assigning.{name} = {getattr(self, name)}: expected a number above 0")

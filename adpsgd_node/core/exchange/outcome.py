"""Define the roles and outcomes of an exchange. The enums' values are the labels of metrics."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from adpsgd_node.core.exchange.frame import Decline, ReconcileOutcome


class Role(enum.Enum):
    INITIATOR = "initiator"
    RESPONDER = "responder"


class Outcome(enum.Enum):
    """How an exchange ended, on either side."""

    COMPLETE = "complete"
    """It was completed."""
    CLOSE = "close"
    """The models were close already, so only their comparison was sent."""
    PARTIAL = "partial"
    """It ended early, but in order; what was averaged stays."""
    DECLINED = "declined"
    """The responder was busy. An initiator also counts `settled` and `stale` here."""
    REFUSED = "refused"
    """The responder had another reason to decline."""
    BROKEN = "broken"
    """The connection broke. What only the responder applied is undone later."""
    UNREACHABLE = "unreachable"
    """There was no connection or no answer; nothing changed."""


@dataclass(frozen=True, slots=True)
class ExchangeEnd:
    """The end of one exchange, as one side saw it."""

    outcome: Outcome
    applied: int
    """Chunks [0, applied) were applied on this side."""
    decline: Decline | None = None
    """Why the responder declined the exchange; None: it did not."""
    cause: str = ""
    """Why the connection broke; empty: it did not."""


class ReconcileEnd(enum.Enum):
    """What became of an exchange that had broken, when the initiator asked the responder to undo its half."""

    SETTLED = "settled"
    """The responder has undone what only it had applied."""
    UNKNOWN = "unknown"
    """The responder had applied nothing."""
    REBOOTED = "rebooted"
    """The responder has restarted, or replaced its model."""
    REFUSED = "refused"
    """The responder belongs to another run."""
    ABANDONED = "abandoned"
    """The peer has left, restarted or stayed dead, or this node replaced its model."""
    EVICTED = "evicted"
    """The responder stopped waiting for the initiator; its half stays applied."""

    @classmethod
    def of(cls, outcome: ReconcileOutcome) -> ReconcileEnd:
        return cls[outcome.name]
